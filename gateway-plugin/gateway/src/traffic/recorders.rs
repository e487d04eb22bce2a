//! The queues that carry finished requests to `covey trace`.
//!
//! Each recording is a channel with one [`Recorder`] as its receiver and a [`Tap`] per in-flight request as its
//! senders. Both the number of recordings and their memory are bounded (I9). A request never waits for a recorder: if
//! the queue is full, its entry is dropped and counted. While nothing is recording, the overhead is one atomic load per
//! request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use covey_crdt::hash::BlockHash;
use covey_status::trace::TracedRequest;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout_at;

use super::known_blocks::KnownBlocks;

/// Maximum number of concurrent recordings.
pub(crate) const RECORDERS_MAX: usize = 2;
/// Memory limit per queue, enough for 400 requests of 5,000 blocks each.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// Interval between [`Message::Progress`] messages, which double as heartbeats.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A line of the stream from a gateway to a recorder.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    /// The first line, with the ID needed to stop the recording.
    Start(u64),
    /// A finished request, with the mesh's block hashes and an arrival time relative to the start of the stream.
    Request(TracedRequest),
    Progress(Progress),
    /// The last line: the recording was stopped, and all its requests have ended.
    End(Progress),
}

/// How many of a recording's requests were dropped, and how many are still in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) dropped: u64,
    pub(crate) in_flight: u64,
}

/// The running recordings of a gateway.
#[derive(Debug)]
pub(crate) struct Recorders {
    /// Whether `taps` is non-empty, so that requests can skip the lock.
    is_active: AtomicBool,
    taps: Mutex<Vec<Tap>>,
    /// One permit per recording. A stopped recording keeps its permit until its stream ends.
    permits: Arc<Semaphore>,
    next_id: AtomicU64,
}

impl Default for Recorders {
    fn default() -> Self {
        Self {
            is_active: AtomicBool::new(false),
            taps: Mutex::default(),
            permits: Arc::new(Semaphore::new(RECORDERS_MAX)),
            next_id: AtomicU64::new(0),
        }
    }
}

impl Recorders {
    /// Starts a recording. Returns `None` if there are [`RECORDERS_MAX`] already.
    pub(crate) fn start(self: &Arc<Self>) -> Option<Recorder> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;

        let (sender, receiver) = mpsc::unbounded_channel();
        let tap = Tap {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            started: Instant::now(),
            sender,
            free_bytes: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)),
            dropped: Arc::default(),
        };
        let recorder = Recorder {
            recorders: Arc::clone(self),
            id: tap.id,
            receiver,
            dropped: Arc::clone(&tap.dropped),
            known: KnownBlocks::default(),
            progress_at: tap.started + PROGRESS_INTERVAL,
            has_ended: false,
            _permit: permit,
        };

        self.update_taps(|taps| taps.push(tap));
        Some(recorder)
    }

    /// Stops recording new requests. The stream ends once the in-flight requests have finished.
    pub(crate) fn stop(&self, id: u64) {
        self.update_taps(|taps| taps.retain(|tap| tap.id != id));
    }

    /// Stops all recordings.
    pub(crate) fn stop_all(&self) {
        self.update_taps(Vec::clear);
    }

    /// Returns the taps for a newly arrived request, or `None` if nothing is recording.
    pub(crate) fn taps(&self) -> Option<Vec<Tap>> {
        let is_active = self.is_active.load(Ordering::Relaxed);
        is_active.then(|| self.taps.lock().clone())
    }

    fn update_taps(&self, change: impl FnOnce(&mut Vec<Tap>)) {
        let mut taps = self.taps.lock();
        change(&mut taps);
        self.is_active.store(!taps.is_empty(), Ordering::Relaxed);
    }
}

/// The sending end of a queue. Each recorded request has a clone until it ends.
#[derive(Clone, Debug)]
pub(crate) struct Tap {
    id: u64,
    started: Instant,
    /// The channel is bounded in bytes by `free_bytes`, rather than by its number of messages.
    sender: mpsc::UnboundedSender<Queued>,
    free_bytes: Arc<Semaphore>,
    dropped: Arc<AtomicU64>,
}

