//! The routing methods that benchmarks compare, and how to find and start their programs.
//!
//! A method is either a Covey configuration or a baseline: a third-party router or load balancer. A router that keeps
//! routing state but cannot replicate it runs as a single instance. SMG is the successor of sglang-router.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;

use crate::Options;
use crate::launch::{Child, Gateway, directory, free_address, write_private};
use crate::load::BalancingPolicy;

/// Where nginx and HAProxy are commonly installed. These directories are often missing from `PATH`.
const SYSTEM_DIRS: [&str; 2] = ["/usr/sbin", "/usr/local/sbin"];

/// A way to route requests to engines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Method {
    /// Covey gateways connected by the mesh
    Covey,
    /// Covey gateways without the mesh
    Off,
    /// A single Covey gateway that handles all requests
    One,
    /// Covey gateways without the mesh, with each conversation pinned to one gateway
    Sticky,
    /// Covey gateways without the mesh, using round-robin routing
    RoundRobin,
    /// Least connections with session affinity. Like `haproxy`, but implemented in the clients, so it needs no proxy
    /// and adds no latency
    StickTable,
    /// Least connections without session affinity, also implemented in the clients
    LeastConnections,
    /// One vllm-router with its cache-aware policy
    VllmRouter,
    /// One vllm-router that pins each session to the least-loaded engine
    VllmSessions,
    /// Several vllm-router instances with calibrated admission control. Each session is pinned to one instance
    VllmAdmission,
    /// One sglang-router with its cache-aware policy
    SglangRouter,
    /// One sglang-router that pins each session to the least-loaded engine
    SglangSessions,
    /// One SMG with its cache-aware policy
    Smg,
    /// One SMG with its cache-aware policy and sticky sessions
    SmgSessions,
    /// Several HAProxy instances with least connections and a shared stick table
    Haproxy,
    /// Several HAProxy instances that hash the start of the request body
    HaproxyHash,
    /// nginx with upstream keep-alive
    Nginx,
    /// A minimal proxy on Covey's HTTP stack (needs covey-live)
    Hyper,
    /// The minimal proxy, which also parses and hashes each prompt (needs covey-live)
    HyperHash,
}

