//! Flags of `covey picker`, the endpoint picker (EPP) that tells Envoy which worker should receive each request.
//!
//! In addition to the gateway's flags, the picker accepts the flags of `lwepp`, the picker that ships with the
//! Kubernetes Gateway API Inference Extension.

use std::net::{Ipv4Addr, SocketAddr};

use clap::{ArgAction, Args};

use super::gateway::GatewayArgs;
use crate::config::{Config, ConfigError, Discovery, LogFormat, Settings, WorkerSettings};

/// Flags of `covey picker`.
#[derive(Clone, Debug, Args)]
#[command(
    mut_arg("listen", |arg| arg.help("TCP address for Envoy. Default: 0.0.0.0:9002")),
    mut_arg("allow_unauthenticated", |arg| arg.hide(true)),
    mut_arg("admin_listen", |arg| arg.help("TCP address for the admin API, dashboard, metrics and health checks. Default: 0.0.0.0:9090"))
)]
pub struct PickerArgs {
    /// The settings that a picker shares with a gateway.
    #[command(flatten)]
    pub gateway: GatewayArgs,
    /// Maximum number of endpoints to return per request, counting the selected worker and its fallbacks. Use 1 with
    /// agentgateway. Default: 4.
    #[arg(long, env = "COVEY_ENDPOINTS_MAX", value_name = "N")]
    pub endpoints_max: Option<usize>,
    /// TCP port for Envoy. Default: the --listen port.
    #[arg(long, help_heading = "Extension", value_name = "PORT")]
    pub grpc_port: Option<u16>,
    /// TCP port for gRPC health checks, without TLS.
    #[arg(
        long,
        help_heading = "Extension",
        value_name = "PORT",
        default_value_t = 9003
    )]
    pub grpc_health_port: u16,
    /// TCP port for metrics and the admin API. Default: the --admin-listen port.
    #[arg(long, help_heading = "Extension", value_name = "PORT")]
    pub metrics_port: Option<u16>,
    /// Use TLS for connections from Envoy. The certificate comes from the `tls` setting, or is self-signed if none is
    /// configured.
    #[arg(long, help_heading = "Extension", action = ArgAction::Set, num_args = 0..=1, default_value_t = true,
        default_missing_value = "true", value_name = "BOOL")]
    pub secure_serving: bool,
    /// Kubernetes `InferencePool` whose pods to use as workers. Default: none (see --worker).
    #[arg(long, help_heading = "Extension", value_name = "NAME")]
    pub pool_name: Option<String>,
    /// The pool's namespace. Default: the picker's namespace.
    #[arg(long, help_heading = "Extension", value_name = "NAME")]
    pub pool_namespace: Option<String>,
    /// The pool's API group. Only the default is supported.
    #[arg(long, help_heading = "Extension", value_name = "GROUP", default_value = POOL_GROUP, value_parser = [POOL_GROUP])]
    pub pool_group: String,
    /// Worker ports (comma-separated). Default: the pool's target ports.
    #[arg(
        long,
        help_heading = "Extension",
        value_delimiter = ',',
        value_name = "PORT"
    )]
    pub endpoint_target_ports: Vec<u16>,
    /// Let clients use any path and choose workers with the `test-epp-endpoint-selection` header. Only for the Gateway
    /// API Inference Extension's conformance tests.
    #[arg(long, help_heading = "Extension")]
    pub conformance_testing: bool,
    /// Accepted for compatibility: health checks are always on.
    #[arg(long, hide = true, action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub health_checking: Option<bool>,
    /// Log format. Default: the `log.format` setting.
    #[arg(long, help_heading = "Extension", value_name = "FORMAT", value_parser = ["json", "console"])]
    pub zap_encoder: Option<String>,
}

const POOL_GROUP: &str = "inference.networking.k8s.io";
const GRPC_PORT_DEFAULT: u16 = 9002;
const ADMIN_PORT_DEFAULT: u16 = 9090;

impl PickerArgs {
    /// Reads the configuration file, applies the flags and validates the result.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if a file is unreadable or a setting is invalid.
    pub fn load(&self) -> Result<Config, ConfigError> {
        let mut settings = self.gateway.settings()?;
        self.apply_listen_addresses(&mut settings);
        if let Some(count) = self.endpoints_max {
            settings.picker.endpoints_max = count;
        }
        match self.zap_encoder.as_deref() {
            Some("json") => settings.log.format = LogFormat::Json,
            Some(_) => settings.log.format = LogFormat::Text,
            None => {}
        }
        if let Some(pool) = &self.pool_name {
            settings.workers.extend(self.pool_workers(pool));
        }

        let health_address = SocketAddr::new(settings.listen.ip(), self.grpc_health_port);
        let config = Config {
            conformance_testing: self.conformance_testing,
            ..self.gateway.config(&settings)?
        };
        let is_plaintext = !self.secure_serving;
        config.into_picker(health_address, is_plaintext)
    }

    /// Replaces the gateway's default addresses with the picker's defaults, and then applies the port flags.
    fn apply_listen_addresses(&self, settings: &mut Settings) {
        if self.gateway.listen.is_none() && !self.is_set_in_file("listen") {
            settings.listen = (Ipv4Addr::UNSPECIFIED, GRPC_PORT_DEFAULT).into();
        }
        if self.gateway.admin_listen.is_none() && !self.is_set_in_file("admin_listen") {
            settings.admin_listen = (Ipv4Addr::UNSPECIFIED, ADMIN_PORT_DEFAULT).into();
        }

        settings.listen = with_port(settings.listen, self.grpc_port);
        settings.admin_listen = with_port(settings.admin_listen, self.metrics_port);
    }

    /// Returns whether the configuration file sets `key` explicitly.
    fn is_set_in_file(&self, key: &str) -> bool {
        let file = self.gateway.file();
        file.is_some_and(|file| Settings::contains(file, key))
    }

    /// Builds the worker entries that discover an `InferencePool`'s pods, as `http://POOL[.NAMESPACE][:PORT]`.
    ///
    /// There is one entry per `--endpoint-target-ports` value, or else a single entry that uses the pool's ports.
    fn pool_workers(&self, pool: &str) -> Vec<WorkerSettings> {
        let base_url = match &self.pool_namespace {
            Some(namespace) => format!("http://{pool}.{namespace}"),
            None => format!("http://{pool}"),
        };
        let urls = match &self.endpoint_target_ports[..] {
            [] => vec![base_url],
            ports => ports
                .iter()
                .map(|port| format!("{base_url}:{port}"))
                .collect(),
        };

        urls.into_iter()
            .map(|url| WorkerSettings {
                url,
                discover: Some(Discovery::Pool),
                ..WorkerSettings::default()
            })
            .collect()
    }
}

/// Overrides an address's port, if `port` is given.
fn with_port(address: SocketAddr, port: Option<u16>) -> SocketAddr {
    SocketAddr::new(address.ip(), port.unwrap_or(address.port()))
}
