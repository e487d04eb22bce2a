//! [`FeedLag`] detects that a worker's feed of KV events has fallen behind its engine.
//!
//! When a subscriber is slow or disconnected, the feed simply stops, which looks the same as an idle worker. However,
//! every gateway can tell from the load registers that the engine has finished a prefill. A prefill stores blocks, so
//! the feed must advance at about the same time.

use std::sync::atomic::{AtomicU64, Ordering};

/// A prefill of this many tokens fills at least one block on most engines.
const COMPUTED_TOKENS_MIN: u64 = 256;
/// How long a prompt's KV events can precede its first token, or its non-streaming response.
const EVENTS_LEAD_US: u64 = 2_000_000;

/// When the feed last advanced and when the engine last finished a prefill, on the router's clock.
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

    /// Returns whether the feed has changed at or after the time `us`.
    pub(crate) fn has_advanced_since(&self, us: u64) -> bool {
        self.advanced_us.load(Ordering::Relaxed) >= us
    }

    /// Returns whether the feed has kept up with the latest prefill.
    pub(crate) fn is_current(&self) -> bool {
        let computed_us = self.computed_us.load(Ordering::Relaxed);
        self.has_advanced_since(computed_us.saturating_sub(EVENTS_LEAD_US))
    }
}
