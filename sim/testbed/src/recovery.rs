//! Injects a fault in the middle of a run, and measures the time until the fleet has recovered.
//!
//! Some faults affect a *feed*, the stream of KV cache events from one engine. One gateway, the *publisher*, subscribes
//! to the feed and forwards it to the mesh, and a *standby* is ready to take over. A feed's *position* counts its event
//! batches, and its *incarnation* increases when the engine restarts.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use covey_mesh::status::Phase;
use covey_mesh::subscriber::Role;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::fault::Fault;
use crate::fleet::{ADMIN_TIMEOUT, Feed, Fleet};
use crate::load::Sample;
use crate::until;

/// The index of the gateway that faults target.
const TARGET_GATEWAY: usize = 1;
/// The index of the engine that faults target.
const TARGET_ENGINE: usize = 0;
/// How long a network partition lasts. This exceeds the mesh's 8-second connection timeout.
const PARTITION_DURATION: Duration = Duration::from_secs(10);
/// How long to wait to be sure that a stalled mesh thread has resumed.
const STALL_DURATION: Duration = Duration::from_secs(7);
/// How far a restarted engine's clock is set back, in seconds.
const CLOCK_BACK_S: u32 = 3_600;
/// An upper bound on the prefix length that different conversations share.
const SHARED_TOKENS: u64 = 256;

/// A fault and its effects.
#[derive(Clone, Debug, Serialize)]
pub struct Recovery {
    /// The injected fault.
    pub fault: Fault,
    #[serde(skip)]
    started_at: Instant,
    /// When the recovery was observed. This is later than `started_at` + `recovered_ms`, because injection takes time.
    #[serde(skip)]
    ended_at: Instant,
    /// The recovery time. For a killed gateway it is measured from the restart, and for a partition from when it heals.
    pub recovered_ms: f64,
    /// How many requests succeeded during the fault: first at the targeted gateway, then at all the others.
    #[serde(rename = "answered")]
    pub response_counts: [usize; 2],
}

/// Injects the fault and waits until the fleet has recovered.
///
/// # Errors
/// If the fleet does not recover.
pub async fn inject(fault: Fault, fleet: &mut Fleet) -> Result<Recovery> {
    let started_at = Instant::now();
    let recovery_time = match fault {
        Fault::Kill => kill(fleet).await,
        Fault::Cut => partition(fleet).await,
        Fault::Panic => inject_mesh_fault(fleet, "panic")
            .await
            .map(|(recovery_time, _)| recovery_time),
        Fault::Stall => stall(fleet).await,
        Fault::KillSubscriber => kill_subscribers(fleet, &[Role::Publisher]).await,
        Fault::KillSubscribers => kill_subscribers(fleet, &[Role::Publisher, Role::Standby]).await,
        Fault::RestartEngine => restart_engine(fleet).await,
    };

    let recovered_ms = recovery_time?.as_secs_f64() * 1_000.0;
    Ok(Recovery {
        fault,
        started_at,
        ended_at: Instant::now(),
        recovered_ms,
        response_counts: [0; 2],
    })
}

impl Recovery {
    /// Counts the requests that succeeded during the fault, and returns a message for each failed check. `samples` are
    /// the run's successful requests, and `engine` is the ID of the targeted engine.
    pub(crate) fn evaluate(&mut self, samples: &[Sample], engine: &str) -> Vec<String> {
        self.count_responses(samples);

        let mut problems = Vec::new();
        let title = self.fault.title();
        let limit = self.fault.limit_ms();
        if self.recovered_ms > limit {
            problems.push(format!(
                "{title}: recovered after {:.0} ms, limit {limit:.0} ms",
                self.recovered_ms
            ));
        }
        if self.fault != Fault::RestartEngine {
            return problems;
        }

        // Recovery was observed through `/feeds`, which reads the same index as routing does. No request sent after
        // `ended_at` should therefore be routed based on the cache from before the restart.
        for sample in samples {
            if sample.sent > self.ended_at && self.has_stale_prediction(sample, samples, engine) {
                let Sample { session, turn, .. } = sample;
                let predicted = sample.reply.predicted_tokens.unwrap_or_default();
                let delay = sample.sent - self.ended_at;
                problems.push(format!(
                    "{title}: conversation {session}, turn {turn}: {predicted} tokens were predicted from the \
                     old cache, {delay:.0?} after the restart was detected"
                ));
            }
        }
        problems
    }

