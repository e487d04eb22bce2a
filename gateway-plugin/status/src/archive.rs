//! [`Archive`] keeps the last 20 minutes of snapshots for the dashboard, in at most 16 MB however large the mesh is.
//!
//! Every recent snapshot is stored as plain JSON. Older snapshots are compressed and downsampled: a token bucket limits
//! how many bytes are kept per second. Snapshots in which a verdict or an incident changes draw on a second bucket, so
//! that the interesting moments survive.
//!
//! When a snapshot is dropped, the next one inherits its events. That snapshot's JSON gains a `merged` field, which
//! counts the snapshots dropped immediately before it.

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;

use crate::{EventView, MeshSnapshot};

/// How far back the archive reaches, in milliseconds.
pub const AGE_MS_MAX: u64 = 20 * 60 * 1_000;
/// Maximum total size of the stored snapshots, in bytes.
pub const BYTES_MAX: usize = 16_000_000;
/// Maximum age of an uncompressed snapshot.
const RECENT_MS_MAX: u64 = 30_000;
/// Maximum total size of the uncompressed snapshots.
const RECENT_BYTES_MAX: usize = 3_000_000;
/// The budget for older snapshots.
const REGULAR: Budget = Budget::new(7_500, 75_000);
/// An extra budget for snapshots in which a verdict or an incident changes.
const CHANGES: Budget = Budget::new(1_200, 1_500_000);
/// The highest compression ratio that a snapshot gets credit for. The uncompressed size matters too, because a browser
/// parses the whole history when it opens the dashboard.
const COMPRESSION_MAX: usize = 5;
/// The minimum charge for a snapshot, which bounds the number of small snapshots.
const COST_BYTES_MIN: usize = 3_000;
/// The number of events above which a snapshot starts dropping the ones it inherits.
const EVENTS_MAX: usize = 512;
/// A longer gap between two snapshots is treated as a clock jump, which must not expire the history.
const STEP_MS_MAX: u64 = 10_000;
/// Marks the start of the event list in the JSON. This text cannot occur inside a string, where quotes are escaped.
const EVENTS_KEY: &str = "\"events\":[";

const _: () = assert!(REGULAR.total() + CHANGES.total() + RECENT_BYTES_MAX + 900_000 <= BYTES_MAX);

/// A serialized snapshot. The events are stored separately, so that more can be added without serializing it again.
#[derive(Clone, Debug)]
pub struct Encoded {
    /// The snapshot's sequence number.
    pub seq: u64,
    t_ms: u64,
    /// The snapshot's JSON with an empty event list, deflated if `is_compressed` is set.
    body: Bytes,
    is_compressed: bool,
    /// The byte offset in the uncompressed JSON at which the events belong.
    events_offset: usize,
    events: Vec<EventView>,
    /// Whether a verdict or an incident changed in this snapshot. Inherited events do not count.
    is_change: bool,
    /// The number of snapshots dropped immediately before this one.
    merged: u64,
}

impl Encoded {
    /// Serializes a snapshot. The events are taken out temporarily, but the snapshot is unchanged on return.
    pub fn new(snapshot: &mut MeshSnapshot) -> Self {
        let events = std::mem::take(&mut snapshot.events);
        let json = serde_json::to_string(snapshot).expect("the snapshot should serialize to JSON");
        snapshot.events.clone_from(&events);

        let key_offset = json
            .rfind(EVENTS_KEY)
            .expect("a serialized snapshot should have an `events` key");
        Self {
            seq: snapshot.seq,
            t_ms: snapshot.t_ms,
            events_offset: key_offset + EVENTS_KEY.len(),
            // Copying drops the string's spare capacity, which `BYTES_MAX` does not account for.
            body: Bytes::copy_from_slice(json.as_bytes()),
            is_compressed: false,
            is_change: events.iter().any(is_change),
            events,
            merged: 0,
        }
    }

    /// Records that the `count` snapshots before this one were never stored.
    #[must_use]
    pub const fn after_skipped(mut self, count: u64) -> Self {
        self.merged += count;
        self
    }

