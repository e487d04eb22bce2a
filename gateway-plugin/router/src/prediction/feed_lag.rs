//! [`FeedLag`] detects that a worker's feed of KV events has fallen behind its engine.
//!
//! When a subscriber is slow or disconnected, the feed simply stops, which looks the same as an idle worker. However,
//! every gateway can tell from the load registers that the engine has finished a prefill. A prefill stores blocks, so
//! the feed must advance at about the same time.

use std::time::Duration;

use crate::clock::{AtomicInstant, Instant};

/// A prefill of this many tokens fills at least one block on most engines.
const COMPUTED_TOKENS_MIN: u64 = 256;
/// How long a prompt's KV events can precede its first token, or its non-streaming response.
const EVENTS_LEAD: Duration = Duration::from_secs(2);

/// When the feed last advanced and when the engine last finished a prefill.
#[derive(Debug, Default)]
pub(crate) struct FeedLag {
    advanced_at: AtomicInstant,
    computed_at: AtomicInstant,
}

impl FeedLag {
    /// Records that the replicated feed has changed.
    pub(crate) fn advanced(&self, now: Instant) {
        self.advanced_at.set(now);
    }

    /// Records that the engine has computed tokens that were not cached.
    pub(crate) fn computed(&self, tokens: u64, now: Instant) {
        if tokens >= COMPUTED_TOKENS_MIN {
            self.computed_at.set(now);
        }
    }

    /// Returns whether the feed has changed at or after `time`.
    pub(crate) fn has_advanced_since(&self, time: Instant) -> bool {
        self.advanced_at.get() >= time
    }

    /// Returns whether the feed has kept up with the latest prefill.
    pub(crate) fn is_current(&self) -> bool {
        self.has_advanced_since(self.computed_at.get() - EVENTS_LEAD)
    }
}