    /// Counts the successful requests that were sent between the injection and the recovery.
    fn count_responses(&mut self, samples: &[Sample]) {
        let mut end = self.started_at + Duration::from_secs_f64(self.recovered_ms / 1_000.0);
        if self.fault == Fault::Cut {
            end += PARTITION_DURATION;
        }

        let [at_target, at_others] = &mut self.response_counts;
        for sample in samples {
            if !(self.started_at..end).contains(&sample.sent) {
                continue;
            }
            if sample.gateway == TARGET_GATEWAY {
                *at_target += 1;
            } else {
                *at_others += 1;
            }
        }
    }

    /// Returns whether the gateway predicted a cache hit based on what `engine` had cached before it restarted.
    fn has_stale_prediction(&self, sample: &Sample, samples: &[Sample], engine: &str) -> bool {
        let went_to_engine = |sample: &Sample| sample.reply.worker.as_deref() == Some(engine);
        let predicted_hit = sample.reply.predicted_tokens.unwrap_or_default() > 2 * SHARED_TOKENS;
        let was_hit = sample.reply.cached_tokens > SHARED_TOKENS;
        if !went_to_engine(sample) || !predicted_hit || was_hit {
            return false;
        }

        // If the engine served this conversation after the restart, the prediction was legitimate: the engine may have
        // evicted the conversation just before this request.
        let served_since_restart = samples
            .iter()
            .filter(|other| other.session == sample.session && other.turn < sample.turn)
            .any(|earlier| {
                earlier.sent + earlier.reply.ttft > self.started_at && went_to_engine(earlier)
            });
        !served_since_restart
    }
}

/// Kills and restarts a gateway. Returns how long the gateway takes to become ready again.
async fn kill(fleet: &mut Fleet) -> Result<Duration> {
    fleet.kill(TARGET_GATEWAY);

    let started = Instant::now();
    fleet.restart(TARGET_GATEWAY).await?;
    Ok(started.elapsed())
}

/// Partitions a gateway from its peers for a while. Returns how long the mesh takes to converge afterwards.
async fn partition(fleet: &Fleet) -> Result<Duration> {
    let switch = fleet
        .switch
        .as_ref()
        .context("this run does not support network partitions")?;
    switch.isolate(TARGET_GATEWAY);
    sleep(PARTITION_DURATION).await;

    let peers = fleet.mesh_status(TARGET_GATEWAY).await?.status.peers;
    switch.heal();
    if peers.iter().any(|peer| peer.linked) {
        bail!("the network partition did not isolate the gateway");
    }

    until(
        "all gateways are in sync after the network partition",
        async || fleet.count_out_of_sync().await == 0,
    )
    .await
}

/// Breaks a gateway's mesh thread through the test hook `hook`, either "panic" or "stall". The gateway then starts a
/// replacement thread with a new replica ID. Returns how long the replacement takes to get in sync, and its ID.
async fn inject_mesh_fault(fleet: &Fleet, hook: &str) -> Result<(Duration, String)> {
    let old_replica_id = fleet.mesh_status(TARGET_GATEWAY).await?.status.replica_id;
    let url = format!("{}/test/mesh/{hook}", fleet.admin_url(TARGET_GATEWAY));
    fleet.client.post(&url, ADMIN_TIMEOUT).await?;

    let mut replica_id = String::new();
    let recovery_time = until("a new mesh thread starts", async || {
        let Ok(page) = fleet.mesh_status(TARGET_GATEWAY).await else {
            return false;
        };
        replica_id = page.status.replica_id;
        replica_id != old_replica_id && page.status.phase == Phase::Clean
    })
    .await?;
    Ok((recovery_time, replica_id))
}

