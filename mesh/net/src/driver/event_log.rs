//! Turns the protocol's events into log lines, and suppresses repeats within ten seconds.
//!
//! An *op* is one replicated update, and a *repair* is an anti-entropy session that copies missing state from a peer
//! (the *donor*). Events that occur for every op are only counted in the metrics.

use std::net::SocketAddr;
use std::time::Duration;

use covey_crdt::id::{GatewayName, ReplicaId};
use covey_mesh::input::MonoTime;
use covey_mesh::mesh_event::{DropReason, MeshEvent, RepairCost, RepairReason};
use tracing::{debug, error, info, warn};

use crate::discovery::refusals::RefusalCause;
use crate::statistics::log_limiter::{LogDecision, LogLimiter, LogLimiterConfig};

const LOG_RATE: LogLimiterConfig = LogLimiterConfig {
    window: Duration::from_secs(10),
    lines_max: 1,
    keys_max: 256,
};

/// Logs mesh events and suppresses repeated lines.
#[derive(Debug)]
pub(crate) struct EventLog {
    limiter: LogLimiter<String>,
}

impl EventLog {
    /// Logs an event. `now` is a closure because most events are not logged and need no clock read.
    pub(crate) fn write(&mut self, event: &MeshEvent, now: impl FnOnce() -> MonoTime) {
        if let Some((level, line)) = line(event)
            && self.is_new(&line, now())
        {
            match level {
                Level::Error => error!("{line}"),
                Level::Warn => warn!("{line}"),
                Level::Info => info!("{line}"),
                Level::Debug => debug!("{line}"),
            }
        }
    }

    /// Logs that the gateway starts to serve without a peer, and why. Its replica is then in sync only with itself.
    pub(crate) fn write_alone(refusals: &[(SocketAddr, RefusalCause)]) {
        if refusals.is_empty() {
            info!("no other gateway has been found; serving alone until one connects");
        }
        for (address, cause) in refusals {
            let reason = cause.reason();
            warn!(
                "serving alone: this gateway and the one at {address} refuse each other, because {reason}"
            );
        }
    }

    /// Records a line, and returns `false` if it was already logged recently.
    fn is_new(&mut self, line: &str, now: MonoTime) -> bool {
        let now = Duration::from_micros(now.us);
        let mut decision = self.limiter.check(line.to_owned(), now);
        if decision == LogDecision::TooManyKeys {
            // Start over, because repeating an old line is better than hiding a new error.
            self.limiter = LogLimiter::new(LOG_RATE);
            decision = self.limiter.check(line.to_owned(), now);
        }
        decision == LogDecision::Write
    }
}

