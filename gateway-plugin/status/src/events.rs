//! Events: the differences between two snapshots, as text. They have no delay, unlike incidents.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_mesh::feed::FeedHealth;
use covey_mesh::status::Phase;

use self::Level::{Bad, Info, Warn};
use crate::text::{list, plural, sync_state};
use crate::{
    EventView, GatewayView, Incident, ListedWorker, MeshSnapshot, Serving, Severity, Verdict,
    WorkerView,
};

/// Largest number of events about feeds in one snapshot. Another event has the number of the others.
const FEED_EVENTS_MAX: usize = 8;
/// Largest number of events about links in one snapshot. A partition of 64 gateways changes 2,048 links.
const LINK_EVENTS_MAX: usize = 32;

/// Returns the events between two snapshots.
pub(super) fn between(before: &MeshSnapshot, now: &MeshSnapshot) -> Vec<EventView> {
    let events = Vec::new();
    let mut diff = Diff {
        before,
        now,
        events,
    };
    for row in &now.gateways {
        diff.gateway(row);
    }
    diff.bounded("link", LINK_EVENTS_MAX, Diff::links);
    // After a new replica ID of the viewer, its lists are empty. The gateways and workers have not left.
    let viewers = [before, now].map(|it| Some(&it.gateways.iter().find(|row| row.me)?.replica_id));
    if viewers[0] == viewers[1] {
        diff.unlisted_gateways();
        diff.workers();
        diff.bounded("feed", FEED_EVENTS_MAX, Diff::feeds);
    }
    diff.faults();
    diff.incidents();
    diff.verdicts();
    diff.events
}

/// The incarnations of all workers, including those that no snapshot lists.
#[derive(Debug, Default)]
pub(super) struct Restarts(BTreeMap<WorkerId, u64>);

impl Restarts {
    /// Returns events about the workers that have restarted, were added or were removed since the last call.
    pub(super) fn since_last(
        &mut self,
        workers: &BTreeMap<WorkerId, WorkerView>,
        t_ms: u64,
    ) -> Vec<EventView> {
        let now = workers.iter().map(|(id, it)| (id.clone(), it.incarnation));
        // A simulation has no list of workers while no gateway runs.
        if workers.is_empty()
            || now
                .clone()
                .eq(self.0.iter().map(|(id, it)| (id.clone(), *it)))
        {
            return Vec::new();
        }
        let before = std::mem::replace(&mut self.0, now.collect());
        // The counter is 0 until the first probe.
        let restarted = self
            .0
            .iter()
            .filter(|(id, now)| before.get(id).is_some_and(|it| (1..**now).contains(it)));
        let added = self
            .0
            .keys()
            .filter(|id| !before.is_empty() && !before.contains_key(id));
        let removed = before.keys().filter(|id| !self.0.contains_key(id));
        let changes: [(Vec<_>, _, _); 3] = [
            (
                restarted.map(|(id, _)| id.to_string()).collect(),
                Warn,
                "restarted, with an empty cache",
            ),
            (added.map(ToString::to_string).collect(), Info, "added"),
            (removed.map(ToString::to_string).collect(), Info, "removed"),
        ];
        let events =
            changes
                .into_iter()
                .filter(|(ids, ..)| !ids.is_empty())
                .map(|(ids, level, change)| EventView {
                    t_ms,
                    gateway: None,
                    kind: "worker".to_owned(),
                    level: level.to_string(),
                    text: format!(
                        "{} {} {change}",
                        plural(ids.len(), "worker", "workers"),
                        list(&ids)
                    ),
                });
        events.collect()
    }
}

#[derive(Clone, Copy, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum Level {
    Info,
    Warn,
    Bad,
}

struct Diff<'a> {
    before: &'a MeshSnapshot,
    now: &'a MeshSnapshot,
    events: Vec<EventView>,
}

impl<'a> Diff<'a> {
    fn add(&mut self, gateway: Option<&str>, kind: &str, level: Level, text: String) {
        self.events.push(EventView {
            t_ms: self.now.t_ms,
            gateway: gateway.map(str::to_owned),
            kind: kind.to_owned(),
            level: level.to_string(),
            text,
        });
    }

