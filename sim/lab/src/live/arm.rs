//! The kinds of gateways that are compared, and the command lines of other routers and nginx.
//!
//! The routers run as their documentation shows for workers with plain URLs: with cache-aware routing and default
//! settings.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::ValueEnum;

use super::Options;
use crate::launch::{Child, Gateway, directory, free_address, write_private};

/// Directories of nginx that are often not on the `PATH`.
const NGINX_DIRS: [&str; 2] = ["/usr/sbin", "/usr/local/sbin"];

/// A kind of gateways.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Arm {
    /// Covey's gateways with the mesh
    Mesh,
    /// Covey's gateways without the mesh
    Off,
    /// One gateway of Covey for all requests
    One,
    /// Covey's gateways without the mesh. Each conversation uses one gateway
    Sticky,
    /// Covey's gateways without the mesh. Each one sends requests to the engines in turn
    RoundRobin,
    /// vllm-router with its cache-aware policy
    VllmRouter,
    /// sglang-router with its cache-aware policy
    SglangRouter,
    /// nginx with connections that are reused
    Nginx,
}

impl Arm {
    /// Returns the heading of its column.
    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Mesh => "Covey mesh",
            Self::Off => "no mesh",
            Self::One => "one gateway",
            Self::Sticky => "sticky",
            Self::RoundRobin => "round-robin",
            Self::VllmRouter => "vllm-router",
            Self::SglangRouter => "sglang-router",
            Self::Nginx => "nginx",
        }
    }

    /// Returns its name in arguments and in JSON.
    pub(super) fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Returns whether the gateways are Covey's.
    pub(super) const fn is_covey(self) -> bool {
        !matches!(self, Self::VllmRouter | Self::SglangRouter | Self::Nginx)
    }

    /// Returns the program of the gateways.
    ///
    /// # Errors
    /// If it is not installed.
    pub(super) fn program(self, options: &Options) -> Result<PathBuf, String> {
        let installed = |path: &PathBuf| path.is_file();
        let router = |name: &str| {
            options
                .routers
                .as_ref()
                .map(|folder| folder.join(name))
                .filter(installed)
        };
        match self {
            Self::VllmRouter => {
                router("vllm-router").ok_or("vllm-router is not installed; `make race` installs it")
            }
            Self::SglangRouter => router("sglang-router")
                .ok_or("sglang-router is not installed; `make race` installs it"),
            Self::Nginx => std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
                .chain(NGINX_DIRS.map(PathBuf::from))
                .map(|dir| dir.join("nginx"))
                .find(installed)
                .ok_or("nginx is not installed; `make cpu` installs it"),
            Self::Mesh | Self::Off | Self::One | Self::Sticky | Self::RoundRobin => {
                return covey(options);
            }
        }
        .map_err(str::to_owned)
    }

    /// Starts another router or nginx.
    pub(super) fn start_other(
        self,
        mut program: Command,
        urls: &[String],
    ) -> Result<Gateway, String> {
        let (dir, listen, admin) = (directory()?, free_address()?, free_address()?);
        if self == Self::Nginx {
            let file = dir.path().join("nginx.conf");
            write_private(&file, &nginx(listen, urls, dir.path()))?;
            program.args(["-e", "stderr", "-c"]).arg(file);
        } else {
            program
                .args(self.router_flags(listen, admin))
                .arg("--worker-urls")
                .args(urls);
        }
        Ok(Gateway {
            child: Child::start(self.title(), program, dir)?,
            listen,
            admin,
        })
    }

    fn router_flags(self, listen: SocketAddr, admin: SocketAddr) -> Vec<String> {
        let launch = (self == Self::SglangRouter).then(|| "launch".to_owned());
        let flags = [
            ("host", listen.ip().to_string()),
            ("port", listen.port().to_string()),
            ("prometheus-host", admin.ip().to_string()),
            ("prometheus-port", admin.port().to_string()),
            ("policy", "cache_aware".to_owned()),
            ("worker-startup-check-interval", "1".to_owned()),
            (
                "log-level",
                if self == Self::VllmRouter {
                    "warning"
                } else {
                    "warn"
                }
                .to_owned(),
            ),
        ];
        let flags = flags.map(|(flag, value)| format!("--{flag}={value}"));
        launch.into_iter().chain(flags).collect()
    }
}

/// Returns the arms with an installed program. Prints a message for each of the others.
pub(super) fn installed(arms: &[Arm], options: &Options) -> Vec<Arm> {
    let mut installed = arms.to_vec();
    installed.retain(|arm| match arm.program(options) {
        Err(why) if !arm.is_covey() => {
            eprintln!("SKIPPED: {why}");
            false
        }
        // A missing gateway of Covey is an error later.
        Ok(_) | Err(_) => true,
    });
    installed
}

fn covey(options: &Options) -> Result<PathBuf, String> {
    let own = std::env::current_exe()
        .map_err(|why| format!("the path of this program is unknown: {why}"))?;
    let covey = options
        .covey
        .clone()
        .unwrap_or_else(|| own.with_file_name("covey"));
    if covey.is_file() {
        return Ok(covey);
    }
    Err(format!(
        "{} is missing. Build it with `cargo build -p covey-gateway` or set --covey",
        covey.display()
    ))
}

fn nginx(listen: SocketAddr, workers: &[String], files: &Path) -> String {
    let servers = workers
        .iter()
        .map(|worker| format!("server {};", worker.trim_start_matches("http://")));
    let (servers, files) = (servers.collect::<String>(), files.display());
    format!(
        "daemon off; master_process off; pid {files}/nginx.pid; error_log stderr;
        events {{ worker_connections 4096; }}
        http {{
            access_log off; keepalive_requests 1000000000;
            client_body_buffer_size 1m; # Otherwise, large bodies go through files.
            client_body_temp_path {files}/body; proxy_temp_path {files}/proxy; fastcgi_temp_path {files}/fastcgi;
            uwsgi_temp_path {files}/uwsgi; scgi_temp_path {files}/scgi;
            upstream workers {{ {servers} keepalive 1024; keepalive_requests 1000000000; }}
            server {{
                listen {listen};
                location = /readiness {{ return 200; }}
                location / {{
                    proxy_pass http://workers; proxy_http_version 1.1; proxy_set_header Connection \"\";
                    proxy_buffering off;
                }}
            }}
        }}"
    )
}
