//! [`RoutingStats`]: what the host of a node reports to the other gateways, for their dashboards. The node only forwards it.
//!
//! Upholds I9: [`RoutingStats::is_valid`] bounds everything that a peer can send.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::limits::{
    BATCH_BYTES_MAX, SEQ_MAX, SUMMARY_BATCHES_MAX, SUMMARY_NAMES_MAX, SUMMARY_OUTCOMES_MAX,
    SUMMARY_PROBLEMS_MAX, SUMMARY_SETTINGS_MAX, SUMMARY_TEXT_BYTES_MAX,
};

/// Results, settings and problems of a gateway. Counters start with its process.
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
    /// The last batches, oldest first. A summary has at most [`SUMMARY_BATCHES_MAX`] new ones.
    pub batches: Vec<Batch>,
    /// Names and values of at most [`SUMMARY_SETTINGS_MAX`] settings that all gateways should share.
    pub settings: Vec<(SmolStr, SmolStr)>,
    /// At most [`SUMMARY_PROBLEMS_MAX`] problems, the worst first.
    pub problems: Vec<Problem>,
}

impl RoutingStats {
    /// Returns whether all lists, texts and numbers are within their limits. Readers can add such numbers up without
    /// overflow.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let sums = [
            self.measured,
            self.prompt_tokens,
            self.predicted_tokens,
            self.cached_tokens,
            self.in_flight,
        ];
        let is_outcome = |(name, count): &(String, u64)| {
            name.len() <= 32
                && name.bytes().all(|byte| byte.is_ascii_graphic())
                && *count <= SEQ_MAX
        };
        sums.iter().all(|sum| *sum <= SEQ_MAX)
            && self.outcomes.len() <= SUMMARY_OUTCOMES_MAX
            && self.outcomes.iter().all(is_outcome)
            && self.batches.len() <= SUMMARY_BATCHES_MAX
            && self
                .batches
                .iter()
                .all(|it| it.bytes.len() <= BATCH_BYTES_MAX)
            && self.settings.len() <= SUMMARY_SETTINGS_MAX
            && (self.settings.iter()).all(|(name, value)| is_text(name) && is_text(value))
            && self.problems.len() <= SUMMARY_PROBLEMS_MAX
            && self.problems.iter().all(Problem::is_valid)
    }
}

/// Results of the requests that have ended at a gateway since its previous batch. Each is sent to a peer once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// It grows with each batch of a process, from 1.
    pub seq: u64,
    /// At most [`BATCH_BYTES_MAX`], in the format of the host.
    pub bytes: Bytes,
}

/// A problem that a gateway has found by itself. Its kind defines the meaning of the other fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Name of its kind. A newer gateway can report kinds that this one does not know.
    pub kind: SmolStr,
    /// What it is about, such as a model. Reports with equal kinds and subjects describe one incident.
    pub subject: SmolStr,
    /// At most [`SUMMARY_NAMES_MAX`] of the affected workers or addresses.
    pub names: Vec<SmolStr>,
    /// Number of all affected ones.
    pub count: u32,
    /// The observation, such as an error message.
    pub detail: String,
    /// Milliseconds since the gateway found it.
    pub for_ms: u64,
}

impl Problem {
    fn is_valid(&self) -> bool {
        let texts = [&*self.kind, &*self.subject, &*self.detail];
        texts.into_iter().all(is_text)
            && self.names.len() <= SUMMARY_NAMES_MAX
            && self.names.iter().all(|name| is_text(name))
            && self.for_ms <= SEQ_MAX
    }
}

/// Returns the start of a text that is valid in [`RoutingStats`]. Control characters become spaces.
#[must_use]
pub fn short_text(text: &str) -> SmolStr {
    let start = &text[..text.floor_char_boundary(SUMMARY_TEXT_BYTES_MAX)];
    let printable = |c: char| if c.is_control() { ' ' } else { c };
    start.chars().map(printable).collect()
}

fn is_text(text: &str) -> bool {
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
        assert!(with(&short_text(&text)).is_valid());
    }
}
