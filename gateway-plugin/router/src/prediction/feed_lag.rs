//! [`FeedLag`]: whether the feed of a worker keeps up with its engine.
//!
//! The replica does not show that a subscriber is cut off or slow: the feed just stops. But an engine that computes a
//! prompt stores blocks, and the load registers show that on every gateway.

use std::sync::atomic::{AtomicU64, Ordering};

/// Number of computed tokens that certainly fill a block of most engines.
const COMPUTED_TOKENS_MIN: u64 = 256;
/// Time by which the events of a prompt can precede its first token, or its non-streaming response.
const EVENTS_LEAD_US: u64 = 2_000_000;

/// Times on the router's clock.
#[derive(Debug, Default)]
pub(crate) struct FeedLag {
    advanced_us: AtomicU64,
    computed_us: AtomicU64,
}

impl FeedLag {
    /// Records that the replicated feed has changed.
    pub(crate) fn advanced(&self, now_us: u64) {
        self.advanced_us.store(now_us, Ordering::Relaxed);
    }

    /// Records that the engine has computed tokens that were not cached.
    pub(crate) fn computed(&self, tokens: u64, now_us: u64) {
        if tokens >= COMPUTED_TOKENS_MIN {
            self.computed_us.store(now_us, Ordering::Relaxed);
        }
    }

    pub(crate) fn has_advanced_since(&self, us: u64) -> bool {
        self.advanced_us.load(Ordering::Relaxed) >= us
    }

    /// Returns whether the feed has advanced with the last computed prompt.
    pub(crate) fn is_current(&self) -> bool {
        let computed_us = self.computed_us.load(Ordering::Relaxed);
        self.has_advanced_since(computed_us.saturating_sub(EVENTS_LEAD_US))
    }
}