impl Method {
    /// Returns the method's column heading in the results table.
    pub const fn title(self) -> &'static str {
        match self {
            Self::Covey => "Covey mesh",
            Self::Off => "no mesh",
            Self::One => "one gateway",
            Self::Sticky => "sticky",
            Self::RoundRobin => "round-robin",
            Self::StickTable => "stick table",
            Self::LeastConnections => "least connections",
            Self::VllmRouter => "vllm-router",
            Self::SglangRouter => "sglang-router",
            Self::VllmSessions => "vllm-sessions",
            Self::VllmAdmission => "vllm-admission",
            Self::SglangSessions => "sglang-sessions",
            Self::Smg => "smg",
            Self::SmgSessions => "smg-sessions",
            Self::Haproxy => "haproxy",
            Self::HaproxyHash => "haproxy-hash",
            Self::Nginx => "nginx",
            Self::Hyper => "hyper",
            Self::HyperHash => "hyper + hash",
        }
    }

    /// Returns the name used on the command line and in JSON.
    pub fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Returns whether the method runs Covey gateways, with or without the mesh.
    pub const fn runs_covey(self) -> bool {
        matches!(
            self,
            Self::Covey | Self::Off | Self::One | Self::Sticky | Self::RoundRobin
        )
    }

    /// Returns whether the clients balance the load themselves, and connect directly to the engines.
    pub(crate) const fn is_in_clients(self) -> bool {
        matches!(self, Self::StickTable | Self::LeastConnections)
    }

    /// Returns whether the program is sglang-router or its successor SMG.
    pub const fn is_sglang(self) -> bool {
        matches!(
            self,
            Self::SglangRouter | Self::SglangSessions | Self::Smg | Self::SmgSessions
        )
    }

    /// Returns whether the program is HAProxy.
    pub const fn is_haproxy(self) -> bool {
        matches!(self, Self::Haproxy | Self::HaproxyHash)
    }

    /// Returns whether one gateway receives all requests.
    pub(crate) const fn is_single_instance(self) -> bool {
        self.is_sglang() || matches!(self, Self::One | Self::VllmRouter | Self::VllmSessions)
    }

    /// Returns how clients select their target.
    pub fn balance(self) -> BalancingPolicy {
        if self == Self::StickTable {
            BalancingPolicy::StickTable
        } else if self == Self::LeastConnections {
            BalancingPolicy::LeastConnections
        } else if matches!(self, Self::Sticky | Self::VllmAdmission) {
            BalancingPolicy::RandomPerSession
        } else {
            BalancingPolicy::Random
        }
    }

    /// Returns the header in which clients must send a session ID, if the method needs one.
    pub const fn session_header(self) -> Option<&'static str> {
        match self {
            Self::VllmSessions | Self::Haproxy => Some("x-session-id"),
            Self::VllmAdmission => Some("x-claude-code-session-id"),
            Self::SglangSessions | Self::SmgSessions => Some("x-smg-routing-key"),
            Self::Covey
            | Self::Off
            | Self::One
            | Self::Sticky
            | Self::RoundRobin
            | Self::StickTable
            | Self::LeastConnections
            | Self::VllmRouter
            | Self::SglangRouter
            | Self::Smg
            | Self::HaproxyHash
            | Self::Nginx
            | Self::Hyper
            | Self::HyperHash => None,
        }
    }

    /// Returns the path of the binary that implements this method.
    ///
    /// # Errors
    /// If it is not installed.
    pub fn program(self, options: &Options) -> Result<PathBuf> {
        match self {
            Self::VllmRouter | Self::VllmSessions | Self::VllmAdmission => {
                in_routers_dir("vllm-router", options)
                    .context("vllm-router is not installed; run `make benchmark` to install it")
            }
            Self::SglangRouter | Self::SglangSessions => in_routers_dir("sglang-router", options)
                .context("sglang-router is not installed; run `make benchmark` to install it"),
            Self::Smg | Self::SmgSessions => {
                on_path("smg").context("SMG is not installed; run `make benchmark` to install it")
            }
            Self::Haproxy | Self::HaproxyHash => on_path("haproxy")
                .context("HAProxy is not installed; run `make benchmark` to install it"),
            Self::Hyper | Self::HyperHash => {
                let program = next_to_this_program("covey-live")?;
                ensure!(
                    program.is_file(),
                    "the hyper proxy is part of covey-live; run `make cpu` to build it"
                );
                Ok(program)
            }
            Self::StickTable | Self::LeastConnections => bail!("the clients implement this method"),
            Self::Nginx => {
                on_path("nginx").context("nginx is not installed; run `make cpu` to install it")
            }
            Self::Covey | Self::Off | Self::One | Self::Sticky | Self::RoundRobin => {
                covey_binary(options.covey.as_deref())
            }
        }
    }

    /// Starts nginx, the hyper proxy, vllm-router, sglang-router or SMG in front of the workers at `urls`. Does not wait for readiness.
    pub fn start_third_party(self, mut program: Command, urls: &[String]) -> Result<Gateway> {
        let dir = directory()?;
        let listen = free_address()?;
        let admin = free_address()?;

        if self == Self::Nginx {
            let file = dir.path().join("nginx.conf");
            write_private(&file, &nginx_configuration(listen, urls, dir.path()))?;
            program.args(["-e", "stderr", "-c"]).arg(file);
        } else if matches!(self, Self::Hyper | Self::HyperHash) {
            program
                .args(["hyper-proxy", &format!("--listen={listen}")])
                .args((self == Self::HyperHash).then_some("--hash"))
                .args(urls.iter().map(|url| url.trim_start_matches("http://")))
                // Keeps glibc from returning each large body to the kernel, which the gateway's allocator avoids too.
                .env("MALLOC_TOP_PAD_", (64 << 20).to_string());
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

    /// Returns the routing policy and address flags for vllm-router, sglang-router or SMG.
    fn router_flags(self, listen: SocketAddr, admin: SocketAddr) -> Vec<String> {
        // Override two SMG defaults: polling worker load only every 10 s, and downloading a tokenizer.
        let smg = "launch --log-level=warn --policy=cache_aware --load-monitor-interval=1 --disable-tokenizer-autoload";
        let policy_flags = if self == Self::Smg {
            smg
        } else if self == Self::SmgSessions {
            &format!("{smg} --sticky-sessions")
        } else if self == Self::SglangRouter {
            "launch --log-level=warn --policy=cache_aware"
        } else if self == Self::SglangSessions {
            "launch --log-level=warn --policy=manual --assignment-mode=min_load"
        } else if self == Self::VllmSessions {
            "--log-level=warning --policy=least_load --session-affinity=hard"
        } else if self == Self::VllmAdmission {
            "--log-level=warning --policy=consistent_hash"
        } else {
            "--log-level=warning --policy=cache_aware"
        };

        let mut flags: Vec<_> = policy_flags.split(' ').map(str::to_owned).collect();
        flags.extend([
            format!("--host={}", listen.ip()),
            format!("--port={}", listen.port()),
            format!("--prometheus-host={}", admin.ip()),
            format!("--prometheus-port={}", admin.port()),
            "--worker-startup-check-interval=1".to_owned(),
        ]);
        flags
    }
}

/// Filters out the third-party routers that are not installed, and prints a notice for each of them.
pub fn installed(methods: &[Method], options: &Options) -> Vec<Method> {
    let mut installed = Vec::new();
    for &method in methods {
        // Covey is never skipped. If its binary is missing, starting the fleet fails.
        let is_third_party = !method.runs_covey() && !method.is_in_clients();
        if is_third_party && let Err(error) = method.program(options) {
            eprintln!("SKIPPED: {error:#}");
        } else {
            installed.push(method);
        }
    }
    installed
}

/// Looks for a program in the directory given by `--routers`.
fn in_routers_dir(name: &str, options: &Options) -> Option<PathBuf> {
    let path = options.routers.as_ref()?.join(name);
    path.is_file().then_some(path)
}

/// Looks for a program in `PATH`, and then in the usual `sbin` directories.
pub fn on_path(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
        .chain(SYSTEM_DIRS.map(PathBuf::from))
        .map(|dir| dir.join(name))
        .find(|path| path.is_file())
}

/// Returns the path of the `covey` binary: `configured` if set, and otherwise the file next to this program.
pub fn covey_binary(configured: Option<&Path>) -> Result<PathBuf> {
    let covey = match configured {
        Some(path) => path.to_owned(),
        None => next_to_this_program("covey")?,
    };
    ensure!(
        covey.is_file(),
        "{} is missing. Build it with `cargo build -p covey-gateway` or set --covey",
        covey.display()
    );
    Ok(covey)
}

/// Returns the path that the program `name` has if it was built or installed together with this one.
pub fn next_to_this_program(name: &str) -> Result<PathBuf> {
    let this_program =
        std::env::current_exe().context("cannot determine the path of this executable")?;
    Ok(this_program.with_file_name(name))
}

/// Renders the configuration of a single-process nginx that proxies to `workers` and keeps all its files in `dir`.
fn nginx_configuration(listen: SocketAddr, workers: &[String], dir: &Path) -> String {
    let servers: String = workers
        .iter()
        .map(|worker| format!("server {};", worker.trim_start_matches("http://")))
        .collect();
    let files = dir.display();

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
