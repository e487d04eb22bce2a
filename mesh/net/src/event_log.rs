//! Log lines for the observations of the mesh node. A line is not repeated within ten seconds.
//!
//! Observations that occur with every op have no line. The host counts all of them.

use std::time::Duration;

use covey_crdt::id::{GatewayName, ReplicaId};
use covey_mesh::input::MonoTime;
use covey_mesh::mesh_event::{ClockState, DropReason, MeshEvent, RepairCost, RepairReason};
use tracing::{debug, error, info, warn};

use crate::log_limiter::{LogDecision, LogLimiter, LogLimiterConfig};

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
    /// Logs an event. The clock is read only if the event has a line.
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

/// Returns the log line of an observation, or `None` if it is only counted. Lines contain no measured values, so that
/// repetitions are recognized.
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
        MeshEvent::Dropped { why } => dropped(*why)?,
        MeshEvent::OtherCluster { name, theirs, .. } => Warn.line(format!("refused gateway {name}{}", of_cluster(theirs))),
        MeshEvent::RefusedBy { peer, theirs } => Warn.line(format!("refused by replica {peer}{}", of_cluster(theirs))),
        MeshEvent::SameName { name, .. } => Warn.line(format!("another live gateway is also called {name} (--mesh-name)")),
        MeshEvent::OtherBlockSize { name, theirs, .. } => Warn.line(other_block_size(name, *theirs)),
        MeshEvent::Malformed { peer, .. } => {
            Warn.line(format!("replica {peer} sent an invalid frame"))
        }
        MeshEvent::NewerVersion { peer, got } => Warn.line(format!("replica {peer} uses the newer wire version {got}")),
        MeshEvent::HeldOpsDropped { .. } => Warn.line("the buffer of held ops is full: dropped ops are pulled again"),
        MeshEvent::RepairStarted { donor, why } => (
            repair_level(*why),
            format!("repair from replica {donor}: {}", why.name()),
        ),
        MeshEvent::RepairDone { donor, cost } => repair_done(*donor, cost),
        MeshEvent::RepairDeferred { donor, .. } => Debug.line(format!("replica {donor} is busy and deferred a repair")),
        MeshEvent::RepairAborted { donor, why } => Info.line(format!("repair from replica {donor} aborted: {}", why.name())),
        MeshEvent::DigestMismatch { peer } => Error.line(format!(
                "replica {peer} has applied the same ops and has another digest: please report this"
            )),
        MeshEvent::TargetsDropped { .. } => Warn.line("ops were lost with the gateways that wrote them"),
        MeshEvent::VectorCut { .. } => Info.line("the oldest replica IDs were removed from the vector"),
        MeshEvent::Joined => Info.line("the gateway has merged the state of the mesh, or is alone"),
        MeshEvent::Clean => Info.line("the replica is clean"),
        MeshEvent::Dirty => Debug.line("the replica is dirty until all ops of merged state have arrived"),
        MeshEvent::Clock { state, .. } => clock(*state),
        MeshEvent::BootIdFlaps { worker } => Warn.line(format!(
                "worker {worker} restarts too often and this is ignored: do two engines share its URL?"
            )),
        MeshEvent::RemovedAgain { worker } => Info.line(format!("removed worker {worker} again: no gateway lists it")),
        MeshEvent::Generation { worker } => Info.line(format!("the events of worker {worker} start a new generation")),
        MeshEvent::FeedConflict { worker, peer } => Error.line(format!(
                "replica {peer} has another state for the same event of worker {worker}: please report this"
            )),
        MeshEvent::TakenOver { worker } => Info.line(format!("published events of worker {worker} that the publisher did not")),
        MeshEvent::FeedFetched { worker, .. } => Debug.line(format!("fetched all stored coverage of worker {worker}")),
    })
}

fn dropped(why: DropReason) -> Option<(Level, String)> {
    match why {
        DropReason::UnknownWorker | DropReason::Incarnation => None,
        DropReason::Clock => Some(Level::Warn.line("nothing is published: the clock is ahead")),
        DropReason::Limit => Some(Level::Warn.line("an op was not published: a limit is reached")),
    }
}

fn of_cluster(theirs: &str) -> String {
    format!(": it belongs to cluster {theirs:?} (setting mesh.cluster)")
}

fn other_block_size(name: &GatewayName, theirs: u32) -> String {
    format!(
        "coverage of text does not match gateway {name}, whose blocks have {theirs} bytes (setting block_bytes)"
    )
}

/// Periodic sessions rarely find a difference.
fn repair_level(why: RepairReason) -> Level {
    if why == RepairReason::Periodic {
        Level::Debug
    } else {
        Level::Info
    }
}

fn repair_done(donor: ReplicaId, cost: &RepairCost) -> (Level, String) {
    let level = if cost.segments_new == 0 {
        Level::Debug
    } else {
        Level::Info
    };
    let (new, all, replies) = (cost.segments_new, cost.segments, cost.replies);
    let bytes = cost.request_bytes + cost.reply_bytes + cost.content_bytes;
    (
        level,
        format!(
            "repair from replica {donor} is complete: {new} of {all} segments new, {bytes} bytes, {replies} replies"
        ),
    )
}

fn clock(state: ClockState) -> (Level, String) {
    match state {
        ClockState::Good => (Level::Info, "the clock agrees with the mesh".to_owned()),
        ClockState::Ahead => (
            Level::Warn,
            "the clock is ahead of the mesh: this gateway publishes nothing".to_owned(),
        ),
        ClockState::Behind => (Level::Warn, "the clock is behind the mesh".to_owned()),
    }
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
                theirs: 64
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
                theirs: "x".to_owned()
            })
            .contains("mesh.cluster")
        );
        assert!(
            text(MeshEvent::RefusedBy {
                peer,
                theirs: "x".to_owned()
            })
            .contains("mesh.cluster")
        );
        assert!(line(&MeshEvent::Applied { delay_ms: 1 }).is_none());
    }
}
