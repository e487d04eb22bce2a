//! [`KvEventFeed`] lets an embedding gateway supply a worker's KV events, in place of a ZeroMQ subscription.
//!
//! A feed behaves like an engine's publisher. It never blocks, it drops batches for a subscriber that falls behind, and
//! it keeps the latest ones for replays. So the same subscriber can recover from gaps and restarts.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash as _, Hasher as _};
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use covey_crdt::id::WorkerId;
use covey_events::Event;
use covey_events::subscriber::Batch;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};
use xxhash_rust::xxh3::Xxh3;

/// How many batches a subscriber can fall behind, and how many are kept for replays.
const BATCHES_MAX: usize = 256;
/// The most bytes that are kept for replays (I9: memory is bounded).
const RECENT_BYTES_MAX: usize = 1 << 20;

/// The input for one worker's KV events. Created by [`Member::kv_event_feed`](crate::Member::kv_event_feed).
///
/// Any number of gateways may feed the same stream, and the mesh picks one to publish it. Each batch needs the engine's
/// own sequence number, which starts at 0 in each engine process.
pub struct KvEventFeed {
    worker: WorkerId,
    stream: EventStream,
    feeds: Weak<OpenFeeds>,
    changes: watch::Sender<()>,
}

impl KvEventFeed {
    /// Adds a batch in the MessagePack encoding of vLLM or SGLang. Invalid events are counted and skipped.
    pub fn send_encoded(&self, sequence: u64, payload: &[u8]) {
        self.stream.send(Batch::decode(sequence, payload));
    }

    /// Adds a batch that the host has decoded, for example from gRPC.
    pub fn send(&self, sequence: u64, events: Vec<Event>) {
        let mut hasher = Xxh3::new();
        let mut bytes = size_of_val(&events[..]);
        for event in &events {
            let (hashes, tokens) = match event {
                Event::Stored(stored) => (&stored.hashes[..], &stored.tokens[..]),
                Event::Removed(removed) => (&removed.hashes[..], &[][..]),
                Event::Cleared | Event::Unknown => continue,
            };
            (hashes, tokens).hash(&mut hasher);
            bytes += size_of_val(hashes) + size_of_val(tokens);
        }

        self.stream.send(Batch {
            seq: sequence,
            fingerprint: hasher.finish(),
            ts: SystemTime::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .as_secs_f64(),
            events,
            bytes,
            ..Batch::default()
        });
    }
}

impl Drop for KvEventFeed {
    fn drop(&mut self) {
        let Some(feeds) = self.feeds.upgrade() else {
            return;
        };

        let mut streams = feeds.0.lock();
        if streams.get(&self.worker) == Some(&self.stream) {
            streams.remove(&self.worker);
            self.changes.send_replace(());
        }
    }
}

/// The streams that the host currently feeds.
#[derive(Default)]
pub(crate) struct OpenFeeds(Mutex<BTreeMap<WorkerId, EventStream>>);

impl OpenFeeds {
    /// Opens a feed. `changes` is signalled now and when it closes.
    pub(crate) fn open(
        self: &Arc<Self>,
        worker: &WorkerId,
        changes: &watch::Sender<()>,
    ) -> KvEventFeed {
        let stream = EventStream {
            live: broadcast::Sender::new(BATCHES_MAX),
            recent: Arc::default(),
        };
        self.0.lock().insert(worker.clone(), stream.clone());
        changes.send_replace(());

        KvEventFeed {
            worker: worker.clone(),
            stream,
            feeds: Arc::downgrade(self),
            changes: changes.clone(),
        }
    }

    pub(super) fn stream(&self, worker: &WorkerId) -> Option<EventStream> {
        self.0.lock().get(worker).cloned()
    }
}

/// The batches of one feed.
#[derive(Clone, Debug)]
pub(super) struct EventStream {
    live: broadcast::Sender<Arc<Batch>>,
    recent: Arc<Mutex<VecDeque<Arc<Batch>>>>,
}

impl EventStream {
    fn send(&self, batch: Batch) {
        let batch = Arc::new(batch);
        let mut recent = self.recent.lock();

        // The sequence starts over when the engine restarts.
        if recent.back().is_some_and(|last| batch.seq <= last.seq) {
            recent.clear();
        }
        let mut bytes: usize = recent.iter().map(|batch| batch.bytes).sum();
        while bytes > RECENT_BYTES_MAX || recent.len() >= BATCHES_MAX {
            bytes -= recent.pop_front().map_or(0, |oldest| oldest.bytes);
        }
        recent.push_back(Arc::clone(&batch));

        // There is no receiver while other gateways publish this worker's events.
        let _ = self.live.send(batch);
    }

    pub(super) fn subscribe(&self) -> broadcast::Receiver<Arc<Batch>> {
        self.live.subscribe()
    }

    /// Returns the kept batches from a sequence number on.
    pub(super) fn replay(&self, from_seq: u64) -> Vec<Batch> {
        let recent = self.recent.lock();
        let wanted = recent.iter().filter(|batch| batch.seq >= from_seq);
        wanted.map(|batch| Batch::clone(batch)).collect()
    }
}

impl PartialEq for EventStream {
    fn eq(&self, other: &Self) -> bool {
        self.live.same_channel(&other.live)
    }
}

impl Eq for EventStream {}
