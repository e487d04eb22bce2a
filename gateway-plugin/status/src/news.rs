//! Events: the differences between two snapshots, as text.
//!
//! Not here: log lines.

use covey_mesh::feed::FeedHealth;
use covey_mesh::status::Phase;

use super::text::phase_name;
use super::{
    EventView, FeedView, GatewayView, Incident, LAST_SEEN_MS_MAX, MeshSnapshot, Serving, Severity,
    Verdict,
};

/// Largest number of events about feeds in one snapshot. Another event has the number of the others.
const FEED_EVENTS_MAX: usize = 8;
/// Largest number of events about links in one snapshot. A partition of 64 gateways changes 2,048 links.
const LINK_EVENTS_MAX: usize = 32;

/// Events of one snapshot.
struct News {
    t_ms: u64,
    events: Vec<EventView>,
}

impl News {
    fn add(&mut self, gateway: Option<&str>, kind: &str, level: &str, text: String) {
        let gateway = gateway.map(str::to_owned);
        self.events.push(EventView {
            t_ms: self.t_ms,
            gateway,
            kind: kind.to_owned(),
            level: level.to_owned(),
            text,
        });
    }
}

/// Returns the events between two snapshots.
pub(super) fn between(before: &MeshSnapshot, now: &MeshSnapshot) -> Vec<EventView> {
    let mut news = News {
        t_ms: now.t_ms,
        events: Vec::new(),
    };
    for row in &now.gateways {
        match before.gateways.iter().find(|old| old.name == row.name) {
            None => news.add(
                Some(&row.name),
                "replica_id",
                "info",
                format!("{} joined", row.name),
            ),
            Some(old) => gateway(&mut news, old, row),
        }
    }
    links(&mut news, before, now);
    // After a new replica ID of the viewer, its list of gateways is empty. They have not left.
    let me = |snapshot: &MeshSnapshot| {
        snapshot
            .gateways
            .iter()
            .find(|row| row.me)
            .map(|row| row.replica_id.clone())
    };
    let is_same = me(before) == me(now);
    let gone = |old: &&GatewayView| is_same && now.gateways.iter().all(|row| row.name != old.name);
    for old in before.gateways.iter().filter(gone) {
        news.add(
            Some(&old.name),
            "replica_id",
            "info",
            format!("{} is no longer listed", old.name),
        );
    }
    if is_same {
        workers(&mut news, before, now);
        feeds(&mut news, before, now);
    }
    faults(&mut news, before, now);
    incidents(&mut news, before, now);
    verdicts(&mut news, before, now);
    news.events
}

fn incidents(news: &mut News, before: &MeshSnapshot, now: &MeshSnapshot) {
    // The text of an incident changes with its numbers.
    let is_in = |snapshot: &MeshSnapshot, incident: &Incident| {
        (snapshot.incidents.iter()).any(|other| other.kind == incident.kind)
    };
    for new in now.incidents.iter().filter(|it| !is_in(before, it)) {
        let level = match new.severity {
            Severity::Critical => "bad",
            Severity::Warning => "warn",
        };
        news.add(
            None,
            "incident",
            level,
            format!("{} ({})", new.what, new.location),
        );
    }
    for old in before.incidents.iter().filter(|it| !is_in(now, it)) {
        news.add(None, "incident", "info", format!("ended: {}", old.what));
    }
}

fn verdicts(news: &mut News, before: &MeshSnapshot, now: &MeshSnapshot) {
    let (mesh, serving) = (&now.verdict, &now.serving);
    if before.verdict.word != mesh.word {
        let level = match mesh.word {
            Verdict::Converged => "info",
            Verdict::Converging | Verdict::Degraded | Verdict::Unknown => "warn",
            Verdict::Partitioned | Verdict::Diverged => "bad",
        };
        news.add(
            None,
            "verdict",
            level,
            format!("{}: {}", mesh.word.name(), mesh.why),
        );
    }
    if before.serving.word != serving.word {
        let level = match serving.word {
            Serving::Served => "info",
            Serving::Waiting | Serving::Unknown => "warn",
            Serving::Failing | Serving::Outage => "bad",
        };
        news.add(
            None,
            "verdict",
            level,
            format!("{}: {}", serving.word.name(), serving.why),
        );
    }
}