    /// Keeps the first events that `find` adds, and replaces the others by their number.
    fn bounded(&mut self, kind: &str, count_max: usize, find: fn(&mut Self)) {
        let end = self.events.len() + count_max;
        find(self);
        if self.events.len() > end {
            let text = format!("{} other changes of {kind}s", self.events.len() - end);
            self.events.truncate(end);
            self.add(None, kind, Warn, text);
        }
    }

    fn gateway(&mut self, row: &GatewayView) {
        let (name, before) = (row.name.as_str(), self.before);
        let mut add = |kind, level, text| self.add(Some(name), kind, level, text);
        let Some(old) = before.gateways.iter().find(|old| old.name == name) else {
            return add("replica_id", Info, format!("{name} joined"));
        };
        if old.replica_id != row.replica_id && !old.replica_id.is_empty() {
            let text = format!("{name} took a new replica ID, {:.8}", row.replica_id);
            return add("replica_id", Warn, text);
        }
        if row.left && !old.left {
            add("replica_id", Info, format!("{name} shut down"));
        }
        if old.age_ms.is_some() && row.age_ms.is_none() {
            add("replica_id", Warn, format!("{name} stopped"));
        }
        // A replica is dirty for a moment in each repair session. If that lasts, the verdict changes.
        let is_joining = |it: &GatewayView| it.phase == Some(Phase::Joining);
        if let Some(phase) = row.phase.filter(|_| is_joining(old) != is_joining(row)) {
            add("phase", Info, format!("{name} is {}", sync_state(phase)));
        }
        if let (Some(was), Some(clock)) = (&old.clock, &row.clock)
            && was != clock
            && !was.is_empty()
        {
            let by = row.clock_ahead_ms.map(|ms| format!(" ({ms:+} ms)"));
            let text = format!("the clock of {name} is {clock}{}", by.unwrap_or_default());
            add("clock", if clock == "good" { Info } else { Bad }, text);
        }
        let (Some(was), Some(is)) = (&old.repair, &row.repair) else {
            return;
        };
        if is.mismatches > was.mismatches {
            let text = format!("{name} found a replica with the same ops and another digest");
            add("mismatch", Bad, text);
        }
        // Each gateway runs a session once a minute, which normally finds nothing.
        if let Some(segments @ 1..) = is.segments_new.checked_sub(was.segments_new) {
            add(
                "repair",
                Info,
                format!("{name} repaired {segments} segments of its replica"),
            );
        }
        if is.aborted > was.aborted {
            add("repair", Warn, format!("{name} aborted a repair session"));
        }
    }

    fn unlisted_gateways(&mut self) {
        for old in &self.before.gateways {
            if self.now.gateways.iter().all(|row| row.name != old.name) {
                let text = format!("{} is no longer listed", old.name);
                self.add(Some(&old.name), "replica_id", Info, text);
            }
        }
    }

    /// Adds lost and restored links between gateways that are in both snapshots.
    fn links(&mut self) {
        let (before, now) = (&self.before.gateways, &self.now.gateways);
        let positions = |(nth, row): (usize, &GatewayView)| {
            let is_same = |it: &GatewayView| it.name == row.name && it.replica_id == row.replica_id;
            Some((before.iter().position(is_same)?, nth))
        };
        let both: Vec<_> = now.iter().enumerate().filter_map(positions).collect();
        let is_up = |row: &GatewayView, to: usize| Some((*row.links.get(to)?)?.is_up());
        for &(old_from, from) in &both {
            for &(old_to, to) in &both {
                let (row, other) = (&now[from], &now[to]);
                let (level, verb) = match (is_up(&before[old_from], old_to), is_up(row, to)) {
                    (Some(true), Some(false)) if !other.left => (Warn, "lost the connection to"),
                    (Some(false), Some(true)) => (Info, "is connected to"),
                    _ => continue,
                };
                let text = format!("{} {verb} {}", row.name, other.name);
                self.add(Some(&row.name), "link", level, text);
            }
        }
    }

