//! [`RoutingStats`]: the statistics that a gateway reports for its peers' dashboards. The node forwards them without
//! interpreting them.
//!
//! [`RoutingStats::is_valid`] bounds everything that a peer can send (I9).

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::limits::{
    BATCH_BYTES_MAX, SEQ_MAX, SUMMARY_BATCHES_MAX, SUMMARY_NAMES_MAX, SUMMARY_OUTCOMES_MAX,
    SUMMARY_PROBLEMS_MAX, SUMMARY_SETTINGS_MAX, SUMMARY_TEXT_BYTES_MAX,
};

/// Maximum length of a routing outcome's name.
const OUTCOME_NAME_BYTES_MAX: usize = 32;

/// A gateway's routing results, settings and problems. Counters are cumulative since the process started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingStats {
    /// Requests for which the worker reported cached tokens. The token sums cover these requests.
    pub measured: u64,
    /// Prompt tokens.
    pub prompt_tokens: u64,
    /// Prompt tokens that were predicted to be cached.
    pub predicted_tokens: u64,
    /// Prompt tokens that the workers reported as cached.
    pub cached_tokens: u64,
    /// Requests in flight.
    pub in_flight: u64,
    /// Routing decisions by outcome, at most [`SUMMARY_OUTCOMES_MAX`] outcomes.
    pub outcomes: Vec<(String, u64)>,
    /// The most recent result batches, oldest first. A summary carries at most [`SUMMARY_BATCHES_MAX`] new ones.
    pub batches: Vec<Batch>,
    /// Names and values of at most [`SUMMARY_SETTINGS_MAX`] settings that all gateways should share.
    pub settings: Vec<(SmolStr, SmolStr)>,
    /// At most [`SUMMARY_PROBLEMS_MAX`] problems, most severe first.
    pub problems: Vec<Problem>,
}

impl RoutingStats {
    /// Returns whether every list, string and counter is within its limit. Readers can sum valid counters without
    /// overflow.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let counters = [
            self.measured,
            self.prompt_tokens,
            self.predicted_tokens,
            self.cached_tokens,
            self.in_flight,
        ];
        let counters_valid = counters.iter().all(|counter| *counter <= SEQ_MAX);

        let outcomes_valid = self.outcomes.len() <= SUMMARY_OUTCOMES_MAX
            && self.outcomes.iter().all(is_valid_outcome);
        let batches_valid = self.batches.len() <= SUMMARY_BATCHES_MAX
            && self
                .batches
                .iter()
                .all(|batch| batch.bytes.len() <= BATCH_BYTES_MAX);
        let settings_valid = self.settings.len() <= SUMMARY_SETTINGS_MAX
            && self
                .settings
                .iter()
                .all(|(name, value)| is_valid_text(name) && is_valid_text(value));
        let problems_valid = self.problems.len() <= SUMMARY_PROBLEMS_MAX
            && self.problems.iter().all(Problem::is_valid);

        counters_valid && outcomes_valid && batches_valid && settings_valid && problems_valid
    }
}

/// The results of the requests that finished since the gateway's previous batch. Each batch is sent to a peer only
/// once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The batch's sequence number, starting at 1 in each process.
    pub seq: u64,
    /// The results, in a format that the host defines. At most [`BATCH_BYTES_MAX`] bytes.
    pub bytes: Bytes,
}

/// A problem that a gateway detected locally. The meaning of the other fields depends on `kind`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The kind of problem. This is a string because newer gateways may report kinds that this one does not know.
    pub kind: SmolStr,
    /// What the problem concerns, such as a model. Reports with the same kind and subject belong to one incident.
    pub subject: SmolStr,
    /// At most [`SUMMARY_NAMES_MAX`] of the affected workers or addresses.
    pub names: Vec<SmolStr>,
    /// The total number of affected workers or addresses.
    pub count: u32,
    /// What the gateway observed, such as an error message.
    pub detail: String,
    /// Milliseconds since the problem was detected.
    pub for_ms: u64,
}

impl Problem {
    fn is_valid(&self) -> bool {
        let texts = [&*self.kind, &*self.subject, &*self.detail];
        texts.into_iter().all(is_valid_text)
            && self.names.len() <= SUMMARY_NAMES_MAX
            && self.names.iter().all(|name| is_valid_text(name))
            && self.for_ms <= SEQ_MAX
    }
}

/// Makes a string valid for [`RoutingStats`] by truncating it and replacing control characters with spaces.
#[must_use]
pub fn sanitize_text(text: &str) -> SmolStr {
    let truncated = &text[..text.floor_char_boundary(SUMMARY_TEXT_BYTES_MAX)];
    let printable = |c: char| if c.is_control() { ' ' } else { c };
    truncated.chars().map(printable).collect()
}

fn is_valid_outcome((name, count): &(String, u64)) -> bool {
    name.len() <= OUTCOME_NAME_BYTES_MAX
        && name.bytes().all(|byte| byte.is_ascii_graphic())
        && *count <= SEQ_MAX
}

fn is_valid_text(text: &str) -> bool {
    text.len() <= SUMMARY_TEXT_BYTES_MAX && !text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_is_valid_once_it_is_shortened() {
        let text = format!("a\n\u{1b}[2J{}", "ä".repeat(SUMMARY_TEXT_BYTES_MAX));
        let with = |detail: &str| RoutingStats {
            problems: vec![Problem {
                detail: detail.to_owned(),
                ..Problem::default()
            }],
            ..RoutingStats::default()
        };
        assert!(!with(&text).is_valid() && !with("a\nb").is_valid());
        assert!(with(&sanitize_text(&text)).is_valid());
    }
}