fn gateway(news: &mut News, old: &GatewayView, row: &GatewayView) {
    let name = row.name.as_str();
    if old.replica_id != row.replica_id && !old.replica_id.is_empty() {
        return news.add(
            Some(name),
            "replica_id",
            "warn",
            format!(
                "{name} took a new replica ID, {}",
                row.replica_id.get(..8).unwrap_or_default()
            ),
        );
    }
    if row.left && !old.left {
        news.add(
            Some(name),
            "replica_id",
            "info",
            format!("{name} shut down"),
        );
    }
    if old.age_ms.is_some() && row.age_ms.is_none() {
        news.add(Some(name), "replica_id", "warn", format!("{name} stopped"));
    }
    if old.phase != row.phase
        && let Some(phase) = row.phase
    {
        let level = if phase == Phase::Dirty {
            "warn"
        } else {
            "info"
        };
        news.add(
            Some(name),
            "phase",
            level,
            format!("{name} is {}", phase_name(phase)),
        );
    }
    if let (Some(was), Some(clock)) = (&old.clock, &row.clock)
        && was != clock
        && !was.is_empty()
    {
        let level = if clock == "good" { "info" } else { "bad" };
        let by = row
            .clock_ahead_ms
            .map(|ms| format!(" ({ms:+} ms)"))
            .unwrap_or_default();
        news.add(
            Some(name),
            "clock",
            level,
            format!("the clock of {name} is {clock}{by}"),
        );
    }
    repair(news, old, row);
}

fn repair(news: &mut News, old: &GatewayView, row: &GatewayView) {
    let (Some(was), Some(is)) = (&old.repair, &row.repair) else {
        return;
    };
    let name = row.name.as_str();
    let rose = |was: u64, is: u64| is.checked_sub(was).filter(|more| *more > 0);
    if rose(was.mismatches, is.mismatches).is_some() {
        let text = format!("{name} found a replica with the same ops and another digest");
        news.add(Some(name), "mismatch", "bad", text);
    }
    if rose(was.started, is.started).is_some() {
        news.add(
            Some(name),
            "repair",
            "info",
            format!("{name} started a repair session"),
        );
    }
    if rose(was.done, is.done).is_some() {
        let segments = is.segments.saturating_sub(was.segments);
        news.add(
            Some(name),
            "repair",
            "info",
            format!("{name} completed a repair session with {segments} segments"),
        );
    }
    if rose(was.aborted, is.aborted).is_some() {
        news.add(
            Some(name),
            "repair",
            "warn",
            format!("{name} aborted a repair session"),
        );
    }
}

/// Adds lost and restored links between gateways that are in both snapshots.
fn links(news: &mut News, before: &MeshSnapshot, now: &MeshSnapshot) {
    let position = |row: &GatewayView| {
        let mut rows = before.gateways.iter();
        rows.position(|old| old.name == row.name && old.replica_id == row.replica_id)
    };
    let rows = now.gateways.iter().enumerate();
    let both: Vec<(usize, usize)> = rows
        .filter_map(|(nth, row)| Some((position(row)?, nth)))
        .collect();
    let is_up = |row: &GatewayView, to: usize| {
        let cell = (*row.sees.get(to)?)?;
        Some(cell.linked && cell.last_seen_ms.is_some_and(|ms| ms <= LAST_SEEN_MS_MAX))
    };
    let mut changes = 0_usize;
    for (old_from, from) in &both {
        let (old, row) = (&before.gateways[*old_from], &now.gateways[*from]);
        for (old_to, to) in &both {
            let other = &now.gateways[*to];
            let (level, verb) = match (is_up(old, *old_to), is_up(row, *to)) {
                (Some(true), Some(false)) if !other.left => ("warn", "lost the connection to"),
                (Some(false), Some(true)) => ("info", "is connected to"),
                _ => continue,
            };
            changes += 1;
            if changes <= LINK_EVENTS_MAX {
                let text = format!("{} {verb} {}", row.name, other.name);
                news.add(Some(&row.name), "link", level, text);
            }
        }
    }
    if changes > LINK_EVENTS_MAX {
        let text = format!("{} other changes of links", changes - LINK_EVENTS_MAX);
        news.add(None, "link", "warn", text);
    }
}

