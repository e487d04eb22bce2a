//! [`Fleet`]: three gateway processes in front of engine models, with constant load and a monitor of their verdicts.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use covey_lab::live::client::{Chat, Client, Reply};
use covey_lab::live::gateway::Addresses;
use covey_sim::workload::Message;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::processes::{TIMEOUT, Worker, until_page};

pub(crate) const GATEWAYS: usize = 3;
const WORKERS: usize = 6;
const USERS: usize = 6;
pub(crate) const ANSWER: &str = "This answer is long enough for a stream of several events.";

/// A gateway process. Dropping it kills the process.
pub(crate) struct Gateway(Child);

impl Gateway {
    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// What the load and the monitor have seen.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    pub(crate) requests: usize,
    pub(crate) failures: Vec<String>,
    pub(crate) readings: usize,
    pub(crate) verdicts: BTreeSet<String>,
    pub(crate) incidents: BTreeSet<String>,
    /// Kinds of mesh events that show frames that could not be read.
    pub(crate) unread_frames: BTreeSet<String>,
}

/// The part of a fleet that its tasks use.
pub(crate) struct Shared {
    /// One more than [`GATEWAYS`], for a gateway that is refused.
    pub(crate) addresses: Vec<Addresses>,
    pub(crate) seen: Mutex<Seen>,
    /// Whether the load balancer sends requests to a gateway.
    is_in_service: [AtomicBool; GATEWAYS],
    turn: AtomicUsize,
    client: Client,
}

impl Shared {
    /// Sends a chat to the next gateway that is in service.
    pub(crate) async fn chat(&self, messages: &[Message]) -> Option<Reply> {
        let turns = std::iter::repeat_with(|| self.turn.fetch_add(1, Ordering::Relaxed) % GATEWAYS);
        let mut usable = turns.filter(|nth| self.is_in_service[*nth].load(Ordering::SeqCst));
        let url = format!("http://{}", self.addresses[usable.next()?].clients);
        let (model, answer) = ("demo", ANSWER);
        let reply = self
            .client
            .chat(
                &url,
                Chat {
                    model,
                    messages,
                    answer,
                },
            )
            .await;
        let mut seen = self.seen.lock();
        seen.requests += 1;
        reply
            .map_err(|failure| seen.failures.push(format!("{url}: {failure}")))
            .ok()
    }

    /// Returns the page `/mesh` of a gateway; `null` if it does not respond.
    pub(crate) async fn mesh(&self, nth: usize) -> Value {
        let url = format!("http://{}/mesh", self.addresses[nth].admin);
        let page = self.client.page(&url, TIMEOUT).await;
        page.map_or(Value::Null, |page| serde_json::from_str(&page).unwrap())
    }

