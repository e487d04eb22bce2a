//! [`Fleet`]: three gateway processes in front of engine models, with constant load and a monitor of their verdicts.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use covey_simulator::workload::Message;
use covey_testbed::client::{Chat, Client, Reply};
use covey_testbed::launch::Settings;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::kit::*;

pub(crate) const GATEWAYS: usize = 3;
const WORKERS: usize = 6;
const USERS: usize = 6;
pub(crate) const ANSWER: &str = "This answer is long enough for a stream of several events.";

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
    ports: Vec<Api>,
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
        let url = self.ports[usable.next()?].url("");
        let (model, answer) = ("demo", ANSWER);
        let reply = self
            .client
            .chat(
                &url,
                Chat {
                    model,
                    messages,
                    expected_response: answer,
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
        let url = self.ports[nth].admin_url("/mesh");
        let page = self.client.get_text(&url, TIMEOUT).await;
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
    pub(crate) gateways: Vec<Process>,
    tasks: JoinSet<()>,
    _workers: Vec<Served>,
    /// One more than [`GATEWAYS`], for a gateway that is refused.
    settings: Vec<Settings>,
    /// The directory with each gateway's secret file.
    files: Vec<tempfile::TempDir>,
}

impl Fleet {
    /// Starts gateways with a hash key that is derived from their secret, and then the load.
    pub(crate) async fn start(secret: &str) -> Self {
        let speed = "--decode-step-ms=5\n--prefill-tokens-per-s=200000\n--cache-tokens=4000000";
        let (workers, mesh) = (
            Served::fleet(WORKERS, |_| speed.into()).await,
            Mesh::new().unwrap(),
        );
        let members: Vec<_> = (0..=GATEWAYS)
            .map(|nth| mesh.add_member(&format!("g{nth}")))
            .collect();
        let seeds = Mesh::seeds(&mesh.addresses()[..GATEWAYS]);
        let (mut settings, mut files, mut gateways) = (Vec::new(), Vec::new(), Vec::new());
        for member in members {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("mesh.secret");
            write_private(&file, secret).unwrap();
            let own = format!("limits.drain_delay = '1s'\nmesh.secret_file = {file:?}");
            settings.push(Served::settings("gateway", &workers).with(&[&member, &seeds, &own]));
            files.push(dir);
        }
        for (nth, own) in settings[..GATEWAYS].iter().enumerate() {
            gateways.push(Process::launch(covey(&[]), own).await);
            gateways[nth].started().await;
        }
        let shared = Arc::new(Shared {
            ports: gateways.iter().map(|it| Api::clone(it)).collect(),
            seen: Mutex::default(),
            is_in_service: std::array::from_fn(|_| AtomicBool::new(true)),
            turn: AtomicUsize::new(0),
            client: Client::new().unwrap(),
        });
        let mut fleet = Self {
            shared,
            gateways,
            tasks: JoinSet::new(),
            _workers: workers,
            settings,
            files,
        };
        fleet.until_groups("versions", &[GATEWAYS]).await;
        for user in 0..USERS {
            fleet.tasks.spawn(Arc::clone(&fleet.shared).user(user));
        }
        fleet.tasks.spawn(Arc::clone(&fleet.shared).monitor());
        fleet
    }

    /// Replaces the secret file of a gateway in one step.
    pub(crate) fn write_secret_file(&self, nth: usize, text: &str) {
        write_private(&self.files[nth].path().join("mesh.secret"), text).unwrap();
    }

    pub(crate) fn log(&self, nth: usize) -> String {
        self.gateways[nth].child.log()
    }

    /// Starts a further gateway, which gets no load.
    pub(crate) async fn add(&mut self, program: Command) {
        self.gateways
            .push(Process::launch(program, &self.settings[GATEWAYS]).await);
    }

    /// Stops a gateway with SIGTERM while it has requests, and starts `program` in its place. The new process has no
    /// state.
    pub(crate) async fn replace(&mut self, nth: usize, program: &Path) {
        self.shared.is_in_service[nth].store(false, Ordering::SeqCst);
        let gateway = &mut self.gateways[nth];
        gateway.signal(Signal::TERM);
        assert_eq!(gateway.child.exit_code().await.unwrap(), Some(0));
        gateway.child.replace(Command::new(program)).unwrap();
        gateway.listening().await;
        gateway.started().await;
        self.shared.is_in_service[nth].store(true, Ordering::SeqCst);
    }

    /// Waits until the page `/mesh` of a gateway meets a condition, and returns it.
    pub(crate) async fn until(
        &self,
        nth: usize,
        what: &str,
        holds: impl Fn(&Value) -> bool,
    ) -> Value {
        until_read(what, async || self.gateways[nth].json("/mesh").await, holds).await
    }

    /// Waits until all gateways have converged, and show groups of these sizes, in ascending order, for `versions` or
    /// `secrets`.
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