/// Stalls a gateway's mesh thread, and checks that the thread does not interfere with its replacement when it resumes.
async fn stall(fleet: &Fleet) -> Result<Duration> {
    let (recovery_time, replica_id) = inject_mesh_fault(fleet, "stall").await?;
    sleep(STALL_DURATION.saturating_sub(recovery_time)).await;

    let status = fleet.mesh_status(TARGET_GATEWAY).await?.status;
    if status.replica_id != replica_id || status.phase != Phase::Clean {
        bail!("the stalled mesh thread resumed and interfered with its replacement");
    }
    Ok(recovery_time)
}

/// Kills the gateways that have these roles for the engine's feed. Returns how long it takes until new events reach all
/// remaining gateways.
async fn kill_subscribers(fleet: &mut Fleet, roles: &[Role]) -> Result<Duration> {
    let mut feeds = Vec::new();
    until("the engine's KV events have two subscribers", async || {
        feeds = fleet.feeds(TARGET_ENGINE).await.unwrap_or_default();
        gateway_with_role(&feeds, Role::Publisher).is_some()
            && gateway_with_role(&feeds, Role::Standby).is_some()
    })
    .await?;

    let killed_at = Instant::now();
    for &role in roles {
        if let Some(gateway) = gateway_with_role(&feeds, role) {
            fleet.kill(gateway);
        }
    }

    let position_at_kill = engine_position(fleet).await?;
    until("all gateways receive new KV events", async || {
        holds_on_all_gateways(fleet, |feed| feed.position > Some(position_at_kill)).await
    })
    .await?;
    Ok(killed_at.elapsed())
}

fn gateway_with_role(feeds: &[(usize, Feed)], role: Role) -> Option<usize> {
    let (gateway, _) = feeds.iter().find(|(_, feed)| feed.role == role)?;
    Some(*gateway)
}

/// Restarts the engine with its clock set back. Returns how long it takes all gateways to detect the restart.
async fn restart_engine(fleet: &Fleet) -> Result<Duration> {
    // Wait for the current incarnation first, so that its initial events are not mistaken for the restart.
    until("all gateways have the engine's events", async || {
        holds_on_all_gateways(fleet, |feed| feed.incarnation.is_some()).await
    })
    .await?;
    let feeds = fleet.feeds(TARGET_ENGINE).await?;
    let old_incarnation = feeds.iter().filter_map(|(_, feed)| feed.incarnation).max();

    // Clients retry requests that fail between the two increments of `restart_sequence`.
    fleet
        .targets
        .restart_sequence
        .fetch_add(1, Ordering::SeqCst);
    let fault = json!({"kind": "restart", "clock_back_s": CLOCK_BACK_S});
    let url = fleet.engines[TARGET_ENGINE].url();
    fleet.client.inject_fault(&url, &fault).await?;

    let detection_time = until("all gateways detect the engine restart", async || {
        holds_on_all_gateways(fleet, |feed| feed.incarnation > old_incarnation).await
    })
    .await;
    fleet
        .targets
        .restart_sequence
        .fetch_add(1, Ordering::SeqCst);
    detection_time
}

/// Returns whether the engine's feed satisfies `condition` on every running gateway.
async fn holds_on_all_gateways(fleet: &Fleet, condition: impl Fn(&Feed) -> bool) -> bool {
    fleet
        .feeds(TARGET_ENGINE)
        .await
        .is_ok_and(|feeds| feeds.iter().all(|(_, feed)| condition(feed)))
}

/// Asks the simulated engine how many event batches it has produced.
async fn engine_position(fleet: &Fleet) -> Result<u64> {
    #[derive(Deserialize)]
    struct GroundTruth {
        position: u64,
    }

    let url = format!("{}/covey/truth", fleet.engines[TARGET_ENGINE].url());
    let page = fleet.client.get_text(&url, ADMIN_TIMEOUT).await?;
    let truth: GroundTruth = serde_json::from_str(&page).context("/covey/truth")?;
    Ok(truth.position)
}
