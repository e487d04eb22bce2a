//! The real binary as a process.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use covey_gateway::admin::MeshReport;
use covey_gateway::status::{IncidentKind, difference};

use crate::fake::FakeWorker;
use crate::gateway::Arguments;

/// Returns the path of `covey`. Its directory also contains `covey-sim`. `COVEY_BINARY` selects another build.
pub(crate) fn binary() -> std::path::PathBuf {
    if let Some(path) = std::env::var_os("COVEY_BINARY") {
        return path.into();
    }
    let dir =
        std::path::Path::new(env!("CARGO_BIN_EXE_covey-under-test")).with_file_name("under-test");
    std::fs::create_dir_all(&dir).expect("a directory");
    // The links can exist already.
    let _ = std::os::unix::fs::symlink("../covey-under-test", dir.join("covey"));
    let _ = std::os::unix::fs::symlink("../covey-sim", dir.join("covey-sim"));
    dir.join("covey")
}

pub(crate) fn covey(args: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args(args).env_clear();
    command
}

/// A gateway process. Dropping it kills the process.
///
/// Its start blocks until it has checked its workers, so these need a runtime with several threads.
pub(crate) struct Process {
    child: Child,
    pub(crate) listen: String,
    pub(crate) admin: String,
    pub(crate) banner: String,
    stdout: BufReader<std::process::ChildStdout>,
    /// Contains the configuration file `covey.toml`.
    pub(crate) dir: tempfile::TempDir,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Process {
    pub(crate) fn start(worker: &FakeWorker, extra: &[&str]) -> Self {
        Self::for_workers(&[worker], extra)
    }

    /// Starts a gateway in front of `workers`, with the names w0, w1, … For `extra`, see [`Arguments::new`].
    pub(crate) fn for_workers(workers: &[&FakeWorker], extra: &[&str]) -> Self {
        Self::plain(workers, &[&["expose_decisions = true"], extra].concat())
    }

    /// Does the same without headers about decisions.
    pub(crate) fn plain(workers: &[&FakeWorker], extra: &[&str]) -> Self {
        Self::at(
            &workers
                .iter()
                .map(|worker| worker.url())
                .collect::<Vec<_>>(),
            extra,
        )
    }

    /// Starts a gateway in front of the workers at these URLs.
    pub(crate) fn at(urls: &[String], extra: &[&str]) -> Self {
        let Arguments { dir, flags } = Self::arguments(urls, extra);
        Self::spawn(
            covey(&flags.iter().map(String::as_str).collect::<Vec<_>>()),
            dir,
        )
    }

    /// Starts an indexer for the workers at these URLs.
    pub(crate) fn indexer(urls: &[String], extra: &[&str]) -> Self {
        let Arguments { dir, flags } = Self::arguments(urls, extra);
        let mut command = covey(&["indexer"]);
        command.args(&flags[1..]);
        Self::spawn(command, dir)
    }

    /// Starts a gateway with these arguments of `ulimit`.
    pub(crate) fn limited(workers: &[&FakeWorker], extra: &[&str], limit: &str) -> Self {
        let mut command = Command::new("/bin/sh");
        let script = format!("ulimit {limit}; exec \"$0\" \"$@\"");
        let urls: Vec<String> = workers.iter().map(|worker| worker.url()).collect();
        let Arguments { dir, flags } = Self::arguments(&urls, extra);
        command
            .args(["-c", &script])
            .arg(binary())
            .args(flags)
            .env_clear();
        Self::spawn(command, dir)
    }

    /// Starts a gateway with these environment variables.
    pub(crate) fn with_env(workers: &[&FakeWorker], extra: &[&str], env: &[(&str, &str)]) -> Self {
        let urls: Vec<String> = workers.iter().map(|worker| worker.url()).collect();
        let Arguments { dir, flags } = Self::arguments(&urls, extra);
        let mut command = covey(&[]);
        command.args(flags).envs(env.iter().copied());
        Self::spawn(command, dir)
    }

    /// Reduces the drain delay, because most tests have no load balancer that has to detect the shutdown.
    fn arguments(urls: &[String], extra: &[&str]) -> Arguments {
        Arguments::new(urls, extra, &["limits.drain_delay = '10ms'"])
    }

    /// Starts a command that has its files in `dir`.
    pub(crate) fn spawn(mut command: Command, dir: tempfile::TempDir) -> Self {
        let has_seeds = command
            .get_args()
            .any(|arg| arg.to_string_lossy().starts_with("--mesh-seeds"));
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it starts");
        let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
        let mut banner = String::new();
        stdout.read_line(&mut banner).expect("a line");
        let after = |mark: &str| {
            let rest = banner
                .split(mark)
                .nth(1)
                .unwrap_or_else(|| panic!("no {mark} in {banner:?}"));
            rest.split([',', ' ', '\n'])
                .next()
                .expect("an address")
                .to_owned()
        };
        let process = Self {
            // After "clients" or "routers".
            listen: after("s http://"),
            admin: after("admin http://"),
            banner: banner.clone(),
            child,
            stdout,
            dir,
        };
        // A test can be about seeds that do not reply.
        if !has_seeds {
            process.wait_started();
        }
        process
    }

    /// Waits until the gateway has joined the mesh and checked its workers. Before this, requests find only a part of the workers,
    /// and their placements are dropped.
    pub(crate) fn wait_started(&self) {
        let start = Instant::now();
        loop {
            let page = self.page("/readyz");
            if page.starts_with("ready") || page.starts_with("no worker can be used") {
                break;
            }
            assert!(start.elapsed() < Duration::from_secs(30), "{page}");
            std::thread::sleep(Duration::from_millis(5));
        }
        // The second status is from a later turn of the mesh thread than the one that has recorded the workers.
        self.page("/mesh");
        self.page("/mesh");
    }

    /// Returns the body of a page of the admin port.
    pub(crate) fn page(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(&self.admin).expect("it accepts");
        let request = format!("GET {path} HTTP/1.0\r\nhost: {}\r\n\r\n", self.admin);
        stream.write_all(request.as_bytes()).expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("text");
        let (_, body) = response.split_once("\r\n\r\n").expect("a head");
        body.to_owned()
    }

    /// Returns a file of the process in `/proc`.
    pub(crate) fn proc_file(&self, name: &str) -> String {
        std::fs::read_to_string(format!("/proc/{}/{name}", self.child.id())).expect("a file")
    }

    /// Returns the resident memory: `VmRSS` now, `VmHWM` at its peak.
    pub(crate) fn memory_kib(&self, name: &str) -> u64 {
        let status = self.proc_file("status");
        let value = |line: &str| {
            line.strip_prefix(name)?
                .split_whitespace()
                .nth(1)?
                .parse()
                .ok()
        };
        status.lines().find_map(value).expect("a number")
    }

    /// Lowers the limit of open files without the knowledge of the gateway.
    pub(crate) fn limit_files(&self, files: u64) {
        use rustix::process::{Pid, Resource, Rlimit, prlimit};
        let (current, maximum) = (Some(files), Some(files));
        prlimit(
            Some(Pid::from_child(&self.child)),
            Resource::Nofile,
            Rlimit { current, maximum },
        )
        .expect("allowed");
    }

    pub(crate) fn signal(&self, name: &str) {
        let pid = self.child.id().to_string();
        assert!(
            Command::new("kill")
                .args(["-s", name, &pid])
                .status()
                .expect("kill runs")
                .success()
        );
    }

    /// Waits until the process ends. Returns its exit code and its output.
    pub(crate) fn finish(mut self) -> (Option<i32>, String) {
        let start = Instant::now();
        while self.child.try_wait().expect("a child").is_none() {
            assert!(
                start.elapsed() < Duration::from_secs(20),
                "it does not stop"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        let mut log = String::new();
        self.child
            .stderr
            .take()
            .expect("piped")
            .read_to_string(&mut log)
            .expect("text");
        self.stdout.read_to_string(&mut log).expect("text");
        (self.child.wait().expect("a child").code(), log)
    }
}

pub(crate) fn status(admin: &str, extra: &[&str]) -> Output {
    covey(&[&["status", "--admin", admin], extra].concat())
        .output()
        .expect("it runs")
}

/// Returns whether `covey status` finds nothing wrong, and the replica is equal to those of `peers` other gateways at this moment. The
/// verdict alone does not show this, because it has hysteresis.
pub(crate) fn has_converged(gateway: &Process, peers: usize) -> bool {
    let (code, report) = report(gateway);
    let present = report.status.peers.iter().filter(|peer| !peer.left);
    code == Some(0) && present.count() == peers && difference(&report.status).is_none()
}

/// Returns the exit code and the report of `covey status`.
pub(crate) fn report(gateway: &Process) -> (Option<i32>, MeshReport) {
    let output = status(&gateway.admin, &["--json"]);
    let report = serde_json::from_slice(&output.stdout).expect("a report");
    (output.status.code(), report)
}

/// Returns whether `covey status` names an incident of this kind, and exits with 1.
pub(crate) fn has_incident(gateway: &Process, kind: IncidentKind) -> bool {
    let (code, report) = report(gateway);
    let mut incidents = report.assessment.incidents.iter();
    code == Some(1) && incidents.any(|incident| incident.kind == kind.name())
}
