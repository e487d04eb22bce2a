//! The kinds of gateways that are compared, and the command lines of other routers and nginx.
//!
//! Routers that do not share their state run as one instance, unless their policy has no state.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::ValueEnum;

use super::Options;
use super::load::Balance;
use crate::launch::{Child, Gateway, directory, free_address, write_private};

/// Directories of nginx and HAProxy that are often not on the `PATH`.
const SYSTEM_DIRS: [&str; 2] = ["/usr/sbin", "/usr/local/sbin"];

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
    /// Least connections for a new conversation, which then stays at its engine. Like `haproxy`, but the clients apply
    /// the rule themselves, so it needs no program and adds no delay
    StickTable,
    /// One vllm-router with its cache-aware policy
    VllmRouter,
    /// Several of vllm-router, which hash a session header
    VllmSessions,
    /// One sglang-router with its cache-aware policy
    SglangRouter,
    /// One sglang-router, which pins each session to the engine with the least load
    SglangSessions,
    /// One SMG with its cache-aware policy
    Smg,
    /// One SMG, which places each session by that policy and pins it
    SmgSessions,
    /// Several of HAProxy: least connections, and a shared stick table of the sessions
    Haproxy,
    /// Several of HAProxy, which hash the start of the body
    HaproxyHash,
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
            Self::StickTable => "stick table",
            Self::VllmRouter => "vllm-router",
            Self::SglangRouter => "sglang-router",
            Self::VllmSessions => "vllm-sessions",
            Self::SglangSessions => "sglang-sessions",
            Self::Smg => "smg",
            Self::SmgSessions => "smg-sessions",
            Self::Haproxy => "haproxy",
            Self::HaproxyHash => "haproxy-hash",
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
        matches!(
            self,
            Self::Mesh | Self::Off | Self::One | Self::Sticky | Self::RoundRobin
        )
    }

    /// Returns whether the program is sglang-router or its successor SMG.
    pub(super) const fn is_sglang(self) -> bool {
        matches!(
            self,
            Self::SglangRouter | Self::SglangSessions | Self::Smg | Self::SmgSessions
        )
    }

    pub(super) const fn is_haproxy(self) -> bool {
        matches!(self, Self::Haproxy | Self::HaproxyHash)
    }

    /// Returns whether [`super::scaling`] can change its workers.
    pub(super) const fn can_scale(self) -> bool {
        self.is_covey() || self.is_haproxy() || matches!(self, Self::Smg | Self::SmgSessions)
    }

    /// Returns whether one gateway receives all requests.
    pub(super) const fn is_single(self) -> bool {
        self.is_sglang() || matches!(self, Self::One | Self::VllmRouter)
    }

    /// Returns how clients select their target.
    pub(super) fn balance(self) -> Balance {
        if self == Self::StickTable {
            Balance::StickTable
        } else if self == Self::Sticky {
            Balance::RandomForSession
        } else {
            Balance::Random
        }
    }

    /// Returns the header in which clients must name their conversations.
    pub(super) const fn session_header(self) -> Option<&'static str> {
        match self {
            Self::VllmSessions | Self::Haproxy => Some("x-session-id"),
            Self::SglangSessions | Self::SmgSessions => Some("x-smg-routing-key"),
            Self::Mesh
            | Self::Off
            | Self::One
            | Self::Sticky
            | Self::RoundRobin
            | Self::StickTable
            | Self::VllmRouter
            | Self::SglangRouter
            | Self::Smg
            | Self::HaproxyHash
            | Self::Nginx => None,
        }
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
            Self::VllmRouter | Self::VllmSessions => {
                router("vllm-router").ok_or("vllm-router is not installed; `make race` installs it")
            }
            Self::SglangRouter | Self::SglangSessions => router("sglang-router")
                .ok_or("sglang-router is not installed; `make race` installs it"),
            Self::Smg | Self::SmgSessions => {
                on_path("smg").ok_or("SMG is not installed; `make race` installs it")
            }
            Self::Haproxy | Self::HaproxyHash => {
                on_path("haproxy").ok_or("HAProxy is not installed; `make race` installs it")
            }
            Self::StickTable => Err("the stick table has no program"),
            Self::Nginx => on_path("nginx").ok_or("nginx is not installed; `make cpu` installs it"),
            Self::Mesh | Self::Off | Self::One | Self::Sticky | Self::RoundRobin => {
                return covey(options.covey.as_deref());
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
        // By default, SMG reads the load of its workers only every 10 s, and downloads a tokenizer.
        let smg = "launch --log-level=warn --policy=cache_aware --load-monitor-interval=1 --disable-tokenizer-autoload";
        let own = match (self.is_sglang(), self.session_header()) {
            _ if self == Self::Smg => smg,
            _ if self == Self::SmgSessions => &format!("{smg} --sticky-sessions"),
            (false, None) => "--log-level=warning --policy=cache_aware",
            (false, Some(_)) => "--log-level=warning --policy=consistent_hash",
            (true, None) => "launch --log-level=warn --policy=cache_aware",
            (true, Some(_)) => "launch --log-level=warn --policy=manual --assignment-mode=min_load",
        };
        let flags = [
            ("host", listen.ip().to_string()),
            ("port", listen.port().to_string()),
            ("prometheus-host", admin.ip().to_string()),
            ("prometheus-port", admin.port().to_string()),
            ("worker-startup-check-interval", "1".to_owned()),
        ];
        let flags = flags.map(|(flag, value)| format!("--{flag}={value}"));
        own.split(' ').map(str::to_owned).chain(flags).collect()
    }
}

/// Returns the arms with an installed program. Prints a message for each of the others.
pub(super) fn installed(arms: &[Arm], options: &Options) -> Vec<Arm> {
    let mut installed = arms.to_vec();
    installed.retain(|arm| match arm.program(options) {
        Err(why) if !arm.is_covey() && *arm != Arm::StickTable => {
            eprintln!("SKIPPED: {why}");
            false
        }
        // A missing gateway of Covey is an error later.
        Ok(_) | Err(_) => true,
    });
    installed
}

pub(super) fn on_path(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
        .chain(SYSTEM_DIRS.map(PathBuf::from))
        .map(|dir| dir.join(name))
        .find(|path| path.is_file())
}

/// Returns the given binary of the gateway, or the one next to this program.
pub(super) fn covey(given: Option<&Path>) -> Result<PathBuf, String> {
    let own = std::env::current_exe()
        .map_err(|why| format!("the path of this program is unknown: {why}"))?;
    let covey = given.map_or_else(|| own.with_file_name("covey"), Path::to_owned);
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