impl Default for EventLog {
    fn default() -> Self {
        Self {
            limiter: LogLimiter::new(LOG_RATE),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    Error,
    Warn,
    Info,
    Debug,
}

impl Level {
    fn line(self, text: impl Into<String>) -> (Self, String) {
        (self, text.into())
    }
}

/// Returns the level and text for an event, or `None` if it is not logged. Warnings leave out measured values, so that
/// repeats have identical text and can be suppressed.
fn line(event: &MeshEvent) -> Option<(Level, String)> {
    use Level::{Debug, Error, Info, Warn};
    Some(match event {
        MeshEvent::Applied { .. }
        | MeshEvent::Duplicate { .. }
        | MeshEvent::Pulled { .. }
        | MeshEvent::ContentRequested
        | MeshEvent::FeedApplied { .. }
        | MeshEvent::FeedOpDropped
        | MeshEvent::Sent { .. } => return None,
        MeshEvent::Dropped { reason } => dropped(*reason)?,

        MeshEvent::OtherCluster { name, peer_cluster, .. } => Warn.line(format!("refused gateway {name}{}", other_cluster(peer_cluster))),
        MeshEvent::RefusedBy { peer, peer_cluster } => Warn.line(format!("refused by replica {peer}{}", other_cluster(peer_cluster))),
        MeshEvent::SameName { name, .. } => Warn.line(format!("another live gateway is also called {name} (--mesh-name)")),
        MeshEvent::OtherBlockSize { name, peer_block_bytes, .. } => Warn.line(other_block_size(name, *peer_block_bytes)),
        MeshEvent::Malformed { peer, .. } => {
            Warn.line(format!("replica {peer} sent an invalid frame"))
        }
        MeshEvent::NewerVersion { peer, peer_version } => Warn.line(format!("replica {peer} uses the newer wire version {peer_version}")),
        MeshEvent::HeldOpsDropped { .. } => Warn.line("the buffer for held ops is full; dropped ops will be pulled again"),

        MeshEvent::RepairStarted { donor, reason } => (
            repair_level(*reason),
            format!("repair from replica {donor}: {}", reason.name()),
        ),
        MeshEvent::RepairDone { donor, cost } => repair_done(*donor, cost),
        MeshEvent::RepairDeferred { donor, .. } => Debug.line(format!("replica {donor} is busy and deferred a repair")),
        MeshEvent::RepairAborted { donor, reason } => Info.line(format!("repair from replica {donor} aborted: {}", reason.name())),
        MeshEvent::DigestMismatch { peer } => Error.line(format!(
                "replica {peer} applied the same ops but has a different digest: please report this"
            )),

        MeshEvent::TargetsDropped { .. } => Warn.line("ops were lost with the gateways that wrote them"),
        MeshEvent::VectorCut { .. } => Info.line("the oldest replica IDs were removed from the version vector"),
        MeshEvent::Joined { is_partial: true } => Warn.line("lost the peers while copying their coverage; serving with a part of it"),
        MeshEvent::Joined { is_partial: false } => Info.line("joined the mesh"),
        MeshEvent::Clean => Info.line("the replica is in sync"),
        MeshEvent::Dirty => Debug.line("the replica is catching up with the state that it merged"),
        MeshEvent::TimeAdopted { step_ms } => Info.line(format!(
                "adopted the other gateways' mesh time, a step of {:+.1} s",
                *step_ms as f64 / 1e3
            )),
        MeshEvent::CoverageLost => Warn.line("the step to that mesh time has cost coverage; drains, added workers and stored responses are kept"),

        MeshEvent::BootIdFlaps { worker } => Warn.line(format!(
                "worker {worker} appears to restart constantly, so its restarts are ignored: do two engines share its URL?"
            )),
        MeshEvent::UnlistedRemoved { worker } => Info.line(format!("removed worker {worker}: no gateway lists it any more")),
        MeshEvent::Generation { worker } => Info.line(format!("started a new generation of KV events for worker {worker}")),
        MeshEvent::FeedConflict { worker, peer } => Error.line(format!(
                "replica {peer} has a different state for the same event of worker {worker}: please report this"
            )),
        MeshEvent::TakenOver { worker } => Info.line(format!("published KV events for worker {worker} that the assigned publisher missed")),
        MeshEvent::FeedFetched { worker, .. } => Debug.line(format!("fetched all stored coverage of worker {worker}")),
    })
}

fn dropped(reason: DropReason) -> Option<(Level, String)> {
    match reason {
        DropReason::UnknownWorker | DropReason::Incarnation => None,
        DropReason::Limit => {
            Some(Level::Warn.line("an op was not published, because a replica limit was reached"))
        }
    }
}

fn other_cluster(peer_cluster: &str) -> String {
    format!(": it belongs to cluster {peer_cluster:?} (setting mesh.cluster)")
}

fn other_block_size(name: &GatewayName, peer_block_bytes: u32) -> String {
    format!(
        "text prompts are hashed differently by gateway {name}, whose blocks have {peer_block_bytes} bytes (setting block_bytes)"
    )
}

/// Periodic repairs are routine and rarely find anything, so they are logged at debug level.
fn repair_level(reason: RepairReason) -> Level {
    if reason == RepairReason::Periodic {
        Level::Debug
    } else {
        Level::Info
    }
}

/// Describes a finished repair, at debug level if it found nothing new.
fn repair_done(donor: ReplicaId, cost: &RepairCost) -> (Level, String) {
    let level = if cost.segments_new == 0 {
        Level::Debug
    } else {
        Level::Info
    };

    let new_segments = cost.segments_new;
    let total_segments = cost.segments;
    let replies = cost.replies;
    let bytes = cost.request_bytes + cost.reply_bytes + cost.content_bytes;
    (
        level,
        format!(
            "repair from replica {donor} is complete: {new_segments} of {total_segments} segments new, {bytes} bytes, {replies} replies"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_line_is_logged_once() {
        let (mut log, at) = (EventLog::default(), MonoTime::from_ms);
        assert!(
            log.is_new("one", at(0))
                && !log.is_new("one", at(9_999))
                && log.is_new("two", at(9_999))
        );
        assert!(log.is_new("one", at(10_000)));
        for i in 0..10_000 {
            assert!(log.is_new(&i.to_string(), at(10_000)));
        }
    }

    #[test]
    fn warnings_about_configuration_name_the_setting() {
        let (peer, name) = (ReplicaId(1), GatewayName::new("gw-b").expect("a name"));
        let text = |event| line(&event).expect("a line").1;
        assert!(
            text(MeshEvent::OtherBlockSize {
                peer,
                name: name.clone(),
                peer_block_bytes: 64
            })
            .contains("block_bytes")
        );
        assert!(
            text(MeshEvent::SameName {
                peer,
                name: name.clone()
            })
            .contains("--mesh-name")
        );
        assert!(
            text(MeshEvent::OtherCluster {
                peer,
                name,
                peer_cluster: "x".to_owned()
            })
            .contains("mesh.cluster")
        );
        assert!(
            text(MeshEvent::RefusedBy {
                peer,
                peer_cluster: "x".to_owned()
            })
            .contains("mesh.cluster")
        );
        assert!(line(&MeshEvent::Applied { delay_ms: 1 }).is_none());
    }
}
