//! Detects unstable prefixes: prompts that repeat earlier text after a difference near the start, such as a timestamp.
//! A prefix cache cannot reuse anything after that difference.
//!
//! The detector samples prompts, fingerprints each 64-byte window, and remembers the fingerprints in a fixed-size
//! table. It stores no text, and its CPU and memory use are bounded regardless of traffic (I9).

use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU64, Ordering};

use covey::Api;
use covey_prompt::Fingerprints;
use covey_router::{Decision, mix};
use parking_lot::Mutex;

/// The table size, which is enough for 8 MB of uncached text.
const TABLE_ENTRIES: usize = 1 << 17;
/// The minimum interval between samples.
const PAUSE_US_MIN: u64 = 50_000;
/// Lengthens the interval after a large sample, which limits hashing to 0.5 MB of text per second.
const PAUSE_US_PER_HASH: u64 = 128;
/// Only the lowest fingerprint in each group of windows is looked up, as in winnowing. If the text has shifted, that
/// minimum is almost always still the fingerprint of some window.
const WINDOWS_PER_GROUP: usize = 4;

/// Samples prompts and measures how much of their uncached text was seen before.
#[derive(Debug, Default)]
pub(crate) struct RepeatDetector {
    next_sample_us: AtomicU64,
    /// A direct-mapped table of fingerprint tags, allocated on first use. Collisions overwrite older entries.
    seen: Mutex<Vec<u32>>,
}

impl RepeatDetector {
    /// Returns the fingerprints of a body if a sample is due.
    pub(crate) fn sample(&self, api: Api, body: &[u8], now_us: u64) -> Option<Fingerprints> {
        // Advance the deadline atomically, so that only one concurrent request takes the sample.
        let claim = |next_sample_us| (now_us >= next_sample_us).then_some(now_us + PAUSE_US_MIN);
        self.next_sample_us
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, claim)
            .ok()?;

        // A panic while parsing the prompt must not fail the request (I11).
        let sample = catch_unwind(|| Fingerprints::from_body(api, body)).ok()?;
        self.next_sample_us.fetch_max(
            now_us + PAUSE_US_PER_HASH * sample.hashes.len() as u64,
            Ordering::Relaxed,
        );
        Some(sample)
    }

    /// Returns the fraction of a prompt that the tenant sent before, but that lies beyond the prefix any worker has
    /// cached. Returns `None` if the decision has no information about that prefix.
    pub(super) fn compare(
        &self,
        tenant_hash: u64,
        sample: &Fingerprints,
        decision: &Decision,
    ) -> Option<f64> {
        let known_fraction =
            decision.miss_evidence?.known_tokens as f64 / decision.prompt_tokens.max(1) as f64;
        Some(self.repeated_fraction(tenant_hash, sample, known_fraction))
    }

    /// Skips the first `known_fraction` of the prompt, looks up the remaining fingerprints, and then remembers them.
    /// Returns the estimated fraction of all sampled windows that were repeats.
    fn repeated_fraction(
        &self,
        tenant_hash: u64,
        sample: &Fingerprints,
        known_fraction: f64,
    ) -> f64 {
        let known_windows = (known_fraction * sample.windows as f64).ceil() as usize;
        let uncached = sample.hashes.get(known_windows..).unwrap_or_default();

        let mut seen = self.seen.lock();
        seen.resize(TABLE_ENTRIES, 0);

        let repeated_groups = uncached
            .chunks_exact(WINDOWS_PER_GROUP)
            .filter_map(|group| group.iter().flatten().min())
            .map(|fingerprint| Self::table_entry(tenant_hash, *fingerprint))
            .filter(|(index, tag)| seen[*index] == *tag)
            .count();

        for fingerprint in uncached.iter().flatten() {
            let (index, tag) = Self::table_entry(tenant_hash, *fingerprint);
            seen[index] = tag;
        }

        (WINDOWS_PER_GROUP * repeated_groups) as f64 / sample.hashes.len().max(1) as f64
    }

    /// Returns a fingerprint's table index and tag. Mixing in the tenant keeps different tenants' text from matching.
    fn table_entry(tenant_hash: u64, fingerprint: u64) -> (usize, u32) {
        let hash = mix(fingerprint ^ tenant_hash);
        (hash as usize % TABLE_ENTRIES, (hash >> 32) as u32)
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

    fn share(repeats: &RepeatDetector, tenant_hash: u64, text: &str, known_fraction: f64) -> f64 {
        let body =
            serde_json::json!({"messages": [{"role": "system", "content": text}]}).to_string();
        repeats.repeated_fraction(
            tenant_hash,
            &Fingerprints::from_body(Api::Chat, body.as_bytes()),
            known_fraction,
        )
    }

    #[test]
    fn the_same_text_is_found_after_a_difference_of_any_length() {
        for shift in 0..70 {
            let repeats = RepeatDetector::default();
            assert_eq!(share(&repeats, 1, &words(1), 0.0), 0.0);
            let found = share(&repeats, 1, &("7".repeat(shift) + &words(1)), 0.0);
            assert!(found > 0.75, "{shift}: {found}");
        }
    }

    #[test]
    fn other_texts_other_keys_and_cached_prefixes_are_no_repeats() {
        let repeats = RepeatDetector::default();
        share(&repeats, 1, &words(1), 0.0);
        assert_eq!(share(&repeats, 1, &words(2), 0.0), 0.0);
        assert_eq!(share(&repeats, 2, &words(1), 0.0), 0.0);
        assert!(share(&repeats, 1, &(words(1) + &words(3)), 0.5) < 0.02);
    }

    #[test]
    fn samples_do_not_grow_with_the_traffic() {
        let repeats = RepeatDetector::default();
        assert_eq!(
            (0..10_000)
                .filter_map(|nth| repeats.sample(Api::Chat, b"{}", nth * 100))
                .count(),
            20
        );
    }
}
