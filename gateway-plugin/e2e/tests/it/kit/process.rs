//! Runs the real `covey` and `covey-sim` binaries as child processes.
//!
//! The `extra` arguments hold additional settings (`key = value`) or flags, as described in [`Settings::with`].

use std::ops::Deref;
use std::process::{Command, Output};

use covey_gateway::admin::MeshReport;
use covey_status::{IncidentKind, out_of_sync_reason};
use covey_testbed::launch::{Child, Gateway, Mesh, Settings, Wait};
use covey_worker::scripted::FakeWorker;
use rustix::process::Signal;

use super::api::Api;
use super::gateway::settings;
use super::wait::{until, until_read};

/// Returns the path of the `covey` binary, in a directory that also contains `covey-sim` and `covey-live`. Set
/// `COVEY_BINARY` to test another build.
pub(crate) fn binary() -> std::path::PathBuf {
    if let Some(path) = std::env::var_os("COVEY_BINARY") {
        return path.into();
    }

    let dir =
        std::path::Path::new(env!("CARGO_BIN_EXE_covey-under-test")).with_file_name("e2e-bin");
    std::fs::create_dir_all(&dir).expect("a directory");
    // Another test may have created the links already.
    let _ = std::os::unix::fs::symlink("../covey-under-test", dir.join("covey"));
    let _ = std::os::unix::fs::symlink("../covey-sim-under-test", dir.join("covey-sim"));
    let _ = std::os::unix::fs::symlink("../covey-live-under-test", dir.join("covey-live"));
    dir.join("covey")
}

/// Builds a `covey` command with an empty environment. Unless `args` set a timeout, a subcommand that queries a gateway
/// gets a generous one, because the defaults are only a few seconds.
pub(crate) fn covey(args: &[&str]) -> Command {
    const QUERIES: [&str; 6] = ["diff", "doctor", "explain", "status", "trace", "workers"];

    let is_query = args.first().is_some_and(|name| QUERIES.contains(name));
    let has_timeout = args.iter().any(|arg| arg.starts_with("--timeout"));
    let mut args = args.to_vec();
    if is_query && !has_timeout {
        args.insert(1, "--timeout=90s");
    }

    let mut command = Command::new(binary());
    command.args(args).env_clear();
    command
}

/// Builds a `covey-sim` command that launches the `covey` binary under test.
pub(crate) fn covey_sim(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_covey-sim-under-test"));
    command.args(args).env("COVEY_BINARY", binary());
    command
}

/// Builds a `covey-live` command that launches the `covey` binary under test.
#[cfg(feature = "full")]
pub(crate) fn covey_live(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_covey-live-under-test"));
    command.args(args).env("COVEY_BINARY", binary());
    command
}

/// Runs a command. Returns its exit code, its standard output and its standard error.
pub(crate) fn output_of(command: &mut Command) -> (Option<i32>, String, String) {
    let output = command.output().expect("it runs");
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    (
        output.status.code(),
        text(&output.stdout),
        text(&output.stderr),
    )
}

/// A gateway process. Dropping it kills the process.
pub(crate) struct Process {
    pub(crate) child: Child,
    api: Api,
}

impl Deref for Process {
    type Target = Api;
    fn deref(&self) -> &Api {
        &self.api
    }
}

impl From<Gateway> for Process {
    fn from(gateway: Gateway) -> Self {
        Self {
            api: Api::new(gateway.listen, gateway.admin),
            child: gateway.child,
        }
    }
}

impl Process {
    /// Starts a gateway in front of one worker.
    pub(crate) async fn start(worker: &FakeWorker, extra: &[&str]) -> Self {
        Self::for_workers(&[worker], extra).await
    }

    /// Starts a gateway in front of `workers`, which are named w0, w1, and so on.
    pub(crate) async fn for_workers(workers: &[&FakeWorker], extra: &[&str]) -> Self {
        Self::with_env(workers, extra, &[]).await
    }

