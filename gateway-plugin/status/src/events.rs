//! Builds the dashboard's event log by comparing consecutive snapshots. Unlike incidents, events are not debounced.
//!
//! A gateway takes a new *replica ID* whenever it starts over with an empty replica. A worker's *incarnation* counts
//! its restarts. A *feed* is a worker's stream of KV events, which one gateway normally publishes to the mesh. A
//! *repair* is an anti-entropy session, in which a gateway fetches missing state from a peer.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::WorkerId;
use covey_mesh::status::Phase;
use covey_mesh::subscriber::FeedHealth;

use self::Level::{Bad, Info, Warn};
use crate::reports::Reporter;
use crate::text::{list, plural, sync_state};
use crate::{
    EventView, FeedView, GatewayView, IncidentKind, ListedWorker, MeshSnapshot, RepairView,
    Serving, Severity, Verdict, WorkerView,
};

/// The kind of problem by which a gateway reports lost coverage. It is no incident, because it needs no action.
pub(crate) const COVERAGE_LOST: &str = "coverage_lost";
/// Maximum number of feed events per snapshot. One extra event counts the rest.
const FEED_EVENTS_MAX: usize = 8;
/// Maximum number of link events per snapshot. Splitting 64 gateways in half changes 2,048 links.
const LINK_EVENTS_MAX: usize = 32;

/// Returns the events that describe what changed between two snapshots. Incidents of the `hidden` kinds have not ended,
/// although `new` lacks them, because it lists their root cause instead.
pub(super) fn between(
    old: &MeshSnapshot,
    new: &MeshSnapshot,
    hidden: &[IncidentKind],
) -> Vec<EventView> {
    let mut diff = Diff {
        old,
        new,
        events: Vec::new(),
    };

    for gateway in &new.gateways {
        diff.compare_gateway(gateway);
    }
    diff.with_limit("link", LINK_EVENTS_MAX, Diff::compare_links);

    // With a new replica ID, the local gateway starts from empty lists. That does not mean that anything has left.
    if local_replica_id(old) == local_replica_id(new) {
        diff.find_unlisted_gateways();
        diff.compare_workers();
        diff.with_limit("feed", FEED_EVENTS_MAX, Diff::compare_feeds);
    }

    diff.compare_faults();
    diff.compare_incidents(hidden);
    diff.compare_verdicts();
    diff.events
}

/// Detects added, removed and restarted workers. Snapshots list only some workers, so comparing them is not enough.
#[derive(Debug, Default)]
pub(super) struct WorkerChanges {
    incarnations: BTreeMap<WorkerId, u64>,
}

impl WorkerChanges {
    /// Records the current workers. Returns one event for each kind of change since the previous call.
    pub(super) fn update(
        &mut self,
        workers: &BTreeMap<WorkerId, WorkerView>,
        t_ms: u64,
    ) -> Vec<EventView> {
        let current = workers.iter().map(|(id, worker)| (id, &worker.incarnation));
        // The list is empty while no gateway is running in a simulation, although no worker was removed.
        if workers.is_empty() || current.clone().eq(&self.incarnations) {
            return Vec::new();
        }
        let current = current
            .map(|(id, incarnation)| (id.clone(), *incarnation))
            .collect();
        let previous = std::mem::replace(&mut self.incarnations, current);

        let mut restarted = Vec::new();
        let mut added = Vec::new();
        for (id, &incarnation) in &self.incarnations {
            match previous.get(id) {
                // The incarnation is 0 until the first probe, so an increase from 0 is not a restart.
                Some(&old) if old > 0 && old < incarnation => restarted.push(id.to_string()),
                // The initial workers are not announced.
                None if !previous.is_empty() => added.push(id.to_string()),
                _ => {}
            }
        }
        let removed: Vec<String> = previous
            .keys()
            .filter(|id| !workers.contains_key(id))
            .map(ToString::to_string)
            .collect();

        let events = [
            workers_event(t_ms, Warn, &restarted, "restarted, with an empty cache"),
            workers_event(t_ms, Info, &added, "added"),
            workers_event(t_ms, Info, &removed, "removed"),
        ];
        events.into_iter().flatten().collect()
    }
}

/// Detects the gateways that have lost coverage in a step of their mesh time. Each repeats its report for a minute.
#[derive(Debug, Default)]
pub(super) struct CoverageLosses {
    /// The gateways whose current report has already been logged.
    logged: BTreeSet<String>,
}