/// Adds workers that became unreachable or reachable.
fn workers(news: &mut News, before: &MeshSnapshot, now: &MeshSnapshot) {
    for row in &now.workers {
        let was = before
            .workers
            .iter()
            .find(|old| old.id == row.id)
            .and_then(|old| old.up);
        match (was, row.up) {
            (Some(true), Some(false)) => {
                news.add(
                    None,
                    "worker",
                    "warn",
                    format!("worker {} cannot be reached", row.id),
                );
            }
            (Some(false), Some(true)) => news.add(
                None,
                "worker",
                "info",
                format!("worker {} can be reached again", row.id),
            ),
            _ => {}
        }
    }
}

/// Adds changes of the state or publisher of feeds, for workers that are in both snapshots.
fn feeds(news: &mut News, before: &MeshSnapshot, now: &MeshSnapshot) {
    let both = now.workers.iter().filter_map(|row| {
        let old = before.workers.iter().find(|old| old.id == row.id)?;
        Some((row.id.as_str(), old.feed.as_ref(), row.feed.as_ref()))
    });
    let changes: Vec<_> = both
        .flat_map(|(id, was, is)| [state(id, was, is), owner(id, was, is)])
        .flatten()
        .collect();
    let hidden = changes.len().saturating_sub(FEED_EVENTS_MAX);
    for (gateway, level, text) in changes.into_iter().take(FEED_EVENTS_MAX) {
        news.add(gateway, "feed", level, text);
    }
    if hidden > 0 {
        news.add(
            None,
            "feed",
            "warn",
            format!("{hidden} other changes of feeds"),
        );
    }
}

/// Returns the publisher if there is exactly one.
fn publisher(feed: Option<&FeedView>) -> Option<&str> {
    match feed?.publishers.as_slice() {
        [one] => Some(one),
        _ => None,
    }
}

type Change<'a> = (Option<&'a str>, &'static str, String);

fn state<'a>(id: &str, was: Option<&FeedView>, is: Option<&'a FeedView>) -> Option<Change<'a>> {
    let states = [was, is].map(|feed| feed.map(|feed| feed.state));
    let (level, text) = match states {
        [was, is] if was == is => return None,
        [_, None] => ("warn", format!("no gateway reads events of {id} now")),
        [_, Some(FeedHealth::Exact)] => ("info", format!("the feed of {id} is exact")),
        [None, Some(state)] => (
            "info",
            format!("the feed of {id} started: {}", state.name()),
        ),
        [Some(was), Some(state)] => (
            "warn",
            format!(
                "the feed of {id} changed from {} to {}",
                was.name(),
                state.name()
            ),
        ),
    };
    Some((publisher(is), level, text))
}

fn owner<'a>(id: &str, was: Option<&FeedView>, is: Option<&'a FeedView>) -> Option<Change<'a>> {
    let (was, now) = (was?, is?);
    if was.publishers == now.publishers {
        return None;
    }
    Some(match now.publishers.as_slice() {
        [] => (
            None,
            "warn",
            format!("no gateway publishes the feed of {id}"),
        ),
        [one] => (
            Some(one.as_str()),
            "info",
            format!("{one} publishes the feed of {id}"),
        ),
        all => (
            None,
            "warn",
            format!(
                "{} publish the feed of {id} at the same time",
                all.join(", ")
            ),
        ),
    })
}

fn faults(news: &mut News, before: &MeshSnapshot, now: &MeshSnapshot) {
    let begins = now
        .faults
        .iter()
        .filter(|fault| !before.faults.contains(fault));
    let ends = before
        .faults
        .iter()
        .filter(|fault| !now.faults.contains(fault));
    for (fault, word) in begins
        .map(|fault| (fault, "started"))
        .chain(ends.map(|fault| (fault, "ended")))
    {
        let gateway = match fault.gateways.as_slice() {
            [one] => Some(one.as_str()),
            _ => None,
        };
        news.add(
            gateway,
            "fault",
            "warn",
            format!("{} {word}: {}", fault.kind, fault.text),
        );
    }
}

#[cfg(test)]
mod tests;
