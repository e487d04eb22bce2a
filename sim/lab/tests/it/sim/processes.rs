//! Workers and gateways as processes that have only flags. Gateways get no other information about
//! workers than their URLs.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use covey_engine::http::READY;
use covey_lab::live::client::Client;
use covey_lab::live::gateway::Addresses;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A running program. Dropping it kills the process.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn start(command: &mut Command) -> Self {
        Self(command.env_clear().spawn().unwrap())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// `covey-sim worker`.
pub(crate) struct Worker {
    pub(crate) url: String,
    _process: Process,
}

impl Worker {
    /// Starts a worker with flags that are separated by spaces.
    pub(crate) fn start(flags: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_covey-sim"));
        command
            .args(["worker", "--exit-with-stdin"])
            .args(flags.split(' '));
        let mut process = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let mut line = String::new();
        BufReader::new(process.0.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        let url = format!("http://{}", line.trim().strip_prefix(READY).unwrap());
        Self {
            url,
            _process: process,
        }
    }
}

/// Three gateways or pickers in one mesh.
pub(crate) struct Gateways {
    pub(crate) addresses: Vec<Addresses>,
    _processes: Vec<Process>,
    _secret: tempfile::NamedTempFile,
}

impl Gateways {
    /// Starts them one after the other, so that all are connected at the end. `command` is the
    /// subcommand with its own flags.
    pub(crate) async fn start(covey: &Path, command: &[&str], workers: &[Worker]) -> Self {
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(secret.path(), [b's'; 32]).unwrap();
        let addresses = Addresses::free(3).unwrap();
        let mut processes = Vec::new();
        for (nth, own) in addresses.iter().enumerate() {
            let mut process = Command::new(covey);
            process.args(command).args(
                workers
                    .iter()
                    .map(|worker| format!("--worker={}", worker.url)),
            );
            process.args([
                format!("--listen={}", own.clients),
                format!("--admin-listen={}", own.admin),
                format!("--mesh-name=g{nth}"),
                format!("--mesh-listen={}", own.mesh),
                format!("--mesh-secret-file={}", secret.path().display()),
            ]);
            process.args((nth > 0).then(|| format!("--mesh-seeds={}", addresses[0].mesh)));
            processes.push(Process::start(
                process.stdout(Stdio::null()).stderr(Stdio::null()),
            ));
            until_page(&format!("http://{}/readyz", own.admin), |_| true).await;
        }
        Self {
            addresses,
            _processes: processes,
            _secret: secret,
        }
    }

    /// Returns the addresses for clients.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.addresses
            .iter()
            .map(|own| format!("http://{}", own.clients))
            .collect()
    }
}

/// Waits until a page has a successful status and meets a condition.
pub(crate) async fn until_page(url: &str, is_met: impl Fn(&str) -> bool) {
    let (client, start) = (Client::new().unwrap(), Instant::now());
    loop {
        let page = client.page(url, TIMEOUT).await;
        if page.as_deref().is_ok_and(&is_met) {
            return;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out: {url}: {page:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