impl CoverageLosses {
    /// Returns an event for each gateway that has begun to report a loss.
    pub(super) fn update(
        &mut self,
        gateways: &[GatewayView],
        reporters: &[Reporter<'_>],
        t_ms: u64,
    ) -> Vec<EventView> {
        self.logged
            .retain(|name| gateways.iter().any(|gateway| gateway.name == *name));

        let mut events = Vec::new();
        for &Reporter { name, stats, .. } in reporters {
            let mut kinds = stats.problems.iter().map(|problem| &problem.kind);
            if !kinds.any(|kind| kind == COVERAGE_LOST) {
                self.logged.remove(name);
            } else if self.logged.insert(name.to_owned()) {
                events.push(EventView {
                    t_ms,
                    gateway: Some(name.to_owned()),
                    kind: "repair".to_owned(),
                    level: Warn.to_string(),
                    text: format!(
                        "{name} lost coverage when it adopted the mesh time of gateways that had started with another clock"
                    ),
                });
            }
        }
        events
    }
}

/// Returns an event such as "workers a, b added", or `None` if `ids` is empty.
fn workers_event(t_ms: u64, level: Level, ids: &[String], change: &str) -> Option<EventView> {
    if ids.is_empty() {
        return None;
    }

    let noun = plural(ids.len(), "worker", "workers");
    Some(EventView {
        t_ms,
        gateway: None,
        kind: "worker".to_owned(),
        level: level.to_string(),
        text: format!("{noun} {} {change}", list(ids)),
    })
}

#[derive(Clone, Copy, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum Level {
    Info,
    Warn,
    Bad,
}

/// Two consecutive snapshots, and the events found between them so far.
struct Diff<'a> {
    old: &'a MeshSnapshot,
    new: &'a MeshSnapshot,
    events: Vec<EventView>,
}

impl<'a> Diff<'a> {
    fn add(&mut self, gateway: Option<&str>, kind: &str, level: Level, text: String) {
        self.events.push(EventView {
            t_ms: self.new.t_ms,
            gateway: gateway.map(str::to_owned),
            kind: kind.to_owned(),
            level: level.to_string(),
            text,
        });
    }

    /// Runs `compare`, keeps the first `count_max` events that it adds, and replaces the rest with a count.
    fn with_limit(&mut self, kind: &str, count_max: usize, compare: fn(&mut Self)) {
        let len_max = self.events.len() + count_max;
        compare(self);

        if self.events.len() > len_max {
            let text = format!("{} more {kind} changes", self.events.len() - len_max);
            self.events.truncate(len_max);
            self.add(None, kind, Warn, text);
        }
    }

    /// Adds events for changes in a gateway's membership, sync state and repair counters.
    fn compare_gateway(&mut self, new: &GatewayView) {
        let name = new.name.as_str();
        let Some(old) = self.old.gateways.iter().find(|old| old.name == name) else {
            self.add(Some(name), "replica_id", Info, format!("{name} joined"));
            return;
        };
        if old.replica_id != new.replica_id && !old.replica_id.is_empty() {
            let text = format!("{name} switched to a new replica ID, {:.8}", new.replica_id);
            self.add(Some(name), "replica_id", Warn, text);
            return;
        }

        if new.left && !old.left {
            let departure = if new.dropped_from_dns {
                "is no longer in DNS"
            } else {
                "shut down"
            };
            self.add(
                Some(name),
                "replica_id",
                Info,
                format!("{name} {departure}"),
            );
        }
        // A row has no report age if there is no report from the gateway.
        if old.age_ms.is_some() && new.age_ms.is_none() {
            self.add(Some(name), "replica_id", Warn, format!("{name} stopped"));
        }

        // Only the start and end of joining are logged, because every repair briefly changes the phase too.
        let was_joining = old.phase == Some(Phase::Joining);
        if let Some(phase) = new.phase
            && (phase == Phase::Joining) != was_joining
        {
            let text = format!("{name} is {}", sync_state(phase));
            self.add(Some(name), "phase", Info, text);
        }

        if let (Some(old), Some(new)) = (&old.repair, &new.repair) {
            self.compare_repairs(name, old, new);
        }
    }

