//! Tracks how busy one worker is, and how many more requests it can take.
//!
//! This state belongs to the worker rather than to a pool's [scheduler](crate::scheduler), because a worker can serve
//! several pools and must still have a single concurrency limit. The other gateways' load is in [`crate::index`].

mod adapter_load;
mod announced;
mod capacity;
mod concurrency_limit;
mod decoding;
mod external_load;
mod kv_controller;
mod kv_meter;
mod kv_usage;
mod largest_batch;
mod progress;
mod reservations;

use covey_mesh::input::Load;
use parking_lot::Mutex;

use self::announced::AnnouncedHashes;
pub(crate) use self::capacity::{Capacity, Scrape, SlotClass, SlotQuery};
pub use self::concurrency_limit::concurrency_limit;
pub(crate) use self::decoding::Decoding;
pub(crate) use self::external_load::Averages;
use self::external_load::ExternalLoad;
pub(crate) use self::kv_controller::{Control, KvController};
pub(crate) use self::kv_meter::{PlacedPrompt, Reading};
pub(crate) use self::largest_batch::LargestBatch;
pub(crate) use self::progress::PrefillRate;
use self::progress::Progress;
pub(crate) use self::reservations::ReservationId;
use crate::clock::Instant;

/// This gateway's requests at one worker, and its estimates of the worker's speed.
#[derive(Debug, Default)]
pub(crate) struct WorkerLoad {
    /// No other lock may be taken while this one is held.
    pub(crate) capacity: Mutex<Capacity>,
    pub(crate) announced: Mutex<AnnouncedHashes>,
    /// The number of open WebSocket sessions. They hold no reservation.
    pub(crate) websockets: Mutex<u32>,
    pub(crate) progress: Progress,
    pub(crate) external: ExternalLoad,
}

impl WorkerLoad {
    /// Returns the sum of this gateway's reservations.
    pub(crate) fn own(&self) -> Load {
        self.capacity.lock().reservations.total()
    }

    /// Returns the load that the worker reports but no connected gateway has sent. `accounted` is the number of tokens
    /// that the gateways have queued there.
    pub(crate) fn external(&self, accounted: u64, pool: &PrefillRate, now: Instant) -> Load {
        self.external.remaining(accounted, now, |elapsed| {
            self.progress.tokens_in(elapsed, pool)
        })
    }
}
