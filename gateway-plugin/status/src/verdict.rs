//! The two top-level health verdicts: whether requests are being served, and whether the replicas have converged.
//!
//! Both are derived from incidents, which are already debounced. [`StableVerdict`] also skips brief transitional
//! states, so that a fault changes a verdict only twice: when it starts and when it ends.
//!
//! The verdict is `converged` only if every peer was heard from recently, and `unknown` if there is no data. This
//! upholds I12: a displayed value is either current or shown as unknown.

use serde::{Deserialize, Serialize};

use crate::hysteresis::Hysteresis;

/// Maximum age of a usable status or snapshot, in milliseconds.
pub const SILENT_MS_MAX: u64 = 3_000;
/// How long a transitional state must last before it is shown. Gateways reconnect within this time after a partition.
const TRANSITION_MS: u64 = 8_000;

/// Whether the replicas have converged. Ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(rename_all = "lowercase")]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Verdict {
    /// All gateways are connected, and their replicas are equal apart from updates in flight.
    Converged,
    /// All gateways are connected, but one is joining, being repaired, or missing updates.
    Converging,
    /// The mesh works, but a gateway is missing or refused, or settings differ.
    Degraded,
    /// Gateways cannot reach each other.
    Partitioned,
    /// Two replicas differ although they applied the same updates. This indicates a bug.
    Diverged,
    /// The state cannot be determined.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Verdict {
    /// Returns the name used in snapshots, metrics and command output.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Whether requests are being served. Ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(rename_all = "lowercase")]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Serving {
    /// Workers are available, and fewer than 5 % of the requests fail.
    Served,
    /// No worker is available, but none has failed: they are all starting, drained, disabled or asleep.
    Waiting,
    /// Requests are served, but are queued for too long, miss the SLO, or are much slower than before.
    Slow,
    /// Some requests fail, or some models have no worker.
    Failing,
    /// All requests fail.
    Outage,
    /// No gateway reports its requests, or all of them so far were rejected as invalid.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Serving {
    /// Returns the name used in snapshots, metrics and command output.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The serving verdict, with its reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct ServingView {
    /// The verdict.
    #[serde(rename = "word")]
    pub verdict: Serving,
    /// A one-sentence reason for the verdict.
    #[serde(rename = "why")]
    pub reason: String,
    /// When the verdict last changed.
    pub since_ms: u64,
}

/// A verdict whose transitions are debounced.
pub(super) trait Delayed: Copy + Default + Ord {
    /// Returns how long the observed state must differ from `self` before `next` is shown.
    fn delay_ms(self, next: Self) -> u64;
}

impl Delayed for Verdict {
    fn delay_ms(self, next: Self) -> u64 {
        match (self, next) {
            (Self::Unknown, _) | (_, Self::Converged) => 0,
            (_, Self::Converging) => TRANSITION_MS,
            // A partial improvement is usually just a step on the way to full recovery.
            _ if next < self => TRANSITION_MS,
            _ => 0,
        }
    }
}

impl Delayed for Serving {
    fn delay_ms(self, next: Self) -> u64 {
        match (self, next) {
            (Self::Outage, Self::Failing | Self::Waiting) | (Self::Served, Self::Waiting) => {
                TRANSITION_MS
            }
            _ => 0,
        }
    }
}

/// A debounced verdict, with the latest reason that was given for it.
#[derive(Debug, Default)]
pub(super) struct StableVerdict<W> {
    pub(super) verdict: Hysteresis<W>,
    pub(super) reason: String,
}

impl<W: Delayed> StableVerdict<W> {
    /// Records the observed verdict. While a change is being held back, the previous reason stays too.
    pub(super) fn update(&mut self, now_ms: u64, observed: W, reason: String) {
        let delay_ms = self.verdict.value.delay_ms(observed);
        self.verdict.update(now_ms, observed, delay_ms);
        if self.verdict.is_current() {
            self.reason = reason;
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
                shown.push(verdict.verdict.value);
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
            (Outage, 20),
            (Failing, 3),
            (Served, 1),
        ];
        assert_eq!(shown(&outage), [Served, Outage, Served]);
        assert_eq!(shown(&[(Served, 1), (Failing, 1)]), [Served, Failing]);
    }
}
