//! [`Clients`]: sends one workload of a scenario to real gateways, and records what happens to each request.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use covey_simulator::kernel::Random;
use covey_simulator::workload::generate::{BLOCK_TOKENS, RAMP};
use covey_simulator::workload::{
    Arrivals, ClientPlan, ClientRequest, Distribution, NewSession, RequestRole, SessionStream,
    Traffic,
};
use covey_testbed::client::{ResponseParser, open};
use covey_testbed::load::BalancingPolicy;
use covey_testbed::method::Method;
use covey_worker::http::IMAGE_TOKENS;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use reqwest::RequestBuilder;
use reqwest::header::CONTENT_TYPE;
use tokio::time::{Instant, sleep};

use super::conversation::Conversation;

/// The pause after a failed request, which keeps a closed loop from spinning.
const BACKOFF: Duration = Duration::from_millis(500);

/// The clients of one workload.
pub(super) struct Clients {
    pub(super) traffic: Traffic,
    /// The workload's position in the scenario.
    number: usize,
    seed: u64,
    method: Method,
    urls: Vec<String>,
    http: reqwest::Client,
    next_conversation: AtomicU64,
    samples: Mutex<Vec<Sample>>,
    pub(super) errors: Mutex<Vec<String>>,
}

/// A request that was sent.
struct Sample {
    role: RequestRole,
    sent: Instant,
    /// The times of the first and the last token, once a correct response is complete.
    output: Option<Range<Instant>>,
}

impl Clients {
    /// Creates the clients of workload `number`, which send to the gateways at `urls`.
    ///
    /// # Errors
    /// If the workload uses a feature that only the simulator has.
    pub(super) fn new(
        traffic: Traffic,
        number: usize,
        seed: u64,
        method: Method,
        urls: Vec<String>,
    ) -> Result<Self> {
        check_supported(&traffic)?;

        Ok(Self {
            traffic,
            number,
            seed,
            method,
            urls,
            http: covey_testbed::launch::http().tcp_nodelay(true).build()?,
            next_conversation: AtomicU64::new((number as u64) << 24),
            samples: Mutex::default(),
            errors: Mutex::default(),
        })
    }

    /// Sends requests. An open loop starts sessions until `end`, and a closed loop runs until the future is dropped.
    pub(super) async fn run(&self, end: Instant) {
        if let Arrivals::Clients { clients, total } = self.traffic.arrivals {
            return self.run_closed_loop(clients, total).await;
        }

        let duration_us = (end - Instant::now()).as_micros() as u64;
        let sessions = self
            .sessions(self.traffic.arrivals)
            .advance(duration_us, 1.0);
        stream::iter(sessions)
            .for_each_concurrent(None, async |session| {
                sleep(Duration::from_micros(session.after_us)).await;
                self.run_session(&session).await;
            })
            .await;
    }

    async fn run_closed_loop(&self, clients: usize, total: Option<usize>) {
        // An open loop is an endless supply of sessions. Its arrival times are ignored.
        let mut supply = self.sessions(Arrivals::Rate { per_s: 1.0 });
        let sessions = std::iter::repeat_with(|| supply.advance(1_000_000, 1.0))
            .flatten()
            .take(total.unwrap_or(usize::MAX));

        stream::iter(sessions.enumerate())
            .for_each_concurrent(clients, async |(index, session)| {
                if index < clients {
                    sleep(RAMP * index as u32).await;
                }
                self.pause_before(&session.turns[0]).await;
                self.run_session(&session).await;
            })
            .await;
    }

    fn sessions(&self, arrivals: Arrivals) -> SessionStream {
        let traffic = Traffic {
            arrivals,
            ..self.traffic.clone()
        };
        SessionStream::new(traffic, self.number, self.seed, BLOCK_TOKENS)
    }

    async fn pause_before(&self, turn: &ClientRequest) {
        let pause_us = turn.pause_us.unwrap_or(0).min(self.traffic.pause_us_max);
        sleep(Duration::from_micros(pause_us)).await;
    }

    async fn run_session(&self, session: &NewSession) {
        let rollouts = std::iter::once(&session.turns).chain(&session.other_rollouts);
        join_all(rollouts.map(|turns| self.run_conversation(turns))).await;
    }