    /// Like [`Self::for_workers`], but also sets environment variables.
    pub(crate) async fn with_env(
        workers: &[&FakeWorker],
        extra: &[&str],
        env: &[(&str, &str)],
    ) -> Self {
        let urls: Vec<_> = workers.iter().map(|worker| worker.url()).collect();
        let mut command = covey(&[]);
        command.envs(env.iter().copied());
        Self::launch(command, &Self::settings("gateway", &urls).with(extra)).await
    }

    /// Starts a gateway in front of the workers at these URLs.
    pub(crate) async fn at(urls: &[String], extra: &[&str]) -> Self {
        Self::launch(covey(&[]), &Self::settings("gateway", urls).with(extra)).await
    }

    /// Starts a gateway from a shell that first runs `script`, such as `ulimit -n 256`.
    pub(crate) async fn after(script: &str, worker: &FakeWorker, extra: &[&str]) -> Self {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!("{script} && exec \"$0\" \"$@\"")]);
        shell.arg(binary()).env_clear();
        Self::launch(
            shell,
            &Self::settings("gateway", &[worker.url()]).with(extra),
        )
        .await
    }

    /// Starts a gateway with `--test-hooks`. It ignores `COVEY_BINARY`, because only debug builds have the hooks.
    pub(crate) async fn with_test_hooks(worker: &FakeWorker) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_covey-under-test"));
        command.env_clear();

        let settings = Self::settings("gateway", &[worker.url()]).with(&["--test-hooks"]);
        Self::launch(command, &settings).await
    }

    /// Starts `count` gateways named g0, g1, and so on, and waits until they are all connected to each other.
    pub(crate) async fn members(mesh: &Mesh, count: usize, settings: &Settings) -> Vec<Self> {
        let mut members = Vec::new();
        for index in 0..count {
            let member_settings = settings
                .clone()
                .with(&[&mesh.add_member(&format!("g{index}"))]);
            let member = Self::launch(covey(&[]), &member_settings).await;
            member.started().await;
            members.push(member);
        }

        let peers = count.saturating_sub(1) as f64;
        for member in &members {
            super::api::until_metric(member, "covey_mesh_peer_linked", &[], peers).await;
        }
        members
    }

    /// Returns the default settings for a process. The drain delay is short because most tests have no load balancer.
    pub(crate) fn settings(command: &'static str, urls: &[String]) -> Settings {
        let decisions = format!("expose_decisions = {}", command == "gateway");
        settings(command, urls).with(&["limits.drain_delay = '10ms'", &decisions])
    }

    /// Starts `command` and waits until it is listening. Without seeds, also waits for [`Self::started`].
    pub(crate) async fn launch(command: Command, settings: &Settings) -> Self {
        let mut process = Self::from(Gateway::start("covey", command, settings).unwrap());
        process.listening().await;
        // Some tests use unreachable seeds, so do not wait for the gateway to join them.
        if !settings.has_seeds() {
            process.started().await;
        }
        process
    }

    /// Waits for the startup banner, which the gateway prints once it is serving its ports and handling signals.
    pub(crate) async fn listening(&mut self) {
        let url = self.admin_url("/readyz");
        self.child
            .wait_for_response(Wait::DEFAULT, &url, |_, _| true)
            .await
            .unwrap();

        until("the banner", || {
            self.child.log().contains(&self.admin_url(","))
        })
        .await;
    }

    /// Waits until the gateway has joined the mesh and health-checked its workers. Earlier requests would see only some
    /// of the workers, and would not be recorded in the coverage.
    pub(crate) async fn started(&self) {
        let is_started =
            |page: &str| page.starts_with("ready") || page.starts_with("no worker can be used");
        self.until_page("/readyz", is_started).await;

        // Two round trips guarantee that the mesh thread has finished the iteration that registered the workers.
        self.page("/mesh").await;
        self.page("/mesh").await;
    }

    /// Returns the current (`VmRSS`) or peak (`VmHWM`) resident memory. Returns 0 on systems other than Linux.
    pub(crate) fn memory_kib(&self, name: &str) -> u64 {
        if !cfg!(target_os = "linux") {
            return 0;
        }

        let status = std::fs::read_to_string(self.child.proc_directory().join("status")).unwrap();
        let line = status.lines().find(|line| line.starts_with(name)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    }

    /// Writes `settings` to the configuration file, reloads it, and returns the reply.
    pub(crate) async fn reload_with(&self, settings: &Settings) -> String {
        settings.write(&self.child.path("")).unwrap();
        let (status, text) = super::client::text_of(self.admin_post("/reload")).await;
        assert_eq!(status, 200, "{text}");
        text
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.child.signal(signal);
    }

    /// Waits for the process to exit, and asserts that it succeeded. Returns its log without the startup banner.
    pub(crate) async fn finish(mut self) -> String {
        let code = self.child.exit_code().await.unwrap();
        let log = self.child.log();
        assert!(
            code == Some(0) && !log.contains("panicked"),
            "{code:?}: {log}"
        );

        log.split_inclusive('\n')
            .filter(|line| !line.starts_with("covey gateway: clients"))
            .collect()
    }

    /// Sends SIGTERM, then calls [`Self::finish`].
    pub(crate) async fn stop(self) -> String {
        self.signal(Signal::TERM);
        self.finish().await
    }
}

