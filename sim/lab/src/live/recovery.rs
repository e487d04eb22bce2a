//! Injects a fault in the middle of a run, and measures the time until the fleet has recovered.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_mesh::feed::Role;
use covey_mesh::status::Phase;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::fault::Fault;
use super::fleet::{Feed, Fleet, PAGE_MAX};
use super::load::Sample;
use super::until;

/// The gateway and the engine that faults affect.
const GATEWAY: usize = 1;
const ENGINE: usize = 0;
/// Duration of a network cut. Connections time out after 8 seconds.
const CUT: Duration = Duration::from_secs(10);
/// Time after which a stalled mesh thread has continued.
const STALL: Duration = Duration::from_secs(7);
/// Seconds by which the clock of a restarted engine is behind.
const CLOCK_BACK_S: u32 = 3_600;
/// Largest number of prompt tokens that conversations have in common.
const SHARED_TOKENS: u64 = 256;

/// A fault and its effects.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Recovery {
    pub(super) fault: Fault,
    #[serde(skip)]
    began: Instant,
    /// Time at which the recovery was seen. It is later than `began` plus `recovered_ms`, because the injection takes
    /// time.
    #[serde(skip)]
    ended: Instant,
    /// Time until the fleet worked as before. It begins when a killed gateway is started again, or when a network cut
    /// ends.
    pub(super) recovered_ms: f64,
    /// Requests with a response in the meantime: by the affected gateway and by the others.
    pub(super) answered: [usize; 2],
}

/// Injects the fault and waits until the fleet has recovered.
///
/// # Errors
/// If it does not recover.
pub(super) async fn inject(fault: Fault, fleet: &mut Fleet) -> Result<Recovery, String> {
    let began = Instant::now();
    let recovered = match fault {
        Fault::Kill => kill(fleet).await,
        Fault::Cut => cut(fleet).await,
        Fault::Panic => break_mesh(fleet, "panic")
            .await
            .map(|(recovered, _)| recovered),
        Fault::Stall => stall(fleet).await,
        Fault::KillSubscriber => kill_subscribers(fleet, &[Role::Publisher]).await,
        Fault::KillSubscribers => kill_subscribers(fleet, &[Role::Publisher, Role::Standby]).await,
        Fault::RestartEngine => restart_engine(fleet).await,
    };
    let recovered_ms = recovered?.as_secs_f64() * 1_000.0;
    Ok(Recovery {
        fault,
        began,
        ended: Instant::now(),
        recovered_ms,
        answered: [0; 2],
    })
}

impl Recovery {
    /// Counts the requests during the fault. Returns the problems that they show.
    pub(super) fn judge(&mut self, samples: &[Sample], engine: &str) -> Vec<String> {
        let (mut problems, title) = (Vec::new(), self.fault.title());
        if self.recovered_ms > self.fault.limit_ms() {
            let limit = self.fault.limit_ms();
            problems.push(format!(
                "{title}: recovered after {:.0} ms, limit {limit:.0} ms",
                self.recovered_ms
            ));
        }
        let cut = if self.fault == Fault::Cut {
            CUT
        } else {
            Duration::ZERO
        };
        let end = self.began + cut + Duration::from_secs_f64(self.recovered_ms / 1_000.0);
        for sample in samples
            .iter()
            .filter(|sample| (self.began..end).contains(&sample.sent))
        {
            self.answered[usize::from(sample.gateway != GATEWAY)] += 1;
        }
        if self.fault == Fault::RestartEngine {
            // `/feeds` reads the index that requests use, so no request after `ended` can find the old incarnation.
            let outdated = samples.iter().filter(|sample| {
                sample.sent > self.ended && self.is_outdated(sample, samples, engine)
            });
            for Sample {
                session,
                turn,
                sent,
                reply,
                ..
            } in outdated
            {
                let (predicted, after) = (
                    reply.predicted_tokens.unwrap_or_default(),
                    *sent - self.ended,
                );
                problems.push(format!(
                    "{title}: {predicted} tokens of turn {turn} of conversation {session} were predicted from the old cache, \
                     {after:.0?} after the new start was known"
                ));
            }
        }
        problems
    }

    /// Returns whether the gateway predicted that the restarted engine has the conversation, but the engine did not
    /// have it. This is no error if the engine got the conversation after the restart: it can have evicted it just
    /// before the request.
    fn is_outdated(&self, sample: &Sample, samples: &[Sample], engine: &str) -> bool {
        let is_there = |sample: &Sample| sample.reply.worker.as_deref() == Some(engine);
        let mut earlier = samples
            .iter()
            .filter(|other| other.session == sample.session && other.turn < sample.turn);
        let predicted = sample.reply.predicted_tokens.unwrap_or_default();
        is_there(sample)
            && sample.reply.cached_tokens <= SHARED_TOKENS
            && predicted > 2 * SHARED_TOKENS
            && !earlier.any(|other| other.sent + other.reply.ttft > self.began && is_there(other))
    }
}

