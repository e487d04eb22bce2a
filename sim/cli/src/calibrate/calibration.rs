//! Formats calibration results as the `[engine]` table of a scenario file.
//!
//! The output is always a valid scenario. Values are clamped to the ranges that scenarios accept, and a key that could
//! not be measured becomes a comment, so that it keeps its default.

use super::decode::Decode;
use super::description::Description;
use super::fit::Quality;
use super::prefill_steps::PrefillCosts;

/// A fit with a larger relative error triggers a warning.
const FIT_ERROR_MAX: f64 = 0.25;
/// The upper bound for the prefill rate and the chunk size.
const TOKENS_MAX: u64 = 1 << 30;

/// The measured properties of an inference engine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Calibration {
    /// The delay before a request is scheduled, including the network round trip.
    pub(super) request_overhead_s: f64,
    pub(super) prefill: PrefillCosts,
    pub(super) decode: Decode,
    /// The maximum number of concurrent requests.
    pub(super) slots: Limit,
    /// The maximum number of prompt tokens prefilled per step.
    pub(super) chunk_tokens: Limit,
}

/// What an experiment learned about one of the engine's scheduler limits.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    /// The limit is known.
    Found(u32),
    /// The experiment did not reach the limit, so only a lower bound is known.
    AtLeast(u32),
}

impl Calibration {
    /// Returns any reasons to distrust the fitted curves.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let prefill = self.prefill.quality;
        let decode = self.decode.quality;
        let mut warnings = Vec::new();

        if prefill.error.max(decode.error) > FIT_ERROR_MAX {
            warnings.push(
                "the fit is poor: the engine is serving other requests, or it does not follow the simulator's timing model"
                    .to_owned(),
            );
        }

        // A fit's error is meaningful only if there are more samples than coefficients.
        if prefill.samples < 4 || decode.samples < 3 {
            warnings.push(
                "too few sizes were measured to check the fit: try a longer --duration".to_owned(),
            );
        }
        warnings
    }

    /// Returns the `[engine]` table as TOML, with the warnings and the fit quality in comments.
    pub(crate) fn table(&self, description: &Description) -> String {
        let mut lines = vec![format!(
            "# Measured by `covey-sim calibrate` for the model {:?}.",
            description.model
        )];
        for warning in description.warnings.iter().chain(&self.warnings()) {
            lines.push(format!("# Warning: {warning}."));
        }

        lines.push("[engine]".to_owned());
        lines.push(match description.cache_tokens {
            Some(tokens) => assignment("cache_tokens", tokens.into()),
            None => "# cache_tokens is unknown: the engine does not report it. Set model, gpu and kv_cache_memory (the logged GiB).".to_owned(),
        });
        lines.extend(prefill_lines(&self.prefill));
        lines.push(time_assignment("request_overhead", self.request_overhead_s));
        lines.extend(decode_lines(&self.decode, self.prefill.step_overhead_s));

        lines.push(match self.chunk_tokens {
            Limit::Found(tokens) => assignment("chunk_tokens", u64::from(tokens).min(TOKENS_MAX)),
            Limit::AtLeast(tokens) => lower_bound_comment("chunk_tokens", tokens),
        });
        lines.push(match self.slots {
            Limit::Found(slots) => assignment("slots", slots.into()),
            Limit::AtLeast(slots) => lower_bound_comment("slots", slots),
        });

        lines.push(
            "# Not measured: attention groups, host memory, and transfers from prefill workers.\n"
                .to_owned(),
        );
        lines.join("\n")
    }
}

/// Converts the prefill curve to scenario keys.
fn prefill_lines(prefill: &PrefillCosts) -> [String; 3] {
    let tokens_per_s = round_significant(prefill.per_token_s.recip());

    // In the engine model, the token at position p costs per_token_s × (1 + p / attention_tokens). Summing over p
    // gives a quadratic coefficient of per_token_s / (2 × attention_tokens).
    let attention_tokens = round_significant(prefill.per_token_s / (2.0 * prefill.quadratic_s));

    [
        quality_comment("Prompts", prefill.quality),
        assignment("prefill_tokens_per_s", tokens_per_s.clamp(1, TOKENS_MAX)),
        assignment("attention_tokens", attention_tokens.min(u32::MAX.into())),
    ]
}

/// Converts the decode curve to scenario keys.
fn decode_lines(decode: &Decode, step_overhead_s: f64) -> [String; 8] {
    // A `decode_step` of zero would disable batching.
    let weight_read_s = (decode.fixed_s - step_overhead_s).max(10e-6);
    let read_tokens_per_s = round_significant(decode.per_token_s.recip());

    [
        quality_comment("Batches", decode.quality),
        format!(
            "# The largest measured batch size was {}.",
            decode.requests_max
        ),
        time_assignment("step_overhead", step_overhead_s),
        time_assignment("decode_step", weight_read_s),
        time_assignment("decode_per_request", decode.per_request_s),
        assignment("decode_read_tokens_per_s", read_tokens_per_s),
        time_assignment("expert_read", decode.expert_read_s),
        format!("active_experts = \"{:.2}%\"", decode.active_experts * 100.0),
    ]
}

/// Returns a TOML comment with a fit's range and error.
fn quality_comment(subject: &str, quality: Quality) -> String {
    let min = group_digits(quality.tokens_min as u64, ",");
    let max = group_digits(quality.tokens_max as u64, ",");
    let error_percent = quality.error * 100.0;
    format!("# {subject} of {min} to {max} tokens fit within {error_percent:.1} %.")
}

/// Returns a TOML comment that stands in for a key whose exact value is unknown.
fn lower_bound_comment(key: &str, lower_bound: u32) -> String {
    let lower_bound = group_digits(lower_bound.into(), ",");
    format!("# {key} is unknown, but at least {lower_bound}. Copy it from the engine's settings.")
}

/// Formats a time in milliseconds, with the engine model's resolution of one microsecond.
fn time_assignment(key: &str, seconds: f64) -> String {
    let ms = (seconds.min(60.0) * 1e6).round() / 1e3;
    format!("{key} = \"{ms}ms\"")
}

fn assignment(key: &str, value: u64) -> String {
    format!("{key} = {}", group_digits(value, "_"))
}

/// Rounds to three significant digits. Infinity, which results from a zero coefficient, becomes 0, the value that
/// disables a term in the engine model.
fn round_significant(value: f64) -> u64 {
    if !value.is_finite() {
        return 0;
    }
    let unit = 10_f64.powf((value.log10().floor() - 2.0).max(0.0));
    ((value / unit).round() * unit).max(1.0) as u64
}

/// Formats a number with a thousands separator.
fn group_digits(value: u64, separator: &str) -> String {
    if value < 1_000 {
        return value.to_string();
    }
    let thousands = group_digits(value / 1_000, separator);
    format!("{thousands}{separator}{:03}", value % 1_000)
}