    /// Returns the snapshot's complete JSON, framed by `prefix` and `suffix`.
    pub fn json(&self, prefix: &str, suffix: &str) -> Bytes {
        let mut inflated = Vec::new();
        let body: &[u8] = if self.is_compressed {
            DeflateDecoder::new(&self.body[..])
                .read_to_end(&mut inflated)
                .expect("bytes that this process compressed should decompress");
            &inflated
        } else {
            &self.body
        };

        let events = serde_json::to_vec(&self.events).expect("the events should serialize to JSON");
        let events_without_brackets = &events[1..events.len() - 1];

        // Replace the body's opening brace, so that `merged` can be spliced in as the first field.
        let opening = match self.merged {
            0 => "{".to_owned(),
            merged => format!("{{\"merged\":{merged},"),
        };
        let parts = [
            prefix.as_bytes(),
            opening.as_bytes(),
            &body[1..self.events_offset],
            events_without_brackets,
            &body[self.events_offset..],
            suffix.as_bytes(),
        ];
        parts.concat().into()
    }

    /// Estimates the snapshot's memory usage.
    fn bytes(&self) -> usize {
        let event_bytes: usize = self.events.iter().map(event_bytes).sum();
        size_of::<Self>() + self.body.len() + event_bytes
    }

    fn compress(&mut self) {
        debug_assert!(
            !self.is_compressed,
            "a snapshot should be compressed only once"
        );
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        let compressed = encoder
            .write_all(&self.body)
            .and_then(|()| encoder.finish());
        self.body =
            Bytes::copy_from_slice(&compressed.expect("compressing into memory should not fail"));
        self.is_compressed = true;
    }

    /// Takes over the events of the preceding snapshot, which is being dropped.
    fn inherit(&mut self, dropped: &Self) {
        self.merged += dropped.merged + 1;
        self.events = [&dropped.events[..], &self.events].concat();
        if self.events.len() <= EVENTS_MAX {
            return;
        }

        // Trim to half the limit, oldest first. Verdict and incident events are always kept.
        let mut excess = self.events.len() - EVENTS_MAX / 2;
        self.events.retain(|event| {
            if excess == 0 || is_change(event) {
                return true;
            }
            excess -= 1;
            false
        });

        self.events.push(EventView {
            t_ms: self.t_ms,
            gateway: None,
            kind: "history".to_owned(),
            level: "warn".to_owned(),
            text: "there were too many events, so some were dropped".to_owned(),
        });
        self.events.shrink_to_fit();
    }
}

fn is_change(event: &EventView) -> bool {
    matches!(event.kind.as_str(), "verdict" | "incident")
}

/// Estimates an event's memory usage.
fn event_bytes(event: &EventView) -> usize {
    let gateway_bytes = event.gateway.as_ref().map_or(0, String::len);
    size_of::<EventView>() + gateway_bytes + event.kind.len() + event.level.len() + event.text.len()
}

/// A token bucket that counts bytes. One snapshot may overdraw it, because its size is only known after compression.
#[derive(Clone, Copy, Debug)]
struct Budget {
    bytes_per_s: u64,
    burst_bytes: u64,
    /// When the bucket will be full again.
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

    /// Returns how many bytes the bucket admits over [`AGE_MS_MAX`].
    const fn total(&self) -> usize {
        (self.burst_bytes + self.bytes_per_s * AGE_MS_MAX / 1_000) as usize
    }

    const fn can_spend(&self, now_ms: u64) -> bool {
        self.full_at_ms <= now_ms + self.burst_bytes * 1_000 / self.bytes_per_s
    }

    fn spend(&mut self, now_ms: u64, bytes: usize) {
        self.full_at_ms = self.full_at_ms.max(now_ms) + bytes as u64 * 1_000 / self.bytes_per_s;
    }
}