    /// Returns the old and the new row of each worker that is in both snapshots.
    fn worker_pairs(&self) -> impl Iterator<Item = [&'a ListedWorker; 2]> + use<'a> {
        let (before, now) = (&self.before.workers, self.now.workers.iter());
        now.filter_map(|row| Some([before.iter().find(|it| it.view.id == row.view.id)?, row]))
    }

    fn workers(&mut self) {
        for [old, row] in self.worker_pairs() {
            let (level, change) = match (old.view.up, row.view.up) {
                (Some(true), Some(false)) => (Warn, "cannot be reached"),
                (Some(false), Some(true)) => (Info, "can be reached again"),
                _ => continue,
            };
            let text = format!("worker {} {change}", row.view.id);
            self.add(None, "worker", level, text);
        }
    }

    fn feeds(&mut self) {
        for [old, row] in self.worker_pairs() {
            let (id, was, is) = (&row.view.id, old.feed.as_ref(), row.feed.as_ref());
            let publisher = is.and_then(|feed| single(&feed.publishers));
            let mut add = |level, text| self.add(publisher, "feed", level, text);
            match [was, is].map(|feed| feed.map(|feed| feed.state)) {
                [was, is] if was == is => {}
                [_, None] => add(Warn, format!("no gateway reads events of {id} now")),
                [_, Some(FeedHealth::Exact)] => add(Info, format!("the feed of {id} is exact")),
                [None, Some(is)] => add(Info, format!("the feed of {id} started: {}", is.name())),
                [Some(was), Some(is)] => {
                    let (was, is) = (was.name(), is.name());
                    add(Warn, format!("the feed of {id} changed from {was} to {is}"));
                }
            }
            let Some((was, is)) = was.zip(is) else {
                continue;
            };
            match is.publishers.as_slice() {
                same if same == was.publishers => {}
                [] => add(Warn, format!("no gateway publishes the feed of {id}")),
                [one] => add(Info, format!("{one} publishes the feed of {id}")),
                all => add(
                    Warn,
                    format!(
                        "{} publish the feed of {id} at the same time",
                        all.join(", ")
                    ),
                ),
            }
        }
    }

    fn faults(&mut self) {
        let (before, now) = (&self.before.faults, &self.now.faults);
        for (faults, others, change) in [(now, before, "started"), (before, now, "ended")] {
            for fault in faults.iter().filter(|fault| !others.contains(fault)) {
                let text = format!("{} {change}: {}", fault.kind, fault.text);
                self.add(single(&fault.gateways), "fault", Warn, text);
            }
        }
    }

    fn incidents(&mut self) {
        let (before, now) = (&self.before.incidents, &self.now.incidents);
        // The text of an incident changes with its numbers.
        let lacks = |all: &[Incident], one: &Incident| all.iter().all(|it| it.kind != one.kind);
        for new in now.iter().filter(|it| lacks(before, it)) {
            let level = match new.severity {
                Severity::Critical => Bad,
                Severity::Warning => Warn,
            };
            let text = format!("{} ({})", new.what, new.location);
            self.add(None, "incident", level, text);
        }
        for old in before.iter().filter(|it| lacks(now, it)) {
            self.add(None, "incident", Info, format!("ended: {}", old.what));
        }
    }

    fn verdicts(&mut self) {
        let (mesh, serving) = (&self.now.verdict, &self.now.serving);
        if self.before.verdict.word != mesh.word {
            let level = match mesh.word {
                Verdict::Converged => Info,
                Verdict::Converging | Verdict::Degraded | Verdict::Unknown => Warn,
                Verdict::Partitioned | Verdict::Diverged => Bad,
            };
            let text = format!("{}: {}", mesh.word.name(), mesh.why);
            self.add(None, "verdict", level, text);
        }
        if self.before.serving.word != serving.word {
            let level = match serving.word {
                Serving::Served => Info,
                Serving::Waiting | Serving::Unknown => Warn,
                Serving::Slow | Serving::Failing | Serving::Outage => Bad,
            };
            let text = format!("{}: {}", serving.word.name(), serving.why);
            self.add(None, "verdict", level, text);
        }
    }
}

/// Returns the name if there is exactly one.
fn single(names: &[String]) -> Option<&str> {
    (names.len() == 1).then(|| names[0].as_str())
}

#[cfg(test)]
mod tests;
