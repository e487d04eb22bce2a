//! Flags of `covey picker`.

use std::net::SocketAddr;

use clap::{ArgAction, Args};

use super::gateway::GatewayArgs;
use crate::config::{Config, ConfigError, Discovery, LogFormat, Settings, WorkerSettings};

/// Flags of `covey picker`. They include those of the Gateway API Inference Extension's own image, `lwepp`.
#[derive(Clone, Debug, Args)]
#[command(
    mut_arg("listen", |arg| arg.help("TCP address for Envoy. Default: 0.0.0.0:9002")),
    mut_arg("admin_listen", |arg| arg.help("TCP address for operators: dashboard, metrics, health. Default: 0.0.0.0:9090"))
)]
pub struct PickerArgs {
    /// The settings that a picker shares with a gateway.
    #[command(flatten)]
    pub gateway: GatewayArgs,
    /// Maximum number of addresses in a response: the selected worker and its fallbacks. agentgateway needs 1.
    /// Default: 4.
    #[arg(long, env = "COVEY_ENDPOINTS_MAX", value_name = "N")]
    pub endpoints_max: Option<usize>,
    /// TCP port for Envoy. Default: that of --listen.
    #[arg(long, help_heading = "Extension", value_name = "PORT")]
    pub grpc_port: Option<u16>,
    /// TCP port for health checks over gRPC, without TLS.
    #[arg(
        long,
        help_heading = "Extension",
        value_name = "PORT",
        default_value_t = 9003
    )]
    pub grpc_health_port: u16,
    /// TCP admin port. Default: that of --admin-listen.
    #[arg(long, help_heading = "Extension", value_name = "PORT")]
    pub metrics_port: Option<u16>,
    /// Use TLS on the port for Envoy: with the certificate in the setting `tls`, or with a new self-signed one.
    #[arg(long, help_heading = "Extension", action = ArgAction::Set, num_args = 0..=1, default_value_t = true,
        default_missing_value = "true", value_name = "BOOL")]
    pub secure_serving: bool,
    /// `InferencePool` in Kubernetes whose pods are the workers. Default: none, see --worker.
    #[arg(long, help_heading = "Extension", value_name = "NAME")]
    pub pool_name: Option<String>,
    /// Namespace of the pool. Default: that of the picker.
    #[arg(long, help_heading = "Extension", value_name = "NAME")]
    pub pool_namespace: Option<String>,
    /// API group of the pool. There is only one.
    #[arg(long, help_heading = "Extension", value_name = "GROUP", default_value = POOL_GROUP, value_parser = [POOL_GROUP])]
    pub pool_group: String,
    /// TCP ports of the workers, comma-separated. Default: the target ports of the pool.
    #[arg(
        long,
        help_heading = "Extension",
        value_delimiter = ',',
        value_name = "PORT"
    )]
    pub endpoint_target_ports: Vec<u16>,
    /// Let clients use any path, and select workers with the header `test-epp-endpoint-selection`. Only for the
    /// extension's conformance tests.
    #[arg(long, help_heading = "Extension")]
    pub conformance_testing: bool,
    /// Accepted for compatibility: health checks are always on.
    #[arg(long, hide = true, action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub health_checking: Option<bool>,
    /// Format of log lines: `json` or `console`. Default: the setting `log.format`.
    #[arg(long, help_heading = "Extension", value_name = "FORMAT", value_parser = ["json", "console"])]
    pub zap_encoder: Option<String>,
}

const POOL_GROUP: &str = "inference.networking.k8s.io";

impl PickerArgs {
    /// Reads the configuration file, and applies the flags.
    ///
    /// # Errors
    /// [`ConfigError`] with the setting, the problem and the solution.
    pub fn load(&self) -> Result<Config, ConfigError> {
        let mut settings = self.gateway.settings()?;
        let file = self.gateway.config.as_ref().or(self.gateway.check.as_ref());
        let with = |key: &str,
                    flag: Option<SocketAddr>,
                    setting: SocketAddr,
                    own: u16,
                    port: Option<u16>| {
            let is_set = flag.is_some() || file.is_some_and(|file| Settings::contains(file, key));
            let address = if is_set {
                setting
            } else {
                SocketAddr::from(([0, 0, 0, 0], own))
            };
            SocketAddr::new(address.ip(), port.unwrap_or(address.port()))
        };
        let (listen, admin) = (self.gateway.listen, self.gateway.admin_listen);
        settings.listen = with("listen", listen, settings.listen, 9002, self.grpc_port);
        settings.admin_listen = with(
            "admin_listen",
            admin,
            settings.admin_listen,
            9090,
            self.metrics_port,
        );
        if let Some(count) = self.endpoints_max {
            settings.picker.endpoints_max = count;
        }
        match self.zap_encoder.as_deref() {
            Some("json") => settings.log.format = LogFormat::Json,
            Some(_) => settings.log.format = LogFormat::Text,
            None => {}
        }
        if let Some(pool) = &self.pool_name {
            let namespace = self
                .pool_namespace
                .as_ref()
                .map(|name| format!(".{name}"))
                .unwrap_or_default();
            let ports: Vec<_> = match &self.endpoint_target_ports[..] {
                [] => vec![String::new()],
                ports => ports.iter().map(|port| format!(":{port}")).collect(),
            };
            settings
                .workers
                .extend(ports.iter().map(|port| WorkerSettings {
                    url: format!("http://{pool}{namespace}{port}"),
                    discover: Some(Discovery::Pool),
                    ..WorkerSettings::default()
                }));
        }
        let health = SocketAddr::new(settings.listen.ip(), self.grpc_health_port);
        let config = Config {
            conformance_testing: self.conformance_testing,
            ..self.gateway.config(&settings)?
        };
        config.into_picker(health, !self.secure_serving)
    }
}
