//! [`Baseline`]: the committed instruction counts.
//!
//! A count only rises with a recorded reason, and its lowest value stays visible. So small increases add up until they
//! fail the check, however often the file is written.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

const TOLERANCE_PERCENT: f64 = 3.0;
/// A whole proxied request includes much more code than the other cases, and several threads.
const PROXY_TOLERANCE_PERCENT: f64 = 5.0;

/// Instructions of one operation, by case.
pub(super) type Counts = BTreeMap<String, u64>;

#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Baseline {
    /// The compiler and the architecture for which the counts are valid.
    platform: String,
    pub(super) instructions: Counts,
    /// The lowest counts that were ever committed.
    pub(super) lowest: Counts,
    /// The accepted increases and changes of the platform, with their reasons.
    accepted: Vec<String>,
}

/// Returns the change from `before` to `now`. It is infinite for a new case.
pub(super) fn percent(now: u64, before: Option<&u64>) -> f64 {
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

impl Baseline {
    /// Fails if the counts differ by more than the tolerance, or cannot be compared.
    pub(super) fn check(&self, platform: &str, counts: &Counts) -> Result<(), String> {
        if platform != self.platform {
            return Err(format!(
                "the baseline is for {}, and this is {platform}: select its compiler with RUSTUP_TOOLCHAIN",
                self.platform
            ));
        }
        let changed: Vec<_> = counts
            .iter()
            .filter(|(case, now)| {
                percent(**now, self.instructions.get(*case)).abs() > tolerance_percent(case)
            })
            .map(|(case, _)| format!("{case} changed by more than {} %", tolerance_percent(case)))
            .collect();
        if changed.is_empty() {
            return Ok(());
        }
        Err(format!(
            "{}: `make check-costs ARGS=--write` records lower counts, and ARGS='--write REASON' higher ones",
            changed.join(", ")
        ))
    }

    /// Returns the baseline with lower counts and new cases. Another platform, or an increase beyond the tolerance,
    /// needs a reason. An increase within the tolerance is not written.
    pub(super) fn updated(
        mut self,
        platform: &str,
        counts: &Counts,
        reason: &str,
    ) -> Result<Self, String> {
        let mut changes = Vec::new();
        if platform != self.platform {
            changes.push(format!("{} to {platform}", self.platform));
            self.platform = platform.to_owned();
        }
        for (case, &now) in counts {
            let committed = self.instructions.entry(case.clone()).or_insert(now);
            if percent(now, Some(committed)) > tolerance_percent(case) {
                changes.push(format!("{case} from {committed} to {now}"));
                *committed = now;
            }
            *committed = now.min(*committed);
            let lowest = self.lowest.entry(case.clone()).or_insert(now);
            *lowest = now.min(*lowest);
        }
        if !changes.is_empty() {
            let changes = changes.join(", ");
            if reason.is_empty() {
                return Err(format!(
                    "this needs a reason (ARGS='--write REASON'): {changes}"
                ));
            }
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

    fn written(history: &[u64]) -> Result<Baseline, String> {
        history
            .iter()
            .try_fold(Baseline::default(), |baseline, count| {
                baseline.updated("", &counts(*count), "")
            })
    }

    #[test]
    fn small_increases_add_up_although_each_is_written() -> Result<(), String> {
        let baseline = written(&[150, 100, 102])?;
        baseline.check("", &counts(102))?;
        assert!(baseline.check("", &counts(104)).is_err());
        assert!(written(&[100, 102, 104]).is_err());
        Ok(())
    }

    #[test]
    fn an_accepted_increase_stays_visible() -> Result<(), String> {
        let baseline = written(&[100])?.updated("", &counts(120), "lanes")?;
        assert_eq!(baseline.accepted, ["case from 100 to 120: lanes"]);
        assert_eq!(baseline.lowest, counts(100));
        baseline.check("", &counts(120))
    }

    #[test]
    fn a_proxied_request_needs_a_reason_above_five_percent() -> Result<(), String> {
        let proxy_counts = |count| Counts::from([("proxy_5kb".to_owned(), count)]);
        let baseline = Baseline::default().updated("", &proxy_counts(100), "")?;

        baseline.check("", &proxy_counts(104))?;
        assert!(baseline.check("", &proxy_counts(106)).is_err());
        assert!(baseline.updated("", &proxy_counts(106), "").is_err());
        Ok(())
    }

    #[test]
    fn another_compiler_does_not_pass() -> Result<(), String> {
        let baseline = written(&[100])?;
        assert!(baseline.check("other", &counts(100)).is_err());
        assert!(baseline.updated("other", &counts(100), "").is_err());
        Ok(())
    }
}