async fn kill(fleet: &mut Fleet) -> Result<Duration, String> {
    fleet.kill(GATEWAY);
    let started = Instant::now();
    fleet.restart(GATEWAY).await?;
    Ok(started.elapsed())
}

async fn cut(fleet: &Fleet) -> Result<Duration, String> {
    let switch = fleet
        .switch
        .as_ref()
        .ok_or("the network of this run cannot be cut")?;
    switch.cut(GATEWAY);
    sleep(CUT).await;
    let is_separated = fleet
        .mesh(GATEWAY)
        .await?
        .status
        .peers
        .iter()
        .all(|peer| !peer.linked);
    switch.heal();
    if !is_separated {
        return Err("the network cut did not separate the gateway from the others".to_owned());
    }
    until(
        "all gateways have the same state after the network cut",
        async || fleet.differing().await == 0,
    )
    .await
}

/// Breaks the mesh thread of a gateway. Returns the time until a new one works, and its replica ID.
async fn break_mesh(fleet: &Fleet, how: &str) -> Result<(Duration, String), String> {
    let before = fleet.mesh(GATEWAY).await?.status.replica_id;
    let mut replica_id = String::new();
    fleet
        .client
        .post(
            &format!("{}/test/mesh/{how}", fleet.admin(GATEWAY)),
            PAGE_MAX,
        )
        .await?;
    let recovered = until("a new mesh thread", async || {
        let Ok(page) = fleet.mesh(GATEWAY).await else {
            return false;
        };
        replica_id = page.status.replica_id;
        replica_id != before && page.status.phase == Phase::Clean
    });
    Ok((recovered.await?, replica_id))
}

async fn stall(fleet: &Fleet) -> Result<Duration, String> {
    let (recovered, replica_id) = break_mesh(fleet, "stall").await?;
    sleep(STALL.saturating_sub(recovered)).await;
    let status = fleet.mesh(GATEWAY).await?.status;
    if status.replica_id != replica_id || status.phase != Phase::Clean {
        return Err("the stalled mesh thread continued and disturbed the new one".to_owned());
    }
    Ok(recovered)
}

/// Kills the gateways with these roles for the engine's KV events, and waits until another one publishes new events.
async fn kill_subscribers(fleet: &mut Fleet, roles: &[Role]) -> Result<Duration, String> {
    let mut readers = Vec::new();
    until(
        "two gateways read the KV events of the engine",
        async || {
            let feeds = fleet.feeds(ENGINE).await.unwrap_or_default();
            let reader = |role: &Role| {
                feeds
                    .iter()
                    .find(|(_, feed)| feed.role == *role)
                    .map(|(gateway, _)| *gateway)
            };
            readers = [Role::Publisher, Role::Standby]
                .iter()
                .filter_map(reader)
                .collect();
            readers.len() == 2
        },
    )
    .await?;
    let killed = Instant::now();
    for reader in &readers[..roles.len()] {
        fleet.kill(*reader);
    }
    let position = position(fleet).await?;
    until("new KV events on all gateways", async || {
        all(fleet, |feed| feed.position > Some(position)).await
    })
    .await?;
    Ok(killed.elapsed())
}

async fn restart_engine(fleet: &Fleet) -> Result<Duration, String> {
    // Otherwise the first events of the old process would count as the new start.
    until("all gateways have the engine's events", async || {
        all(fleet, |feed| feed.incarnation.is_some()).await
    })
    .await?;
    let before = fleet
        .feeds(ENGINE)
        .await?
        .into_iter()
        .filter_map(|(_, feed)| feed.incarnation)
        .max();
    fleet.targets.restart_steps.fetch_add(1, Ordering::SeqCst);
    let fault = json!({"kind": "restart", "clock_back_s": CLOCK_BACK_S});
    fleet
        .client
        .fault(&fleet.engines[ENGINE].url(), &fault)
        .await?;
    let known = until(
        "the engine's new start is known to all gateways",
        async || all(fleet, |feed| feed.incarnation > before).await,
    );
    let known = known.await;
    fleet.targets.restart_steps.fetch_add(1, Ordering::SeqCst);
    known
}

/// Returns whether a condition holds for the engine's KV events on all running gateways.
async fn all(fleet: &Fleet, condition: impl Fn(&Feed) -> bool) -> bool {
    fleet
        .feeds(ENGINE)
        .await
        .is_ok_and(|feeds| feeds.iter().all(|(_, feed)| condition(feed)))
}

/// Returns the number of event batches that the engine has created.
async fn position(fleet: &Fleet) -> Result<u64, String> {
    #[derive(Deserialize)]
    struct Truth {
        position: u64,
    }
    let page = fleet
        .client
        .page(
            &format!("{}/covey/truth", fleet.engines[ENGINE].url()),
            PAGE_MAX,
        )
        .await?;
    serde_json::from_str::<Truth>(&page)
        .map(|truth| truth.position)
        .map_err(|why| format!("/covey/truth: {why}"))
}