/// The snapshot history, ordered by sequence number.
#[derive(Debug)]
pub struct Archive {
    /// Compressed, downsampled snapshots.
    older: VecDeque<Entry>,
    /// Uncompressed snapshots, all newer than those in `older`.
    recent: VecDeque<Entry>,
    older_bytes: usize,
    /// A monotonic clock that advances with the snapshot timestamps, but skips clock jumps.
    now_ms: u64,
    regular: Budget,
    changes: Budget,
}

#[derive(Debug)]
struct Entry {
    /// When the snapshot was added, on the archive's clock.
    at_ms: u64,
    snapshot: Arc<Encoded>,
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
    /// Appends a snapshot, then downsamples and evicts older ones to stay within the age and size limits.
    pub fn push(&mut self, snapshot: Encoded) {
        let last_ms = self.last().map_or(snapshot.t_ms, |last| last.t_ms);
        self.now_ms += snapshot.t_ms.saturating_sub(last_ms).min(STEP_MS_MAX);
        self.recent.push_back(Entry {
            at_ms: self.now_ms,
            snapshot: Arc::new(snapshot),
        });

        while self.recent.len() > 1
            && (self.recent_bytes() > RECENT_BYTES_MAX
                || self.recent[0].at_ms + RECENT_MS_MAX < self.now_ms)
        {
            self.downsample_oldest_recent();
        }

        while self.bytes() > BYTES_MAX || self.has_oldest_expired() {
            let Some(oldest) = self.older.pop_front() else {
                break;
            };
            self.older_bytes -= oldest.snapshot.bytes();
        }
    }

    /// Returns whether the archive would still cover [`AGE_MS_MAX`] without its oldest snapshot.
    fn has_oldest_expired(&self) -> bool {
        self.older
            .get(1)
            .is_some_and(|second| second.at_ms + AGE_MS_MAX <= self.now_ms)
    }

    /// Compresses the oldest recent snapshot and moves it to `older` if a budget allows. Otherwise, drops it and hands
    /// its events to the next snapshot, which must exist.
    fn downsample_oldest_recent(&mut self) {
        let Entry {
            at_ms,
            mut snapshot,
        } = self
            .recent
            .pop_front()
            .expect("there should be at least two recent snapshots");

        let budget = if snapshot.is_change && self.changes.can_spend(at_ms) {
            &mut self.changes
        } else if self.regular.can_spend(at_ms) {
            &mut self.regular
        } else {
            Arc::make_mut(&mut self.recent[0].snapshot).inherit(&snapshot);
            return;
        };

        let cost_min = COST_BYTES_MIN.max(snapshot.body.len() / COMPRESSION_MAX);
        Arc::make_mut(&mut snapshot).compress();
        budget.spend(at_ms, snapshot.bytes().max(cost_min));

        self.older_bytes += snapshot.bytes();
        self.older.push_back(Entry { at_ms, snapshot });
    }

    fn recent_bytes(&self) -> usize {
        self.recent.iter().map(|entry| entry.snapshot.bytes()).sum()
    }

    /// Returns the total size of the stored snapshots, in bytes.
    pub fn bytes(&self) -> usize {
        self.older_bytes + self.recent_bytes()
    }

    /// Returns the time between the oldest and the newest snapshot, in milliseconds.
    pub fn covered_ms(&self) -> u64 {
        let oldest = self.older.front().or(self.recent.front());
        oldest.map_or(0, |entry| self.now_ms - entry.at_ms)
    }

    /// Returns all snapshots, oldest first.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Encoded>> {
        self.older
            .iter()
            .chain(&self.recent)
            .map(|entry| &entry.snapshot)
    }

    /// Returns the newest snapshot.
    pub fn last(&self) -> Option<&Arc<Encoded>> {
        self.recent.back().map(|entry| &entry.snapshot)
    }

    /// Returns the oldest snapshot whose sequence number is greater than `seq`.
    pub fn after(&self, seq: u64) -> Option<&Arc<Encoded>> {
        [&self.older, &self.recent].into_iter().find_map(|entries| {
            let index = entries.partition_point(|entry| entry.snapshot.seq <= seq);
            entries.get(index).map(|entry| &entry.snapshot)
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
