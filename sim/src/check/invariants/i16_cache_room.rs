//! I16 for admission control: [`CacheUse`] decides from an engine's own requests whether its KV cache clearly has room.
//!
//! Only then is a wait next to a free slot a violation (see [`super::i16_queues`]). The estimate errs on the side of a
//! full cache: a conversation counts with its whole response, and a shared prefix counts once for each conversation.

use std::collections::BTreeMap;

/// The fraction of a cache up to which it clearly has room. Admission control aims for 80 %, and its feedback
/// controller may go well below that after a collapse.
const ROOMY_SHARE: f64 = 0.5;
/// A conversation is live for this many times the time that prefilling the whole cache takes. By the five-minute rule,
/// keeping it for longer than one such time hardly pays.
const LIVE_REFILLS: u64 = 2;
/// The shortest time for which a conversation is live, which covers the gateways' delays.
const LIVE_US_MIN: u64 = 1_000_000;

/// The dimensions of one engine's KV cache.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheSize {
    /// The tokens that certainly fit on the GPU, even if the gateways were told a smaller size.
    pub(crate) certain_tokens: u64,
    /// The time to prefill the whole cache, or 0 if the clients never reuse a prompt.
    pub(crate) refill_us: u64,
}

/// The conversations that have recently used one engine's cache.
#[derive(Debug, Default)]
pub(crate) struct CacheUse {
    by_session: BTreeMap<usize, Conversation>,
    /// The tokens that fit before the cache stops having clear room. Negative if it has none.
    spare_tokens: f64,
}

#[derive(Debug)]
struct Conversation {
    tokens: u64,
    used_us: u64,
}

impl CacheUse {
    /// Records that a session's request, with `tokens` in its prompt and response, is on the engine.
    pub(crate) fn record(&mut self, session: usize, tokens: u64, now_us: u64) {
        let conversation = Conversation {
            tokens,
            used_us: now_us,
        };
        self.by_session.insert(session, conversation);
    }

    /// Forgets the conversations that are no longer live, and measures the rest.
    pub(crate) fn measure(&mut self, size: CacheSize, now_us: u64) {
        let live_us = (LIVE_REFILLS * size.refill_us).max(LIVE_US_MIN);
        self.by_session
            .retain(|_, conversation| now_us < conversation.used_us + live_us);

        let conversations = self.by_session.values();
        let live_tokens: u64 = conversations.map(|conversation| conversation.tokens).sum();
        self.spare_tokens = ROOMY_SHARE * size.certain_tokens as f64 - live_tokens as f64;
    }

    /// Returns whether the cache clearly had room for `tokens` more when it was last measured.
    pub(crate) fn has_room_for(&self, tokens: u64) -> bool {
        tokens as f64 <= self.spare_tokens
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conversation_counts_once_and_only_while_it_is_live() {
        let size = CacheSize {
            certain_tokens: 1_000,
            refill_us: 5_000_000,
        };
        let mut cache = CacheUse::default();
        cache.record(1, 200, 0);
        cache.record(1, 300, 1_000_000);

        cache.measure(size, 10_000_000);
        assert!(cache.has_room_for(200) && !cache.has_room_for(201));

        cache.measure(size, 11_000_000);
        assert!(cache.has_room_for(500) && !cache.has_room_for(501));
    }
}
