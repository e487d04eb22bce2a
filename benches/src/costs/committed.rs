//! [`CommittedCounts`]: the instruction counts in `benches/costs.json`.
//!
//! The file works as a ratchet: a count can fall freely, but only rises with a recorded reason. Small regressions
//! therefore accumulate until they fail the check, no matter how often the file is rewritten.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

const TOLERANCE_PERCENT: f64 = 3.0;
/// A whole proxied request includes much more code than the other cases, and several threads.
const PROXY_TOLERANCE_PERCENT: f64 = 5.0;

/// Instructions per operation, by benchmark case.
pub(super) type Counts = BTreeMap<String, u64>;

#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct CommittedCounts {
    /// The compiler and the architecture for which the counts are valid.
    platform: String,
    pub(super) instructions: Counts,
    /// The lowest counts that were ever committed.
    pub(super) lowest: Counts,
    /// A log of accepted increases and platform changes, with their reasons.
    accepted: Vec<String>,
}

/// Returns the change from `before` to `now` in percent, or infinity for a new case.
pub(super) fn percent_change(now: u64, before: Option<&u64>) -> f64 {
    before.map_or(f64::INFINITY, |before| {
        100.0 * (now as f64 / *before as f64 - 1.0)
    })
}

fn tolerance_percent(case: &str) -> f64 {
    if case.starts_with("proxy_") {
        PROXY_TOLERANCE_PERCENT
    } else {
        TOLERANCE_PERCENT
    }
}

impl CommittedCounts {
    /// Fails if any count moved beyond the tolerance in either direction, or was measured on another platform.
    pub(super) fn check(&self, platform: &str, counts: &Counts) -> Result<()> {
        ensure!(
            platform == self.platform,
            "the committed counts are for {}, but this build uses {platform}: select the matching compiler with RUSTUP_TOOLCHAIN",
            self.platform
        );

        let mut failures = Vec::new();
        for (case, &count) in counts {
            let tolerance = tolerance_percent(case);
            if percent_change(count, self.instructions.get(case)).abs() > tolerance {
                failures.push(format!("{case} changed by more than {tolerance} %"));
            }
        }

        ensure!(
            failures.is_empty(),
            "{}: run `make check-costs ARGS=--write` to record lower counts, or use ARGS='--write REASON' for higher counts",
            failures.join(", ")
        );
        Ok(())
    }

    /// Merges in new measurements. Lower counts and new cases are always accepted, and increases within the tolerance
    /// are ignored. A larger increase or a platform change is logged with `reason`, and fails if that is empty.
    pub(super) fn updated(mut self, platform: &str, counts: &Counts, reason: &str) -> Result<Self> {
        let mut needs_reason = Vec::new();
        if platform != self.platform {
            needs_reason.push(format!("{} to {platform}", self.platform));
            self.platform = platform.to_owned();
        }

        for (case, &count) in counts {
            let committed = self.instructions.entry(case.clone()).or_insert(count);
            if percent_change(count, Some(committed)) > tolerance_percent(case) {
                needs_reason.push(format!("{case} from {committed} to {count}"));
                *committed = count;
            } else {
                *committed = count.min(*committed);
            }

            let lowest = self.lowest.entry(case.clone()).or_insert(count);
            *lowest = count.min(*lowest);
        }

        if !needs_reason.is_empty() {
            let changes = needs_reason.join(", ");
            ensure!(
                !reason.is_empty(),
                "these changes need a reason (ARGS='--write REASON'): {changes}"
            );
            self.accepted.push(format!("{changes}: {reason}"));
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(count: u64) -> Counts {
        [("case".to_owned(), count)].into()
    }

    fn written(history: &[u64]) -> Result<CommittedCounts> {
        history
            .iter()
            .try_fold(CommittedCounts::default(), |committed, count| {
                committed.updated("", &counts(*count), "")
            })
    }

    #[test]
    fn small_increases_add_up_although_each_is_written() -> Result<()> {
        let committed = written(&[150, 100, 102])?;
        committed.check("", &counts(102))?;
        assert!(committed.check("", &counts(104)).is_err());
        assert!(written(&[100, 102, 104]).is_err());
        Ok(())
    }

    #[test]
    fn an_accepted_increase_stays_visible() -> Result<()> {
        let committed = written(&[100])?.updated("", &counts(120), "lanes")?;
        assert_eq!(committed.accepted, ["case from 100 to 120: lanes"]);
        assert_eq!(committed.lowest, counts(100));
        committed.check("", &counts(120))
    }

    #[test]
    fn a_proxied_request_needs_a_reason_above_five_percent() -> Result<()> {
        let proxy_counts = |count| Counts::from([("proxy_5kb".to_owned(), count)]);
        let committed = CommittedCounts::default().updated("", &proxy_counts(100), "")?;

        committed.check("", &proxy_counts(104))?;
        assert!(committed.check("", &proxy_counts(106)).is_err());
        assert!(committed.updated("", &proxy_counts(106), "").is_err());
        Ok(())
    }

    #[test]
    fn another_compiler_does_not_pass() -> Result<()> {
        let committed = written(&[100])?;
        assert!(committed.check("other", &counts(100)).is_err());
        assert!(committed.updated("other", &counts(100), "").is_err());
        Ok(())
    }
}
