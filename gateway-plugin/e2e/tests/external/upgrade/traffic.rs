//! [`Traffic`]: a load balancer in front of the gateways, users who hold conversations through it, and a monitor.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use covey_simulator::workload::Message;
use covey_testbed::client::{Chat, Client};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::kit::*;

/// The API keys, each as the byte that its secret repeats and its `isolate` setting. Releases differ in the default.
pub(crate) const KEYS: [(u8, bool); 2] = [(b'a', true), (b'b', false)];
const USERS: usize = 8;
const TURNS: usize = 4;
const THINK_TIME: Duration = Duration::from_millis(200);
const ANSWER: &str = "This answer is long enough for a stream of several events.";

/// Token counts of follow-ups, which are all turns of a conversation but the first.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FollowUps {
    pub(crate) count: usize,
    prompt_tokens: u64,
    cached_tokens: u64,
}

impl FollowUps {
    pub(crate) fn hit_percent(self) -> f64 {
        100.0 * self.cached_tokens as f64 / self.prompt_tokens as f64
    }
}

/// The responses that users have received.
#[derive(Debug, Default)]
pub(crate) struct Responses {
    /// The follow-ups of the users, who never pause for long.
    pub(crate) active: FollowUps,
    /// The follow-ups of [`Conversation::paused`].
    pub(crate) paused: FollowUps,
    /// The engines that have responded.
    pub(crate) engines: BTreeSet<String>,
}

/// What the users and the monitor have seen.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    pub(crate) requests: usize,
    pub(crate) failures: Vec<String>,
    pub(crate) responses: Responses,
    pub(crate) readings: usize,
    pub(crate) verdicts: BTreeSet<String>,
    pub(crate) incidents: BTreeSet<String>,
    /// Kinds of mesh events that show frames that could not be read.
    pub(crate) unread_frames: BTreeSet<String>,
}

/// A conversation up to the user's latest message.
pub(crate) struct Conversation {
    /// An index into [`KEYS`].
    key: usize,
    messages: Vec<Message>,
    is_paused: bool,
}

impl Conversation {
    fn new(topic: &str, number: usize) -> Self {
        // Only whole blocks are cached, so hit rates are comparable only if the prompts are equally long.
        let content = format!("{number:06} {topic:_<24} ").repeat(150);
        Self {
            key: number % KEYS.len(),
            messages: vec![message("user", &content)],
            is_paused: false,
        }
    }

    /// Creates a conversation that the test continues only after a change, so that no traffic can restore its coverage.
    pub(crate) fn paused(topic: &str, number: usize) -> Self {
        Self {
            is_paused: true,
            ..Self::new(topic, number)
        }
    }
}

fn message(role: &'static str, content: &str) -> Message {
    let content = content.to_owned();
    Message { role, content }
}

/// Returns the secret of a key, as [`secret_of`] writes it.
pub(crate) fn key_secret(key: usize) -> String {
    char::from(KEYS[key].0).to_string().repeat(48)
}

/// Sends each request to the next gateway that is in service, without retries.
pub(crate) struct Traffic {
    gateways: Vec<Api>,
    is_in_service: Vec<AtomicBool>,
    turn: AtomicUsize,
    client: Client,
    pub(crate) seen: Mutex<Seen>,
}

impl Traffic {
    pub(crate) fn new(gateways: Vec<Api>) -> Arc<Self> {
        Arc::new(Self {
            is_in_service: gateways.iter().map(|_| AtomicBool::new(true)).collect(),
            gateways,
            turn: AtomicUsize::new(0),
            client: Client::new().unwrap(),
            seen: Mutex::default(),
        })
    }

    /// Starts the users and the monitor. They run until the result is dropped.
    pub(crate) fn start(self: &Arc<Self>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for user in 0..USERS {
            tasks.spawn(Arc::clone(self).user(user));
        }
        tasks.spawn(Arc::clone(self).monitor());
        tasks
    }

    pub(crate) fn set_in_service(&self, nth: usize, is_in_service: bool) {
        self.is_in_service[nth].store(is_in_service, Ordering::SeqCst);
    }

    /// Sends a conversation's next turn, and records the result.
    pub(crate) async fn send(&self, conversation: &mut Conversation) {
        let url = self.next_gateway().await.url("");
        let key = key_secret(conversation.key);
        let client = self.client.clone().with_key(Some(&key));
        let chat = Chat {
            model: "demo",
            messages: &conversation.messages,
            expected_response: ANSWER,
        };
        let reply = client.chat(&url, chat).await;

        let mut seen = self.seen.lock();
        seen.requests += 1;
        let reply = match reply {
            Ok(reply) => reply,
            Err(failure) => return seen.failures.push(format!("{url}: {failure}")),
        };

        let responses = &mut seen.responses;
        responses.engines.insert(reply.engine);
        if conversation.messages.len() > 1 {
            let follow_ups = if conversation.is_paused {
                &mut responses.paused
            } else {
                &mut responses.active
            };
            follow_ups.count += 1;
            follow_ups.prompt_tokens += reply.prompt_tokens;
            follow_ups.cached_tokens += reply.cached_tokens;
        }

        let next_turn = [message("assistant", ANSWER), message("user", "Go on.")];
        conversation.messages.extend(next_turn);
    }

    /// Returns the next gateway in service. Requests wait here while a lone gateway is being replaced.
    async fn next_gateway(&self) -> &Api {
        loop {
            let nth = self.turn.fetch_add(1, Ordering::Relaxed) % self.gateways.len();
            if self.is_in_service[nth].load(Ordering::SeqCst) {
                return &self.gateways[nth];
            }
            pace(Duration::from_millis(10)).await;
        }
    }

    async fn user(self: Arc<Self>, user: usize) {
        for number in 0..usize::MAX {
            let mut conversation = Conversation::new(&format!("user {user}"), number);
            for _ in 0..TURNS {
                self.send(&mut conversation).await;
                pace(THINK_TIME).await;
            }
        }
    }

    async fn monitor(self: Arc<Self>) {
        for gateway in self.gateways.iter().cycle() {
            pace(Duration::from_millis(50)).await;
            let url = gateway.admin_url("/mesh");
            let Ok(page) = self.client.get_text(&url, TIMEOUT).await else {
                continue;
            };
            let page: Value = serde_json::from_str(&page).unwrap();

            let mut seen = self.seen.lock();
            seen.readings += 1;
            seen.verdicts
                .insert(page["verdict"].as_str().unwrap().to_owned());
            for incident in page["incidents"].as_array().unwrap() {
                seen.incidents
                    .insert(incident["kind"].as_str().unwrap().to_owned());
            }

            let events = page["mesh_events"].as_object().unwrap().keys();
            let is_unread = |kind: &&String| kind.contains("malformed") || *kind == "newer_version";
            seen.unread_frames.extend(events.filter(is_unread).cloned());
        }
    }
}
