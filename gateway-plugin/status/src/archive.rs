//! [`Archive`]: the snapshots of the last 20 minutes in at most 16 MB, for any size of the mesh.
//!
//! Recent snapshots are all stored as JSON. Older ones are compressed, and thinned to a fixed number of bytes per
//! second. Snapshots in which a verdict or the incidents change have a separate budget. The next snapshot inherits the
//! events of a removed one, and its JSON has the additional field `merged`: the number of removed snapshots before it.

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;

use crate::{EventView, MeshSnapshot};

/// Period that the snapshots cover, in milliseconds.
pub const AGE_MS_MAX: u64 = 20 * 60 * 1_000;
/// Largest size of all snapshots in bytes.
pub const BYTES_MAX: usize = 16_000_000;
/// Largest age and size of the recent snapshots.
const RECENT_MS_MAX: u64 = 30_000;
const RECENT_BYTES_MAX: usize = 3_000_000;
/// Budget of the older snapshots.
const REGULAR: Budget = Budget::new(7_500, 75_000);
/// Additional budget of the snapshots in which a verdict or the incidents change.
const CHANGES: Budget = Budget::new(1_200, 1_500_000);
/// A snapshot costs at least its JSON divided by this number, because each page that opens must read the JSON of all
/// snapshots.
const COMPRESSION_MAX: usize = 5;
/// Smallest cost of a snapshot in bytes. It bounds their number.
const COST_BYTES_MIN: usize = 3_000;
/// Largest number of events of a snapshot that has inherited some.
const EVENTS_MAX: usize = 512;
/// A larger distance between two snapshots is a step of the clock, which must not expire the history.
const STEP_MS_MAX: u64 = 10_000;
/// Start of the events in the JSON. It cannot occur in a string, where quotes are escaped.
const EVENTS_KEY: &str = "\"events\":[";

const _: () = assert!(REGULAR.total() + CHANGES.total() + RECENT_BYTES_MAX + 900_000 <= BYTES_MAX);

/// An encoded snapshot.
#[derive(Clone, Debug)]
pub struct Encoded {
    /// Number of the snapshot.
    pub seq: u64,
    t_ms: u64,
    /// Its JSON with an empty list of events.
    body: Bytes,
    is_compressed: bool,
    /// Position of the events in the JSON.
    events_at: usize,
    events: Vec<EventView>,
    /// Whether a verdict or the incidents changed in this very snapshot.
    is_change: bool,
    /// Number of removed snapshots before it.
    merged: u64,
}

impl Encoded {
    /// Encodes a snapshot, which is unchanged afterwards.
    pub fn new(snapshot: &mut MeshSnapshot) -> Self {
        let events = std::mem::take(&mut snapshot.events);
        let json = serde_json::to_string(snapshot).expect("plain data serializes");
        snapshot.events.clone_from(&events);
        Self {
            seq: snapshot.seq,
            t_ms: snapshot.t_ms,
            events_at: json.rfind(EVENTS_KEY).expect("a snapshot has events") + EVENTS_KEY.len(),
            // The copy has the exact size. `BYTES_MAX` does not count spare capacity.
            body: Bytes::copy_from_slice(json.as_bytes()),
            is_compressed: false,
            is_change: events.iter().any(is_change),
            events,
            merged: 0,
        }
    }

    /// Records that `count` snapshots before it were never stored.
    #[must_use]
    pub const fn after_skipped(mut self, count: u64) -> Self {
        self.merged += count;
        self
    }

    /// Returns its JSON between two texts.
    pub fn json(&self, before: &str, after: &str) -> Bytes {
        let mut inflated = Vec::new();
        let body: &[u8] = if self.is_compressed {
            let read = DeflateDecoder::new(&self.body[..]).read_to_end(&mut inflated);
            read.expect("this process compressed the bytes");
            &inflated
        } else {
            &self.body
        };
        let events = serde_json::to_vec(&self.events).expect("plain data serializes");
        let start = match self.merged {
            0 => "{".to_owned(),
            merged => format!("{{\"merged\":{merged},"),
        };
        let parts = [
            before.as_bytes(),
            start.as_bytes(),
            &body[1..self.events_at],
            &events[1..events.len() - 1],
            &body[self.events_at..],
            after.as_bytes(),
        ];
        parts.concat().into()
    }

    fn bytes(&self) -> usize {
        let texts = self.events.iter().map(|event| {
            let gateway = event.gateway.as_ref().map_or(0, String::len);
            size_of::<EventView>()
                + gateway
                + event.kind.len()
                + event.level.len()
                + event.text.len()
        });
        size_of::<Self>() + self.body.len() + texts.sum::<usize>()
    }

    fn compress(&mut self) {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        let compressed = encoder
            .write_all(&self.body)
            .and_then(|()| encoder.finish());
        self.body = Bytes::copy_from_slice(&compressed.expect("writing to memory succeeds"));
        self.is_compressed = true;
    }