impl Tap {
    /// Queues a finished request with the block hashes of its prompt and response, or drops it if the queue is full.
    pub(crate) fn send(self, arrived: Instant, request: &TracedRequest, chain: &Arc<[BlockHash]>) {
        let model_bytes = request.model.as_ref().map_or(0, String::len);
        let bytes = size_of::<Queued>() + model_bytes + size_of_val(&**chain);
        let Ok(memory) = self.free_bytes.try_acquire_many_owned(bytes as u32) else {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        };

        let at_us = arrived.saturating_duration_since(self.started).as_micros() as u64;
        // This fails only if the recorder has disconnected.
        let _ = self.sender.send(Queued {
            request: TracedRequest {
                at_us,
                ..request.clone()
            },
            chain: Arc::clone(chain),
            _memory: memory,
        });
    }
}

#[derive(Debug)]
struct Queued {
    request: TracedRequest,
    chain: Arc<[BlockHash]>,
    _memory: OwnedSemaphorePermit,
}

/// The receiving end of a queue. Dropping it ends the recording.
#[derive(Debug)]
pub(crate) struct Recorder {
    recorders: Arc<Recorders>,
    pub(crate) id: u64,
    receiver: mpsc::UnboundedReceiver<Queued>,
    dropped: Arc<AtomicU64>,
    known: KnownBlocks,
    progress_at: Instant,
    has_ended: bool,
    _permit: OwnedSemaphorePermit,
}

impl Recorder {
    /// Waits for the next message. Returns `None` after [`Message::End`].
    pub(crate) async fn next(&mut self) -> Option<Message> {
        if self.has_ended {
            return None;
        }

        // Check the deadline first, or a queue that is never empty would starve the progress messages.
        if Instant::now() < self.progress_at
            && let Ok(queued) = timeout_at(self.progress_at.into(), self.receiver.recv()).await
        {
            self.has_ended = queued.is_none();
            return Some(match queued {
                Some(queued) => Message::Request(self.with_new_blocks(queued)),
                None => Message::End(self.progress()),
            });
        }

        self.progress_at = Instant::now() + PROGRESS_INTERVAL;
        Some(Message::Progress(self.progress()))
    }

    /// Adds the blocks that this recording has not seen yet, and their parent block, to a request.
    fn with_new_blocks(&mut self, queued: Queued) -> TracedRequest {
        let (parent, blocks) = self.known.split(queued.chain.iter().map(|block| block.0));
        TracedRequest {
            parent,
            blocks,
            ..queued.request
        }
    }

    fn progress(&self) -> Progress {
        // Every sender belongs to an in-flight request, except for the one registered while the recording is active.
        let taps = self.recorders.taps.lock();
        let registered = taps.iter().filter(|tap| tap.id == self.id).count();
        Progress {
            dropped: self.dropped.load(Ordering::Relaxed),
            in_flight: (self.receiver.sender_strong_count() - registered) as u64,
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.recorders.stop(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_beyond_the_memory_of_a_slow_recorder_are_dropped_and_counted() {
        let recorders = Arc::new(Recorders::default());
        let mut recorder = recorders.start().expect("a free slot");
        let chain: Arc<[BlockHash]> = (0..5_000).map(BlockHash).collect();
        for tap in (0..1_000).flat_map(|_| recorders.taps()).flatten() {
            tap.send(Instant::now(), &TracedRequest::default(), &chain);
        }
        recorders.stop(recorder.id);
        let (mut requests, mut blocks, mut dropped) = (0, 0, 0);
        while let Some(message) = recorder.next().await {
            match message {
                Message::Request(request) => {
                    requests += 1;
                    blocks += request.blocks.len();
                }
                Message::End(progress) => dropped = progress.dropped,
                Message::Start(_) | Message::Progress(_) => {}
            }
        }
        assert!((400..420).contains(&requests), "{requests}");
        assert_eq!((requests + dropped, blocks), (1_000, 5_000));
    }

    #[test]
    fn a_recorder_that_disconnects_frees_its_slot_and_costs_nothing() {
        let recorders = Arc::new(Recorders::default());
        let all: Vec<_> = std::iter::from_fn(|| recorders.start()).take(9).collect();
        assert_eq!(all.len(), RECORDERS_MAX);
        drop(all);
        assert!(recorders.taps().is_none() && recorders.start().is_some());
    }
}
