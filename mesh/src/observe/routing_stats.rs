//! [`RoutingStats`]: what the host of a node reports to the other gateways, for their dashboards. The node only forwards it.
//!
//! Upholds I9: [`RoutingStats::is_valid`] bounds everything that a peer can send.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::limits::{
    SEQ_MAX, SUMMARY_MODELS_MAX, SUMMARY_NAMES_MAX, SUMMARY_OUTCOMES_MAX, SUMMARY_PROBLEMS_MAX,
    SUMMARY_SETTINGS_MAX, SUMMARY_TEXT_BYTES_MAX,
};

/// Upper bounds of the histogram buckets for the time to first token, in milliseconds. One more bucket counts the rest.
pub const FIRST_TOKEN_BOUNDS_MS: [u64; 23] = [
    5, 10, 20, 35, 50, 75, 100, 150, 200, 300, 500, 750, 1_000, 1_500, 2_000, 3_000, 5_000, 7_500,
    10_000, 20_000, 40_000, 80_000, 180_000,
];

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
    /// Results of at most [`SUMMARY_MODELS_MAX`] pools.
    pub models: Vec<ModelStats>,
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
            && self.models.len() <= SUMMARY_MODELS_MAX
            && self.models.iter().all(ModelStats::is_valid)
            && self.settings.len() <= SUMMARY_SETTINGS_MAX
            && (self.settings.iter()).all(|(name, value)| is_text(name) && is_text(value))
            && self.problems.len() <= SUMMARY_PROBLEMS_MAX
            && self.problems.iter().all(Problem::is_valid)
    }
}

/// Counters of the requests for one pool that have ended at a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelStats {
    /// The base model.
    pub model: SmolStr,
    /// All requests.
    pub requests: u64,
    /// Requests that failed without a fault of their client.
    pub failed: u64,
    /// Cause of the last of these; empty before the first.
    pub last_error: SmolStr,
    /// Streams by their time to first token: one count per bucket of [`FIRST_TOKEN_BOUNDS_MS`], and one for the rest.
    pub first_token: [u64; FIRST_TOKEN_BOUNDS_MS.len() + 1],
    /// Prompt tokens of the requests for which the worker reported cached tokens.
    pub prompt_tokens: u64,
    /// The part of `prompt_tokens` that was reported as cached.
    pub cached_tokens: u64,
    /// The part of `cached_tokens` that this gateway knew of only through other gateways.
    pub through_mesh_tokens: u64,
    /// Prompt tokens of the requests that were routed in the mode `shadow`.
    pub shadow_prompt_tokens: u64,
    /// The part of `shadow_prompt_tokens` that was predicted to be cached at the selected workers.
    pub shadow_selected_tokens: u64,
    /// The part of `shadow_prompt_tokens` that was predicted to be cached at the workers that the mesh would have
    /// selected.
    pub shadow_mesh_tokens: u64,
}

impl ModelStats {
    /// Returns all counters, in the order of [`Self::counters_mut`].
    pub fn counters(&self) -> impl Iterator<Item = u64> + '_ {
        let sums = [
            self.requests,
            self.failed,
            self.prompt_tokens,
            self.cached_tokens,
            self.through_mesh_tokens,
            self.shadow_prompt_tokens,
            self.shadow_selected_tokens,
            self.shadow_mesh_tokens,
        ];
        sums.into_iter().chain(self.first_token)
    }

    /// Returns all counters.
    pub fn counters_mut(&mut self) -> impl Iterator<Item = &mut u64> {
        let sums = [
            &mut self.requests,
            &mut self.failed,
            &mut self.prompt_tokens,
            &mut self.cached_tokens,
            &mut self.through_mesh_tokens,
            &mut self.shadow_prompt_tokens,
            &mut self.shadow_selected_tokens,
            &mut self.shadow_mesh_tokens,
        ];
        sums.into_iter().chain(&mut self.first_token)
    }

    /// Adds the counters of later requests. The sums stay valid.
    pub fn add(&mut self, later: &Self) {
        for (sum, more) in self.counters_mut().zip(later.counters()) {
            *sum = sum.saturating_add(more).min(SEQ_MAX);
        }
        if later.failed > 0 {
            self.last_error.clone_from(&later.last_error);
        }
    }

    fn is_valid(&self) -> bool {
        is_text(&self.model)
            && is_text(&self.last_error)
            && self.counters().all(|count| count <= SEQ_MAX)
    }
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

    #[test]
    fn sums_of_huge_counters_stay_valid() {
        let huge = ModelStats {
            cached_tokens: u64::MAX,
            ..ModelStats::default()
        };
        let mut sum = ModelStats::default();
        sum.add(&huge);
        sum.add(&huge);
        assert!(!huge.is_valid() && sum.is_valid());
    }
}