    /// Takes over the events of the removed snapshot before it.
    fn inherit(&mut self, removed: &Self) {
        self.merged += removed.merged + 1;
        self.events = [&removed.events[..], &self.events].concat();
        if self.events.len() <= EVENTS_MAX {
            return;
        }
        let mut excess = self.events.len() - EVENTS_MAX / 2;
        self.events.retain(|event| {
            let is_removed = excess > 0 && !is_change(event);
            excess -= usize::from(is_removed);
            !is_removed
        });
        let notice = EventView {
            t_ms: self.t_ms,
            gateway: None,
            kind: "history".to_owned(),
            level: "warn".to_owned(),
            text: "there were too many events: some are not stored".to_owned(),
        };
        self.events.push(notice);
        self.events.shrink_to_fit();
    }
}

fn is_change(event: &EventView) -> bool {
    matches!(event.kind.as_str(), "verdict" | "incident")
}

/// A token bucket of bytes. The last snapshot can overdraw it, because its size is only known after compression.
#[derive(Clone, Copy, Debug)]
struct Budget {
    bytes_per_s: u64,
    burst_bytes: u64,
    /// Time at which the bucket is full again.
    full_at_ms: u64,
}

impl Budget {
    const fn new(bytes_per_s: u64, burst_bytes: u64) -> Self {
        Self {
            bytes_per_s,
            burst_bytes,
            full_at_ms: 0,
        }
    }

    /// Returns the bytes that it allows in [`AGE_MS_MAX`].
    const fn total(&self) -> usize {
        (self.burst_bytes + self.bytes_per_s * AGE_MS_MAX / 1_000) as usize
    }

    const fn has_room(&self, now_ms: u64) -> bool {
        self.full_at_ms <= now_ms + self.burst_bytes * 1_000 / self.bytes_per_s
    }

    fn spend(&mut self, now_ms: u64, bytes: usize) {
        self.full_at_ms = self.full_at_ms.max(now_ms) + bytes as u64 * 1_000 / self.bytes_per_s;
    }
}

/// The stored snapshots, in the order of `seq`.
#[derive(Debug)]
pub struct Archive {
    /// Snapshots with their times on the clock `now_ms`.
    older: VecDeque<(u64, Arc<Encoded>)>,
    recent: VecDeque<(u64, Arc<Encoded>)>,
    older_bytes: usize,
    /// Time of the last snapshot, without steps of the clock.
    now_ms: u64,
    regular: Budget,
    changes: Budget,
}

impl Default for Archive {
    fn default() -> Self {
        Self {
            older: VecDeque::new(),
            recent: VecDeque::new(),
            older_bytes: 0,
            now_ms: 0,
            regular: REGULAR,
            changes: CHANGES,
        }
    }
}

impl Archive {
    /// Adds the newest snapshot, and thins or removes older ones.
    pub fn push(&mut self, snapshot: Encoded) {
        let last_ms = self.last().map_or(snapshot.t_ms, |last| last.t_ms);
        self.now_ms += snapshot.t_ms.saturating_sub(last_ms).min(STEP_MS_MAX);
        self.recent.push_back((self.now_ms, Arc::new(snapshot)));
        while self.recent.len() > 1
            && (self.recent_bytes() > RECENT_BYTES_MAX
                || self.recent[0].0 + RECENT_MS_MAX < self.now_ms)
        {
            self.thin_oldest_recent();
        }
        // The oldest snapshot stays until the next one is old enough to cover the period.
        while self.bytes() > BYTES_MAX
            || (self.older.get(1)).is_some_and(|(at_ms, _)| at_ms + AGE_MS_MAX <= self.now_ms)
        {
            let Some((_, oldest)) = self.older.pop_front() else {
                break;
            };
            self.older_bytes -= oldest.bytes();
        }
    }

    /// Compresses the oldest recent snapshot, or merges it into the next one. There must be a next one.
    fn thin_oldest_recent(&mut self) {
        let (at_ms, mut snapshot) = self.recent.pop_front().expect("there are two");
        let budget = if snapshot.is_change && self.changes.has_room(at_ms) {
            &mut self.changes
        } else if self.regular.has_room(at_ms) {
            &mut self.regular
        } else {
            Arc::make_mut(&mut self.recent[0].1).inherit(&snapshot);
            return;
        };
        let least = COST_BYTES_MIN.max(snapshot.body.len() / COMPRESSION_MAX);
        Arc::make_mut(&mut snapshot).compress();
        budget.spend(at_ms, snapshot.bytes().max(least));
        self.older_bytes += snapshot.bytes();
        self.older.push_back((at_ms, snapshot));
    }

    fn recent_bytes(&self) -> usize {
        self.recent.iter().map(|(_, it)| it.bytes()).sum()
    }

    /// Returns the size of all snapshots.
    pub fn bytes(&self) -> usize {
        self.older_bytes + self.recent_bytes()
    }