    /// Adds an event for each noteworthy repair counter that increased on the gateway `name`.
    fn compare_repairs(&mut self, name: &str, old: &RepairView, new: &RepairView) {
        if new.mismatches > old.mismatches {
            let text = format!("{name} found a replica with the same ops but a different digest");
            self.add(Some(name), "mismatch", Bad, text);
        }

        // Every gateway runs a routine repair once a minute. Only log the ones that changed something.
        let segments = new.segments_new.saturating_sub(old.segments_new);
        if segments > 0 {
            let text = format!("{name} repaired {segments} segments of its replica");
            self.add(Some(name), "repair", Info, text);
        }

        if new.aborted > old.aborted {
            let text = format!("{name} aborted a repair session");
            self.add(Some(name), "repair", Warn, text);
        }
    }

    fn find_unlisted_gateways(&mut self) {
        for old in &self.old.gateways {
            if self.new.gateways.iter().all(|new| new.name != old.name) {
                let text = format!("{} is no longer listed", old.name);
                self.add(Some(&old.name), "replica_id", Info, text);
            }
        }
    }

    /// Adds events for lost and restored links between gateways that appear in both snapshots.
    fn compare_links(&mut self) {
        // Links are stored by gateway index, and the indices shift when gateways come and go.
        let mut indices = Vec::new();
        for (new_index, new) in self.new.gateways.iter().enumerate() {
            let old_index = self
                .old
                .gateways
                .iter()
                .position(|old| old.name == new.name && old.replica_id == new.replica_id);
            if let Some(old_index) = old_index {
                indices.push((old_index, new_index));
            }
        }

        for &(old_from, new_from) in &indices {
            for &(old_to, new_to) in &indices {
                let from = &self.new.gateways[new_from];
                let to = &self.new.gateways[new_to];
                let was_up = is_link_up(&self.old.gateways[old_from], old_to);

                let (level, verb) = match (was_up, is_link_up(from, new_to)) {
                    (Some(true), Some(false)) if !to.left => (Warn, "lost the connection to"),
                    (Some(false), Some(true)) => (Info, "is connected to"),
                    _ => continue,
                };
                let text = format!("{} {verb} {}", from.name, to.name);
                self.add(Some(&from.name), "link", level, text);
            }
        }
    }