    /// Sends turns in order. Each turn first waits for its pause, and then for its side calls and sub-agents.
    async fn run_conversation(&self, turns: &[ClientRequest]) {
        let number = self.next_conversation.fetch_add(1, Ordering::Relaxed);
        let images = self
            .traffic
            .task
            .images
            .as_ref()
            .filter(|_| turns[0].chat.is_some());
        let mut conversation =
            Conversation::new(number, images.map(|images| images.bytes as usize));
        let mut random = Random::new(self.seed, &format!("gateways of {number}"));
        let mut gateway = random.index(self.urls.len());

        for (index, turn) in turns.iter().enumerate() {
            if index > 0 {
                self.pause_before(turn).await;
            }
            join_all(
                turn.children
                    .iter()
                    .map(|child| Box::pin(self.run_conversation(child))),
            )
            .await;

            if self.method.balance() == BalancingPolicy::Random {
                gateway = random.index(self.urls.len());
            }
            let rendered = conversation.next_turn(turn);
            let mut request = self
                .http
                .post(format!("{}/v1/chat/completions", self.urls[gateway]))
                .header(CONTENT_TYPE, "application/json")
                .body(rendered.body);

            // Without a session ID, a side call bypasses vllm-router's queue, which is the best case for that router.
            if let Some(header) = self.method.session_header()
                && turn.role != RequestRole::SideCall
            {
                request = request.header(header, format!("conversation-{number}"));
            }

            if let Err(error) = self.send(request, &rendered.script, turn.role).await {
                self.errors.lock().push(format!("{error:#}"));
                sleep(BACKOFF).await;
            }
        }
    }

    /// Sends and records a request. Fails unless the response matches `script`.
    async fn send(&self, request: RequestBuilder, script: &str, role: RequestRole) -> Result<()> {
        let sent = Instant::now();
        let index = {
            let mut samples = self.samples.lock();
            samples.push(Sample {
                role,
                sent,
                output: None,
            });
            samples.len() - 1
        };

        let mut response = open(request).await?;
        let mut parser = ResponseParser::read(&mut response, sent.into_std()).await?;
        let ttft = parser.verify(script)?;

        self.samples.lock()[index].output = Some(sent + ttft..Instant::now());
        Ok(())
    }

    /// Counts the requests that completed within `window`, excluding side calls.
    pub(super) fn completed_turns(&self, window: &Range<Instant>) -> usize {
        self.samples
            .lock()
            .iter()
            .filter(|sample| sample.role != RequestRole::SideCall)
            .filter_map(|sample| sample.output.as_ref())
            .filter(|output| window.contains(&output.end))
            .count()
    }

    /// Returns the p90 TTFT of the requests sent within `window`, in seconds. An unfinished request counts as having
    /// waited until the window's end, so that starving requests cannot improve the result.
    pub(super) fn ttft_p90_s(&self, window: &Range<Instant>) -> Option<f64> {
        let mut ttfts = Vec::new();
        for sample in self.samples.lock().iter() {
            if window.contains(&sample.sent) {
                let first_token = sample
                    .output
                    .as_ref()
                    .map_or(window.end, |output| output.start);
                ttfts.push(first_token - sample.sent);
            }
        }

        ttfts.sort_unstable();
        let index = (ttfts.len() * 9).div_ceil(10).checked_sub(1)?;
        Some(ttfts[index].as_secs_f64())
    }
}

/// Rejects a workload whose settings these clients would otherwise ignore.
fn check_supported(traffic: &Traffic) -> Result<()> {
    let plain_client = ClientPlan {
        key: traffic.client.key,
        has_session_ids: traffic.client.has_session_ids,
        bytes_per_token: traffic.client.bytes_per_token,
        ..ClientPlan::default()
    };
    ensure!(
        traffic.client == plain_client
            && traffic.trace().is_none()
            && traffic.load.is_empty()
            && !traffic.shares_clients,
        "workload `{}` must be generated, with constant load, 100% streaming and default clients; use `covey-sim run` for other workloads",
        traffic.name
    );

    if let Some(images) = &traffic.task.images {
        ensure!(
            images.probability >= 1.0
                && images.count == Distribution::constant(1)
                && images.tokens == Distribution::constant(IMAGE_TOKENS as u64),
            "workload `{}` must have one image of {IMAGE_TOKENS} tokens in every message; use `covey-sim run` for other images",
            traffic.name
        );
    }
    Ok(())
}
