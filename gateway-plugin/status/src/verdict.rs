//! The two verdicts: whether requests are served, and whether the replicas have converged.
//!
//! Both follow the incidents, which have hysteresis. [`StableVerdict`] also skips the states in between, so that one
//! fault changes a verdict twice. Upholds I12: a verdict becomes `converged` only with recent exchanges from all peers,
//! and is `unknown` without data.

use serde::{Deserialize, Serialize};

use crate::hysteresis::Hysteresis;

/// Largest age of a usable status or snapshot in milliseconds.
pub const SILENT_MS_MAX: u64 = 3_000;
/// Milliseconds for which a state in between must last before it is shown. After a partition, gateways reconnect within
/// this time.
const BETWEEN_MS: u64 = 8_000;
/// Milliseconds for which some requests must fail before this is the verdict. If all workers have died, that is known
/// by then.
const FAILING_MS: u64 = 3_000;

/// Whether the replicas have converged, the best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Verdict {
    /// All gateways are connected and clean, and their replicas are equal except for ops in flight.
    Converged,
    /// All gateways are connected, but one is joining, being repaired, or missing ops.
    Converging,
    /// The mesh works, but a gateway is missing or refused, a clock is wrong, or settings differ.
    Degraded,
    /// Gateways cannot reach each other.
    Partitioned,
    /// Two clean replicas have applied the same ops and differ. This is a defect.
    Diverged,
    /// The state cannot be determined.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Verdict {
    /// Returns the name used in snapshots, metrics and texts.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Whether requests are served, the best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Serving {
    /// Workers are available, and fewer than 5 % of the requests fail.
    Served,
    /// No worker is available and none has failed: they start, are drained or sleep.
    Waiting,
    /// Requests are served, but they wait for long or miss the SLO.
    Slow,
    /// Some requests fail, or some models have no worker.
    Failing,
    /// All requests fail.
    Outage,
    /// No gateway reports its requests.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Serving {
    /// Returns the name used in snapshots, metrics and texts.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The verdict about requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServingView {
    /// The verdict.
    pub word: Serving,
    /// Its reason, as a sentence.
    pub why: String,
    /// Time of the last change of `word`.
    pub since_ms: u64,
}

/// A verdict with rules for its changes.
pub(super) trait Delayed: Copy + Default + Ord {
    /// Returns the milliseconds for which the state must differ from `self` before `next` is shown.
    fn delay_ms(self, next: Self) -> u64;
}

impl Delayed for Verdict {
    fn delay_ms(self, next: Self) -> u64 {
        match (self, next) {
            (Self::Unknown, _) | (_, Self::Converged) => 0,
            (_, Self::Converging) => BETWEEN_MS,
            _ if next < self => BETWEEN_MS,
            _ => 0,
        }
    }
}

impl Delayed for Serving {
    fn delay_ms(self, next: Self) -> u64 {
        match (self, next) {
            (Self::Outage, Self::Failing | Self::Waiting) | (Self::Served, Self::Waiting) => {
                BETWEEN_MS
            }
            (Self::Served, Self::Failing) => FAILING_MS,
            _ => 0,
        }
    }
}

/// A verdict after hysteresis, with the last reason that was given for it.
#[derive(Debug, Default)]
pub(super) struct StableVerdict<W> {
    pub(super) word: Hysteresis<W>,
    pub(super) why: String,
}

impl<W: Delayed> StableVerdict<W> {
    pub(super) fn update(&mut self, now_ms: u64, word: W, why: String) {
        self.word
            .update(now_ms, word, self.word.value.delay_ms(word));
        if self.word.is_current() {
            self.why = why;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdicts that are shown for states that each last some seconds.
    fn shown<W: Delayed>(states: &[(W, u64)]) -> Vec<W> {
        let (mut verdict, mut shown) = (StableVerdict::default(), Vec::new());
        for (word, seconds) in states {
            for _ in 0..*seconds {
                verdict.update(shown.len() as u64 * 1_000, *word, String::new());
                shown.push(verdict.word.value);
            }
        }
        shown.dedup();
        shown
    }

    #[test]
    fn short_states_in_between_are_skipped_and_lasting_ones_are_shown() {
        use Verdict::{Converged, Converging, Degraded, Partitioned};
        let partition = [
            (Converged, 1),
            (Converging, 3),
            (Partitioned, 20),
            (Degraded, 2),
            (Converging, 4),
            (Converged, 1),
        ];
        assert_eq!(shown(&partition), [Converged, Partitioned, Converged]);
        let lasting = [
            (Converged, 1),
            (Converging, 10),
            (Partitioned, 1),
            (Degraded, 10),
        ];
        assert_eq!(
            shown(&lasting),
            [Converged, Converging, Partitioned, Degraded]
        );

        use Serving::{Failing, Outage, Served, Waiting};
        let outage = [
            (Served, 1),
            (Waiting, 1),
            (Failing, 1),
            (Outage, 20),
            (Failing, 3),
            (Served, 1),
        ];
        assert_eq!(shown(&outage), [Served, Outage, Served]);
        assert_eq!(shown(&[(Served, 1), (Failing, 5)]), [Served, Failing]);
    }
}