    /// Returns the old and the new row of each worker that appears in both snapshots.
    fn worker_pairs(&self) -> impl Iterator<Item = [&'a ListedWorker; 2]> + use<'a> {
        let old_workers = &self.old.workers;
        self.new.workers.iter().filter_map(|new| {
            let old = old_workers.iter().find(|old| old.view.id == new.view.id)?;
            Some([old, new])
        })
    }

    fn compare_workers(&mut self) {
        for [old, new] in self.worker_pairs() {
            let (level, change) = match (old.view.up, new.view.up) {
                (Some(true), Some(false)) => (Warn, "cannot be reached"),
                (Some(false), Some(true)) => (Info, "can be reached again"),
                _ => continue,
            };
            let text = format!("worker {} {change}", new.view.id);
            self.add(None, "worker", level, text);
        }
    }

    /// Adds events for feeds whose state or publishers changed. Each is attributed to the publisher, if there is just
    /// one.
    fn compare_feeds(&mut self) {
        for [old, new] in self.worker_pairs() {
            let worker = &new.view.id;
            let publisher = new
                .feed
                .as_ref()
                .and_then(|feed| only_name(&feed.publishers));

            if let Some((level, text)) =
                describe_feed_change(worker, old.feed.as_ref(), new.feed.as_ref())
            {
                self.add(publisher, "feed", level, text);
            }
            if let (Some(old), Some(new)) = (&old.feed, &new.feed)
                && old.publishers != new.publishers
            {
                let (level, text) = describe_publishers(worker, &new.publishers);
                self.add(publisher, "feed", level, text);
            }
        }
    }

    /// Adds events for simulated faults that started or ended.
    fn compare_faults(&mut self) {
        let old = &self.old.faults;
        let new = &self.new.faults;
        for (faults, other_faults, change) in [(new, old, "started"), (old, new, "ended")] {
            for fault in faults.iter().filter(|fault| !other_faults.contains(fault)) {
                let text = format!("{} {change}: {}", fault.kind, fault.text);
                self.add(only_name(&fault.gateways), "fault", Warn, text);
            }
        }
    }

    /// Adds events for incidents that started or ended. Incidents are matched by kind, because their texts contain
    /// numbers that keep changing.
    fn compare_incidents(&mut self, hidden: &[IncidentKind]) {
        for new in &self.new.incidents {
            if self.old.incidents.iter().all(|old| old.kind != new.kind) {
                let level = match new.severity {
                    Severity::Critical => Bad,
                    Severity::Warning => Warn,
                };
                let text = format!("{} ({})", new.summary, new.location);
                self.add(None, "incident", level, text);
            }
        }

        for old in &self.old.incidents {
            let is_hidden = hidden.iter().any(|kind| kind.name() == old.kind);
            if !is_hidden && self.new.incidents.iter().all(|new| new.kind != old.kind) {
                self.add(None, "incident", Info, format!("ended: {}", old.summary));
            }
        }
    }

    /// Adds an event if the verdict on the mesh changed, and another if the verdict on serving requests changed.
    fn compare_verdicts(&mut self) {
        let mesh = &self.new.verdict;
        if self.old.verdict.state != mesh.state {
            let level = match mesh.state {
                Verdict::Converged => Info,
                Verdict::Converging | Verdict::Degraded | Verdict::Unknown => Warn,
                Verdict::Partitioned | Verdict::Diverged => Bad,
            };
            let text = self.describe_verdict(mesh.state.name(), &mesh.reason);
            self.add(None, "verdict", level, text);
        }

        let serving = &self.new.serving;
        if self.old.serving.verdict != serving.verdict {
            let level = match serving.verdict {
                Serving::Served => Info,
                Serving::Waiting | Serving::Unknown => Warn,
                Serving::Slow | Serving::Failing | Serving::Outage => Bad,
            };
            let text = self.describe_verdict(serving.verdict.name(), &serving.reason);
            self.add(None, "verdict", level, text);
        }
    }

    /// Describes a new verdict. If the reason is an incident, that incident's own event already gives it.
    fn describe_verdict(&self, verdict: &str, reason: &str) -> String {
        let incidents = &self.new.incidents;
        if incidents.iter().any(|incident| incident.summary == reason) {
            format!("now {verdict}")
        } else {
            format!("now {verdict}: {reason}")
        }
    }
}

/// Describes how a feed's state changed, or returns `None` if it did not. `Exact` is the healthy state.
fn describe_feed_change(
    worker: &str,
    old: Option<&FeedView>,
    new: Option<&FeedView>,
) -> Option<(Level, String)> {
    let old_state = old.map(|feed| feed.state);
    let new_state = new.map(|feed| feed.state);
    if old_state == new_state {
        return None;
    }

    Some(match (old_state, new_state) {
        (_, None) => (
            Warn,
            format!("no gateway is subscribed to {worker}'s KV events"),
        ),
        (_, Some(FeedHealth::Exact)) => (Info, format!("{worker}'s feed is exact")),
        (None, Some(new)) => (Info, format!("{worker}'s feed started: {}", new.name())),
        (Some(old), Some(new)) => (
            Warn,
            format!(
                "{worker}'s feed changed from {} to {}",
                old.name(),
                new.name()
            ),
        ),
    })
}

/// Says who publishes a worker's feed. Anything other than exactly one publisher is a warning.
fn describe_publishers(worker: &str, publishers: &[String]) -> (Level, String) {
    match publishers {
        [] => (Warn, format!("no gateway publishes {worker}'s feed")),
        [publisher] => (Info, format!("{publisher} publishes {worker}'s feed")),
        _ => {
            let names = publishers.join(", ");
            (
                Warn,
                format!("{names} publish {worker}'s feed at the same time"),
            )
        }
    }
}

/// Returns the replica ID of the gateway that built the snapshot.
fn local_replica_id(snapshot: &MeshSnapshot) -> Option<&str> {
    let local = snapshot.gateways.iter().find(|gateway| gateway.me)?;
    Some(&local.replica_id)
}

/// Returns whether the link to the gateway at index `to` is up, or `None` if that is unknown.
fn is_link_up(from: &GatewayView, to: usize) -> Option<bool> {
    from.links.get(to)?.map(|link| link.is_up())
}

fn only_name(names: &[String]) -> Option<&str> {
    match names {
        [name] => Some(name),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