    /// Returns the milliseconds between the first and the last snapshot.
    pub fn covered_ms(&self) -> u64 {
        let first = self.older.front().or(self.recent.front());
        first.map_or(0, |(at_ms, _)| self.now_ms - at_ms)
    }

    /// Returns all snapshots, oldest first.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Encoded>> {
        self.older.iter().chain(&self.recent).map(|(_, it)| it)
    }

    /// Returns the newest snapshot.
    pub fn last(&self) -> Option<&Arc<Encoded>> {
        self.recent.back().map(|(_, last)| last)
    }

    /// Returns the oldest snapshot after `seq`.
    pub fn after(&self, seq: u64) -> Option<&Arc<Encoded>> {
        [&self.older, &self.recent].into_iter().find_map(|part| {
            let first = part.partition_point(|(_, it)| it.seq <= seq);
            part.get(first).map(|(_, it)| it)
        })
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::{CoverageView, GatewayView, LinkView, ListedWorker, WORKERS_MAX};

    /// Returns a snapshot with random digests and times, which compress badly.
    fn encoded(gateways: u64) -> Encoded {
        let random = |one: u64, other: u64| xxh3_64(&(one * 1_000 + other).to_le_bytes());
        let link = |random: u64| LinkView {
            last_seen_ms: Some(random % 250),
            rtt_us: Some(random % 1_999),
            ..LinkView::default()
        };
        let coverage = |random: u64| CoverageView {
            blocks: random % 99_991,
            digest: format!("{random:016x}"),
            watermark_ms: Some(1_800_000_000_000 + random % 60_013),
            newest_ms: Some(1_800_000_600_000 + random % 59_999),
            age_ms: random % 63_000,
            incarnation: 1,
        };
        let gateway = |nth| GatewayView {
            links: (0..gateways)
                .map(|to| Some(link(random(nth, to))))
                .collect(),
            ..GatewayView::default()
        };
        let worker = |nth| ListedWorker {
            coverage: (0..gateways)
                .map(|of| Some(coverage(random(nth, of))))
                .collect(),
            ..ListedWorker::default()
        };
        Encoded::new(&mut MeshSnapshot {
            gateways: (0..gateways).map(gateway).collect(),
            workers: (0..WORKERS_MAX as u64).map(worker).collect(),
            ..MeshSnapshot::default()
        })
    }

    /// Adds a snapshot with one event for each second. A verdict changes every 97 seconds.
    fn run(snapshot: &Encoded, seconds: u64) -> Archive {
        let mut archive = Archive::default();
        for seq in 1..=seconds {
            let is_change = seq.is_multiple_of(97);
            let event = EventView {
                t_ms: seq * 1_000,
                kind: if is_change { "verdict" } else { "link" }.to_owned(),
                ..EventView::default()
            };
            archive.push(Encoded {
                seq,
                t_ms: event.t_ms,
                events: vec![event],
                is_change,
                ..snapshot.clone()
            });
            assert!(archive.bytes() <= BYTES_MAX);
        }
        archive
    }

    #[test]
    fn a_large_fleet_has_20_minutes_with_all_events_and_changes_in_16_mb() {
        let snapshot = encoded(64);
        assert!(snapshot.body.len() > 380_000);
        let archive = run(&snapshot, 1_300);
        assert!((AGE_MS_MAX..AGE_MS_MAX + 30_000).contains(&archive.covered_ms()));
        let events = archive.all().flat_map(|it| &it.events);
        let seconds = events.map(|event| event.t_ms / 1_000);
        assert!(seconds.filter(|second| *second >= 100).eq(100..=1_300));
        let changes = archive.all().filter(|it| it.is_change && it.seq >= 100);
        assert_eq!(changes.count(), 12);
        assert!(archive.all().all(|it| it.merged < 30));

        let thinned = archive.all().find(|it| it.merged > 0).expect("thinned");
        let json = thinned.json("", "");
        assert!(json.starts_with(format!("{{\"merged\":{},", thinned.merged).as_bytes()));
        let read: MeshSnapshot = serde_json::from_slice(&json).expect("a snapshot");
        assert_eq!((read.gateways.len(), &read.events), (64, &thinned.events));
    }

    /// Hazard: memory grows for as long as a soak test runs.
    #[test]
    fn a_small_mesh_keeps_each_snapshot_and_stops_growing_after_20_minutes() {
        let archive = run(&encoded(1), 1_300);
        assert!(archive.all().map(|it| it.seq).eq(100..=1_300));
    }

    #[test]
    fn a_step_of_the_clock_does_not_expire_the_history() {
        let snapshot = encoded(1);
        let mut archive = run(&snapshot, 100);
        archive.push(Encoded {
            seq: 101,
            t_ms: 100 * AGE_MS_MAX,
            ..snapshot
        });
        assert_eq!(archive.all().count(), 101);
    }
}