    async fn user(self: Arc<Self>, user: usize) {
        for number in 0_u64.. {
            let content = format!("User {user} asks question {number}. ").repeat(20);
            self.chat(&[Message {
                role: "user",
                content,
            }])
            .await;
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn monitor(self: Arc<Self>) {
        for nth in (0..GATEWAYS).cycle() {
            sleep(Duration::from_millis(50)).await;
            let page = self.mesh(nth).await;
            let Some(verdict) = page["verdict"].as_str() else {
                continue;
            };
            let mut seen = self.seen.lock();
            seen.readings += 1;
            seen.verdicts.insert(verdict.to_owned());
            let incidents = page["incidents"].as_array().unwrap().iter();
            seen.incidents
                .extend(incidents.map(|it| it["kind"].as_str().unwrap().to_owned()));
            let events = page["mesh_events"].as_object().unwrap().keys();
            let is_unread = |kind: &&String| kind.contains("malformed") || *kind == "newer_version";
            seen.unread_frames.extend(events.filter(is_unread).cloned());
        }
    }
}

/// The processes of a test. Each gateway has its own directory, as if it had its own machine.
pub(crate) struct Fleet {
    pub(crate) shared: Arc<Shared>,
    pub(crate) gateways: Vec<Gateway>,
    tasks: JoinSet<()>,
    workers: Vec<Worker>,
    files: tempfile::TempDir,
}

impl Fleet {
    /// Starts gateways with a hash key that is derived from their secret, and then the load.
    pub(crate) async fn start(program: &Path, secret: &str) -> Self {
        let speed = "--decode-step-ms=5 --prefill-tokens-per-s=200000 --cache-tokens=4000000";
        let worker = |nth| Worker::start(&format!("--id=w{nth} --model=demo {speed}"));
        let mut fleet = Self {
            shared: Arc::new(Shared {
                addresses: Addresses::free(GATEWAYS + 1).unwrap(),
                seen: Mutex::default(),
                is_in_service: std::array::from_fn(|_| AtomicBool::new(true)),
                turn: AtomicUsize::new(0),
                client: Client::new().unwrap(),
            }),
            gateways: Vec::new(),
            tasks: JoinSet::new(),
            workers: (0..WORKERS).map(worker).collect(),
            files: tempfile::tempdir().unwrap(),
        };
        for nth in 0..=GATEWAYS {
            fs::create_dir(fleet.path(nth, "")).unwrap();
            fleet.write(nth, "mesh.secret", secret);
            fleet.configure(nth, "");
        }
        for nth in 0..GATEWAYS {
            let gateway = fleet.spawn(nth, &mut Command::new(program)).await;
            fleet.gateways.push(gateway);
        }
        fleet.until_groups("versions", &[GATEWAYS]).await;
        for user in 0..USERS {
            fleet.tasks.spawn(Arc::clone(&fleet.shared).user(user));
        }
        fleet.tasks.spawn(Arc::clone(&fleet.shared).monitor());
        fleet
    }

    pub(crate) fn path(&self, nth: usize, name: &str) -> PathBuf {
        self.files.path().join(format!("g{nth}")).join(name)
    }

    /// Replaces a file of a gateway in one step. Only its owner can read it.
    pub(crate) fn write(&self, nth: usize, name: &str, text: &str) {
        let mut file = tempfile::NamedTempFile::new_in(self.files.path()).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file.persist(self.path(nth, name)).unwrap();
    }

    /// Writes the configuration of a gateway. `more` are further settings of the mesh.
    pub(crate) fn configure(&self, nth: usize, more: &str) {
        let Addresses {
            clients,
            admin,
            mesh,
            ..
        } = self.shared.addresses[nth];
        let seeds = self.shared.addresses[..GATEWAYS].iter();
        let seeds: Vec<String> = seeds.map(|seed| seed.mesh.to_string()).collect();
        let worker = |(nth, worker): (usize, &Worker)| {
            format!("{{ id = 'w{nth}', url = '{}' }}", worker.url)
        };
        let workers: Vec<String> = self.workers.iter().enumerate().map(worker).collect();
        let text = format!(
            "listen = '{clients}'\nadmin_listen = '{admin}'\nworkers = [{}]\nlimits.drain_delay = '1s'\n\
             [mesh]\nname = 'g{nth}'\nlisten = '{mesh}'\nseeds = {seeds:?}\nsecret_file = 'mesh.secret'\n{more}",
            workers.join(", ")
        );
        self.write(nth, "covey.toml", &text);
    }

    pub(crate) fn log(&self, nth: usize) -> String {
        fs::read_to_string(self.path(nth, "log")).unwrap()
    }

    /// Starts a gateway, and waits until it is ready.
    pub(crate) async fn spawn(&self, nth: usize, program: &mut Command) -> Gateway {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.path(nth, "log"))
            .unwrap();
        program
            .args(["gateway", "--config"])
            .arg(self.path(nth, "covey.toml"));
        let gateway = Gateway(
            program
                .stdout(log.try_clone().unwrap())
                .stderr(log)
                .spawn()
                .unwrap(),
        );
        until_page(
            &format!("http://{}/readyz", self.shared.addresses[nth].admin),
            |_| true,
        )
        .await;
        gateway
    }

    /// Stops a gateway with SIGTERM while it has requests, and starts `program` in its place. The new process has no state.
    pub(crate) async fn replace(&mut self, nth: usize, program: &Path) {
        self.shared.is_in_service[nth].store(false, Ordering::SeqCst);
        self.gateways[nth].signal(Signal::TERM);
        let start = Instant::now();
        while self.gateways[nth].0.try_wait().unwrap().is_none() {
            assert!(
                start.elapsed() < TIMEOUT,
                "g{nth} does not stop: {}",
                self.log(nth)
            );
            sleep(Duration::from_millis(20)).await;
        }
        self.gateways[nth] = self.spawn(nth, &mut Command::new(program)).await;
        self.shared.is_in_service[nth].store(true, Ordering::SeqCst);
    }

    /// Waits until the page `/mesh` of a gateway meets a condition, and returns it.
    pub(crate) async fn until(
        &self,
        nth: usize,
        what: &str,
        holds: impl Fn(&Value) -> bool,
    ) -> Value {
        let start = Instant::now();
        loop {
            let page = self.shared.mesh(nth).await;
            if holds(&page) {
                return page;
            }
            assert!(
                start.elapsed() < TIMEOUT,
                "timed out: {what}: {page}\n{}",
                self.log(nth)
            );
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until all gateways have converged, and show groups of these sizes, in ascending order, for `versions` or `secrets`.
    pub(crate) async fn until_groups(&self, subject: &str, sizes: &[usize]) {
        let holds = |page: &Value| {
            let Some(groups) = page["rollout"][subject].as_object() else {
                return false;
            };
            let mut found: Vec<usize> = groups
                .values()
                .map(|names| names.as_array().unwrap().len())
                .collect();
            found.sort_unstable();
            found == sizes && !groups.contains_key("unknown") && page["verdict"] == "converged"
        };
        for nth in 0..GATEWAYS {
            self.until(nth, &format!("{subject} in groups of {sizes:?}"), holds)
                .await;
        }
    }
}
