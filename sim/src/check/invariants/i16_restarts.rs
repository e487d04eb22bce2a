//! I16 for engines that report no start time: gateways count a restart at most once, count nothing else, and miss no
//! restart that their probes prove.
//!
//! Only a higher restart count raises such a worker's incarnation and ends its drain, so these checks also show that
//! failed scrapes and changes of owner do neither.

use super::Violation;

/// The ground truth about an engine at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Truth {
    pub(crate) restarts: u64,
    /// The prompt tokens since the last restart.
    pub(crate) prompt_tokens: u64,
}

/// A scrape whose result a gateway has published.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Scrape {
    /// The restart count in the published boot ID.
    pub(crate) counted: u64,
    pub(crate) at_start: Truth,
    pub(crate) at_end: Truth,
}

impl Scrape {
    /// Checks that the count has risen by at most the real restarts since `highest`, which is the first scrape of any
    /// gateway that had the highest count so far.
    pub(crate) fn check_justified(self, highest: Self) -> Option<Violation> {
        let restarts = self.at_end.restarts - highest.at_start.restarts;
        let message = format_args!("a false restart was counted between {highest:?} and {self:?}");
        Violation::unless(self.counted <= highest.counted + restarts, "I16", message)
    }

    /// Checks an owner's two consecutive scrapes, between which it found the engine stopped.
    pub(crate) fn check_detected(self, previous: Self) -> Option<Violation> {
        let is_proven = self.at_start.restarts > previous.at_end.restarts
            && self.at_end.restarts == previous.at_start.restarts + 1
            && self.at_end.prompt_tokens < previous.at_start.prompt_tokens;
        let is_counted = self.counted > previous.counted;
        let message = format_args!("a restart was missed between {previous:?} and {self:?}");
        Violation::unless(is_counted || !is_proven, "I16", message)
    }
}

/// What one gateway's probes of an engine have shown, while it was an owner and could read the metrics.
#[derive(Debug, Default)]
pub(crate) struct Witness {
    /// The truth at the start of the latest scrape, if that has succeeded.
    pub(crate) at_start: Option<Truth>,
    pub(crate) previous: Option<Scrape>,
    pub(crate) has_found_engine_stopped: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scrape(counted: u64, restarts: u64, prompt_tokens: u64) -> Scrape {
        let truth = Truth {
            restarts,
            prompt_tokens,
        };
        Scrape {
            counted,
            at_start: truth,
            at_end: truth,
        }
    }

    #[test]
    fn false_repeated_and_missed_restarts_are_found() {
        let before = scrape(1, 3, 500);
        assert!(scrape(2, 4, 0).check_justified(before).is_none());
        assert!(scrape(2, 3, 500).check_justified(before).is_some());
        assert!(scrape(3, 4, 0).check_justified(before).is_some());

        assert!(scrape(1, 4, 600).check_detected(before).is_none());
        assert!(scrape(1, 4, 0).check_detected(before).is_some());
    }
}
