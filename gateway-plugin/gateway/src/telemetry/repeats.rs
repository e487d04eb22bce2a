//! [`Repeats`]: finds prompts that repeat earlier ones after a difference, such as a timestamp. No cache can hit there.
//!
//! It reads a sample of the prompts, and stores only hashes. Its time and memory do not depend on the traffic (I9).

use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU64, Ordering};

use covey::Api;
use covey_prompt::Fingerprints;
use covey_router::{Decision, mix};
use parking_lot::Mutex;

/// Stored hashes: those of 8 MB of text that was not cached.
const ENTRIES: usize = 1 << 17;
/// Pause after a sample: the shortest one, and that for each hash. So at most 0.5 MB of text are hashed per second.
const PAUSE_US_MIN: u64 = 50_000;
const PAUSE_US_PER_HASH: u64 = 128;
/// Windows of which the lowest hash is looked up. In a shifted text, it is nearly always the lowest of a window, too.
const GROUP: usize = 4;

/// The sampler of a gateway.
#[derive(Debug, Default)]
pub(crate) struct Repeats {
    next_us: AtomicU64,
    /// Empty until the first sample. New entries replace old ones.
    seen: Mutex<Vec<u32>>,
}

impl Repeats {
    /// Returns the fingerprints of a body if a sample is due.
    pub(crate) fn sample(&self, api: Api, body: &[u8], now_us: u64) -> Option<Fingerprints> {
        let claim = |next_us| (now_us >= next_us).then_some(now_us + PAUSE_US_MIN);
        self.next_us
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, claim)
            .ok()?;
        // A fault in reading a prompt must not fail its request (I11).
        let sample = catch_unwind(|| Fingerprints::of(api, body)).ok()?;
        self.next_us.fetch_max(
            now_us + PAUSE_US_PER_HASH * sample.hashes.len() as u64,
            Ordering::Relaxed,
        );
        Some(sample)
    }

    /// Returns the share of a prompt that follows its known prefix, and that earlier prompts of the key had.
    pub(super) fn compare(
        &self,
        key: u64,
        sample: &Fingerprints,
        decision: &Decision,
    ) -> Option<f64> {
        let known = decision.origin?.known_tokens as f64 / decision.prompt_tokens.max(1) as f64;
        Some(self.repeated_share(key, sample, known))
    }

    fn repeated_share(&self, key: u64, sample: &Fingerprints, known_share: f64) -> f64 {
        let rest = sample
            .hashes
            .get((known_share * sample.windows as f64).ceil() as usize..)
            .unwrap_or_default();
        let entry = |hash: &u64| {
            let hash = mix(hash ^ key);
            (hash as usize % ENTRIES, (hash >> 32) as u32)
        };
        let mut seen = self.seen.lock();
        seen.resize(ENTRIES, 0);
        let lowest = rest
            .chunks_exact(GROUP)
            .filter_map(|group| group.iter().flatten().min());
        let repeated = lowest
            .map(entry)
            .filter(|(at, tag)| seen[*at] == *tag)
            .count();
        rest.iter()
            .flatten()
            .map(entry)
            .for_each(|(at, tag)| seen[at] = tag);
        (GROUP * repeated) as f64 / sample.hashes.len().max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(seed: u64) -> String {
        (0..2_000)
            .map(|nth| format!("w{} ", mix(seed << 20 | nth) % 500))
            .collect()
    }

    fn share(repeats: &Repeats, key: u64, text: &str, known_share: f64) -> f64 {
        let body =
            serde_json::json!({"messages": [{"role": "system", "content": text}]}).to_string();
        repeats.repeated_share(
            key,
            &Fingerprints::of(Api::Chat, body.as_bytes()),
            known_share,
        )
    }

    #[test]
    fn the_same_text_is_found_after_a_difference_of_any_length() {
        for shift in 0..70 {
            let repeats = Repeats::default();
            assert_eq!(share(&repeats, 1, &words(1), 0.0), 0.0);
            let found = share(&repeats, 1, &("7".repeat(shift) + &words(1)), 0.0);
            assert!(found > 0.75, "{shift}: {found}");
        }
    }

    #[test]
    fn other_texts_other_keys_and_cached_prefixes_are_no_repeats() {
        let repeats = Repeats::default();
        share(&repeats, 1, &words(1), 0.0);
        assert_eq!(share(&repeats, 1, &words(2), 0.0), 0.0);
        assert_eq!(share(&repeats, 2, &words(1), 0.0), 0.0);
        assert!(share(&repeats, 1, &(words(1) + &words(3)), 0.5) < 0.02);
    }

    #[test]
    fn samples_do_not_grow_with_the_traffic() {
        let repeats = Repeats::default();
        assert_eq!(
            (0..10_000)
                .filter_map(|nth| repeats.sample(Api::Chat, b"{}", nth * 100))
                .count(),
            20
        );
    }
}
