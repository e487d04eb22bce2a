//! Warm restart: three gateways with `state_dir` are killed at once. The engines continue, except one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use covey_lab::live::client::{Chat, Client, Form, Reply};
use covey_lab::live::gateway::Addresses;
use covey_sim::workload::Message;

use super::processes::{Process, TIMEOUT, Worker, until_page};
use crate::process::binary;

const FAST: &str = "--model=m --decode-step-ms=1 --prefill-tokens-per-s=500000";

struct Fleet {
    covey: PathBuf,
    dir: tempfile::TempDir,
    addresses: Vec<Addresses>,
    client: Client,
}

impl Fleet {
    fn new(covey: PathBuf, workers: &[Worker]) -> Self {
        let (dir, addresses) = (tempfile::tempdir().unwrap(), Addresses::free(3).unwrap());
        let secret = tempfile::NamedTempFile::new_in(dir.path()).unwrap();
        std::fs::write(secret.path(), [b's'; 32]).unwrap();
        secret.persist(dir.path().join("secret")).unwrap();
        let mut text = format!(
            "save_interval = '1s'\nexpose_decisions = true\nengines.allowed_networks = ['127.0.0.0/8']\n\
             mesh = {{ secret_file = 'secret', seeds = ['{}'] }}\n",
            addresses[0].mesh
        );
        for (nth, worker) in workers.iter().enumerate() {
            text += &format!("[[workers]]\nid = 'w{nth}'\nurl = '{}'\n", worker.url);
        }
        std::fs::write(dir.path().join("covey.toml"), text).unwrap();
        Self {
            covey,
            dir,
            addresses,
            client: Client::new().unwrap(),
        }
    }

    fn state_dir(&self, gateway: usize) -> PathBuf {
        self.dir.path().join(format!("state-{gateway}"))
    }

    /// Starts all gateways at once, and waits until they are ready.
    async fn start(&self) -> Vec<Process> {
        let start = |(nth, own): (usize, &Addresses)| {
            let mut command = Command::new(&self.covey);
            command
                .args(["gateway", "--config"])
                .arg(self.dir.path().join("covey.toml"));
            command.arg("--state-dir").arg(self.state_dir(nth)).args([
                format!("--listen={}", own.clients),
                format!("--admin-listen={}", own.admin),
                format!("--mesh-name=g{nth}"),
                format!("--mesh-listen={}", own.mesh),
            ]);
            Process::start(command.stdout(Stdio::null()).stderr(Stdio::null()))
        };
        let processes = self.addresses.iter().enumerate().map(start).collect();
        self.until_all("/readyz", |_| true).await;
        processes
    }

    async fn until_all(&self, path: &str, is_met: impl Fn(&str) -> bool) {
        for own in &self.addresses {
            until_page(&format!("http://{}{path}", own.admin), &is_met).await;
        }
    }

    async fn until_workers(&self, workers: usize) {
        self.until_all("/metrics", |page| {
            sum(page, "covey_worker_up") == workers as u64
        })
        .await;
    }

    /// Waits until each gateway has saved its replica twice more, so that one save has started after this call.
    async fn until_saved(&self) {
        let saves = |page: &str| sum(page, "covey_state_saves_total{result=\"ok\"}");
        let mut pages = Vec::new();
        for own in &self.addresses {
            let url = format!("http://{}/metrics", own.admin);
            pages.push((saves(&self.client.page(&url, TIMEOUT).await.unwrap()), url));
        }
        for (before, url) in pages {
            until_page(&url, |page| saves(page) >= before + 2).await;
        }
    }

    fn operate(&self, arguments: &[&str]) {
        let mut command = Command::new(&self.covey);
        command
            .arg("workers")
            .args(arguments)
            .arg(format!("--admin={}", self.addresses[0].admin));
        let output = command.env_clear().output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Sends a conversation of some turns. Each turn goes to another gateway than the previous one.
    async fn chat(&self, conversation: usize, turns: usize) -> Reply {
        let message = |role, content: String| Message { role, content };
        let mut messages = vec![message(
            "user",
            format!("{conversation} is the topic. ").repeat(200),
        )];
        for turn in 1..turns {
            messages.extend([
                message("assistant", "Yes.".into()),
                message("user", format!("And {turn}?")),
            ]);
        }
        let chat = Chat {
            model: "m",
            messages: &messages,
            answer: "Yes.",
        };
        let url = format!(
            "http://{}",
            self.addresses[(conversation + turns) % 3].clients
        );
        self.client.send(&url, chat, Form::Whole).await.unwrap()
    }
}

/// Returns the sum of the series that start with `name`.
fn sum(page: &str, name: &str) -> u64 {
    let series = page.lines().filter_map(|line| line.strip_prefix(name));
    let series = series.filter(|rest| rest.starts_with([' ', '{']));
    series
        .map(|rest| rest.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64)
        .sum()
}

fn damage(file: &Path) {
    let mut bytes = std::fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn coverage_drains_and_added_workers_survive_the_death_of_all_gateways() {
    let covey = binary();
    let mut workers: Vec<_> = (0..6).map(|_| Worker::start(FAST)).collect();
    let fleet = Fleet::new(covey, &workers[..5]);
    let gateways = fleet.start().await;
    fleet.operate(&["drain", "w0"]);
    fleet.operate(&["add", &format!("w5={}", workers[5].url)]);
    fleet.until_workers(6).await;
    fleet.until_saved().await;
    // The engine of w4 will restart. 40 conversations are at other workers.
    let (mut kept, mut lost, mut used) = (Vec::new(), Vec::new(), BTreeSet::new());
    for conversation in 0.. {
        let worker = fleet.chat(conversation, 1).await.worker.unwrap();
        if worker == "w4" { &mut lost } else { &mut kept }.push(conversation);
        used.insert(worker);
        if kept.len() >= 40 && used.len() == 5 {
            break;
        }
        assert!(conversation < 500, "only {used:?} get requests");
    }
    fleet.until_saved().await;

    drop(gateways);
    let address = workers.remove(4).url.replace("http://", "");
    let _restarted = Worker::start(&format!("{FAST} --listen={address}"));
    // This gateway must get its replica from the others.
    damage(&fleet.state_dir(1).join("replica"));
    let _gateways = fleet.start().await;
    fleet.until_workers(6).await;
    fleet.until_saved().await;

    let mut hits = 0;
    for conversation in &kept[..40] {
        let reply = fleet.chat(*conversation, 2).await;
        hits += usize::from(reply.cached_tokens > reply.prompt_tokens * 3 / 4);
    }
    eprintln!("{hits} of 40 conversations hit after the restart of all gateways");
    assert!(hits >= 39, "{hits} of 40");
    for conversation in lost {
        let reply = fleet.chat(conversation, 2).await;
        assert_eq!(
            reply.predicted_tokens.unwrap_or(0),
            0,
            "the engine has restarted"
        );
    }
    for conversation in 1_000..1_040 {
        assert_ne!(
            fleet.chat(conversation, 1).await.worker.unwrap(),
            "w0",
            "it is drained"
        );
    }
}
