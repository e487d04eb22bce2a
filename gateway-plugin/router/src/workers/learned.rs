//! [`Learned`] holds the estimates that are valid for only one incarnation of a worker.
//!
//! A restarted engine may have other flags, and `covey workers forget` may correct its cache size. Both start a new
//! incarnation, so all gateways discard their estimates at about the same time.

use parking_lot::Mutex;

use crate::load::{Control, Decoding, KvController, WorkerLoad};
use crate::prediction::{Corrections, Detector};

/// What this gateway has learned about an engine from its metrics and responses.
#[derive(Debug)]
pub(crate) struct Learned {
    pub(crate) kv_controller: Mutex<KvController>,
    pub(crate) decoding: Mutex<Decoding>,
    pub(crate) corrections: Corrections,
    pub(super) detector: Mutex<Detector>,
}

impl Learned {
    pub(super) fn new(id_hash: u64) -> Self {
        Self {
            kv_controller: Mutex::default(),
            decoding: Mutex::default(),
            corrections: Corrections::new(id_hash),
            detector: Mutex::default(),
        }
    }

    /// Returns the current output of the KV budget's controller.
    pub(crate) fn kv_control(&self) -> Control {
        self.kv_controller.lock().control()
    }

    /// Discards all estimates. That includes the slots and the prefill rate, which are stored in `load` because they are
    /// updated together with the requests in flight.
    pub(super) fn reset(&self, incarnation: u64, load: &WorkerLoad) {
        let Self {
            kv_controller,
            decoding,
            corrections,
            detector,
        } = self;

        kv_controller.lock().reset(incarnation);
        *decoding.lock() = Decoding::default();
        corrections.forget();
        detector.lock().forget();

        load.capacity.lock().forget_limits();
        load.progress.forget_rate();
    }
}
