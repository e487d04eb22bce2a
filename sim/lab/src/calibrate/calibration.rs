//! Formats calibration results as the `[engine]` table of a scenario file.
//!
//! The output is always a valid scenario. Values are clamped to the ranges that scenarios accept, and a key that could
//! not be measured becomes a comment, so that it keeps its default.

use super::description::Description;
use super::fit::{Decode, Prefill, Quality};

/// A fit with a larger relative error triggers a warning.
const FIT_ERROR_MAX: f64 = 0.25;
/// The upper bound for the prefill rate and the chunk size.
const TOKENS_MAX: u64 = 1 << 30;
/// A measured chunk size within this fraction of a power of two is rounded to it.
const POWER_OF_TWO_TOLERANCE: f64 = 0.07;

/// The measured properties of an inference engine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Calibration {
    /// The time to first token for `n` prompt tokens: `overhead_s + per_token_s × n + quadratic_s × n²`.
    pub(super) prefill: Prefill,
    /// The step time for a batch with `n` context tokens: `step_s + per_token_s × n`.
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
            None => "# cache_tokens is unknown: the engine does not report it. Copy it from the engine's log.".to_owned(),
        });
        lines.extend(prefill_lines(&self.prefill));
        lines.extend(decode_lines(&self.decode));

        lines.push(match self.chunk_tokens {
            Limit::Found(tokens) => {
                assignment("chunk_tokens", self.round_chunk_tokens(tokens.into()))
            }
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

    /// Converts a noisy chunk size measurement to the most likely engine setting, which is usually a power of two.
    fn round_chunk_tokens(&self, measured: f64) -> u64 {
        let power_of_two = measured.log2().round().exp2();
        let is_close = (power_of_two / measured - 1.0).abs() < POWER_OF_TWO_TOLERANCE;
        let tokens = if is_close { power_of_two } else { measured };

        // The engine model prefills one chunk per step, so smaller chunks could not reach the measured prefill rate.
        let tokens_per_step = self.decode.step_s / self.prefill.per_token_s;
        (tokens.max(tokens_per_step).round() as u64).clamp(1, TOKENS_MAX)
    }
}

/// Converts the prefill curve to scenario keys.
fn prefill_lines(prefill: &Prefill) -> [String; 4] {
    let overhead_ms = prefill.overhead_s * 1e3;
    let tokens_per_s = round_significant(prefill.per_token_s.recip());

    // In the engine model, the token at position p costs per_token_s × (1 + p / attention_tokens). Summing over p
    // gives a quadratic coefficient of per_token_s / (2 × attention_tokens).
    let attention_tokens = round_significant(prefill.per_token_s / (2.0 * prefill.quadratic_s));

    [
        quality_comment("Prompts", prefill.quality),
        format!("# Each prompt had {overhead_ms:.1} ms of fixed overhead, which is not simulated."),
        assignment("prefill_tokens_per_s", tokens_per_s.clamp(1, TOKENS_MAX)),
        assignment("attention_tokens", attention_tokens.min(u32::MAX.into())),
    ]
}

/// Converts the decode curve to scenario keys.
fn decode_lines(decode: &Decode) -> [String; 3] {
    let step_ms = (decode.step_s * 1e3).clamp(0.01, 60_000.0);
    let read_tokens_per_s = round_significant(decode.per_token_s.recip());

    [
        quality_comment("Batches", decode.quality),
        format!("decode_step = \"{step_ms:.2}ms\""),
        assignment("decode_read_tokens_per_s", read_tokens_per_s),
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
