//! [`Search`]: finds the lowest level that passes a test, if higher levels pass more easily.

use std::ops::RangeInclusive;

/// An exponential search from a guess, followed by a bisection.
#[derive(Clone, Debug)]
pub(super) struct Search {
    levels: RangeInclusive<i64>,
    guess: i64,
    step: i64,
    failed: Option<i64>,
    passed: Option<i64>,
}

impl Search {
    /// Starts at `guess`, which is expected to be off by about `step`.
    pub(super) fn new(levels: RangeInclusive<i64>, guess: i64, step: i64) -> Self {
        Self {
            guess: guess.clamp(*levels.start(), *levels.end()),
            levels,
            step,
            failed: None,
            passed: None,
        }
    }

    /// Returns a search that tests the present level again, and no lower one.
    pub(super) fn upwards(&self) -> Self {
        Self::new(self.level()..=*self.levels.end(), self.level(), 1)
    }

    /// Returns the level to test; `None` at the end.
    pub(super) fn next(&self) -> Option<i64> {
        let (lowest, highest) = (*self.levels.start(), *self.levels.end());
        match (self.failed, self.passed) {
            (None, None) => Some(self.guess),
            (Some(failed), None) => (failed < highest).then(|| highest.min(failed + self.step)),
            (None, Some(passed)) => (passed > lowest).then(|| lowest.max(passed - self.step)),
            (Some(failed), Some(passed)) => (passed - failed > 1).then(|| failed.midpoint(passed)),
        }
    }

    /// Records the result for [`Self::next`].
    pub(super) fn record(&mut self, has_passed: bool) {
        let Some(level) = self.next() else { return };
        if level != self.guess {
            self.step *= 2;
        }
        *if has_passed {
            &mut self.passed
        } else {
            &mut self.failed
        } = Some(level);
    }

    /// Returns the lowest level that has passed.
    pub(super) const fn passed(&self) -> Option<i64> {
        self.passed
    }

    /// Returns the level to test, or else the result, or else the highest level.
    pub(super) fn level(&self) -> i64 {
        self.next().or(self.passed).unwrap_or(*self.levels.end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_threshold_is_found_from_every_guess() {
        for (guess, threshold) in (-25..25).flat_map(|guess| (-20..=21).map(move |it| (guess, it)))
        {
            let (mut search, mut tests) = (Search::new(-20..=20, guess, 1), 0);
            while let Some(level) = search.next() {
                search.record(level >= threshold);
                tests += 1;
            }
            assert_eq!(search.passed(), (threshold <= 20).then_some(threshold));
            assert!(tests <= if guess == threshold { 2 } else { 11 });
        }
    }
}
