//! Finds the lowest integer *level* that passes a test, assuming that all higher levels pass too.

use std::ops::RangeInclusive;

/// An exponential search outwards from a guess, followed by a binary search. The caller runs the tests.
#[derive(Clone, Debug)]
pub(super) struct Search {
    levels: RangeInclusive<i64>,
    guess: i64,
    step: i64,
    /// The highest level that failed.
    failed: Option<i64>,
    /// The lowest level that passed.
    pub(super) passed: Option<i64>,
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

    /// Returns a search that retests the current level, and only moves up from there.
    pub(super) fn upwards(&self) -> Self {
        Self::new(self.level()..=*self.levels.end(), self.level(), 1)
    }

    /// Returns the next level to test, or `None` if the search is complete.
    pub(super) fn next(&self) -> Option<i64> {
        let lowest = *self.levels.start();
        let highest = *self.levels.end();

        match (self.failed, self.passed) {
            (None, None) => Some(self.guess),
            (Some(failed), None) => (failed < highest).then(|| highest.min(failed + self.step)),
            (None, Some(passed)) => (passed > lowest).then(|| lowest.max(passed - self.step)),
            (Some(failed), Some(passed)) => (passed - failed > 1).then(|| failed.midpoint(passed)),
        }
    }

    /// Records the test result for the level that [`Self::next`] returned.
    pub(super) fn record(&mut self, passed: bool) {
        let Some(level) = self.next() else { return };
        if level != self.guess {
            self.step *= 2;
        }

        if passed {
            self.passed = Some(level);
        } else {
            self.failed = Some(level);
        }
    }

    /// Returns the next level to test. A complete search returns its result, or the highest level if none passed.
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
            assert_eq!(search.passed, (threshold <= 20).then_some(threshold));
            assert!(tests <= if guess == threshold { 2 } else { 11 });
        }
    }
}