/// Waits until the gateways of a mesh [have converged](has_converged).
pub(crate) async fn until_converged(gateways: &[&Process]) {
    for gateway in gateways {
        gateway.started().await;
    }
    until("convergence", || {
        gateways
            .iter()
            .all(|gateway| has_converged(gateway, gateways.len() - 1))
    })
    .await;
}

/// Runs a `covey workers` command, asserts that it succeeds, and returns its output.
pub(crate) fn workers_command(gateway: &Process, args: &[&str]) -> String {
    let mut command = covey(&["workers", "--admin", &gateway.admin]);
    let (code, out, err) = output_of(command.args(args));
    assert_eq!(code, Some(0), "{out}{err}");
    out
}

/// Waits until a gateway lists a worker in this state, such as `up` or `drained`.
pub(crate) async fn until_worker_is(gateway: &Process, id: &str, state: &str) {
    let has_row = |table: &String| {
        table
            .lines()
            .any(|row| row.split_whitespace().take(2).eq([id, state]))
    };
    until_read(
        &format!("{id} is {state}"),
        async || workers_command(gateway, &["list"]),
        has_row,
    )
    .await;
}

/// Replaces a file in one step, as a kubelet does.
pub(crate) fn replace_file(path: &std::path::Path, text: &str) {
    let new = path.with_extension("new");
    covey_testbed::launch::write_private(&new, text).unwrap();
    std::fs::rename(new, path).unwrap();
}

/// Runs `covey status` against an admin address.
pub(crate) fn status(admin: &str, extra: &[&str]) -> Output {
    covey(&[&["status", "--admin", admin], extra].concat())
        .output()
        .expect("it runs")
}

/// Returns whether `covey status` succeeds and the gateway is currently in sync with exactly `peers` others. The exit
/// code alone is not enough, because the verdict has hysteresis.
pub(crate) fn has_converged(gateway: &Process, peers: usize) -> bool {
    let (code, report) = report(gateway);
    let present = report.status.peers.iter().filter(|peer| !peer.left);
    code == Some(0) && present.count() == peers && out_of_sync_reason(&report.status).is_none()
}

/// Returns the exit code and the report of `covey status`.
pub(crate) fn report(gateway: &Process) -> (Option<i32>, MeshReport) {
    let output = status(&gateway.admin, &["--json"]);
    let report = serde_json::from_slice(&output.stdout).expect("a report");
    (output.status.code(), report)
}

/// Returns whether `covey status` reports an incident of this kind and exits with 1.
pub(crate) fn has_incident(gateway: &Process, kind: IncidentKind) -> bool {
    let (code, report) = report(gateway);
    let mut incidents = report.assessment.incidents.iter();
    code == Some(1) && incidents.any(|incident| incident.kind == kind.name())
}
