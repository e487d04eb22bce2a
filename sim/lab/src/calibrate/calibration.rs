//! [`Calibration`]: the results of the experiments, and their `[engine]` table.
//!
//! Upholds: the table is a valid scenario. A key that was not measured is a comment, so it keeps its default.

use super::description::Description;
use super::fit::{Decode, Prefill, Quality};

/// Error of a fit above which the user is warned.
const ERROR_MAX: f64 = 0.25;

/// The measured properties of an engine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Calibration {
    pub(super) prefill: Prefill,
    pub(super) decode: Decode,
    pub(super) slots: Limit,
    pub(super) chunk_tokens: Limit,
}

/// A limit of the engine's scheduler.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    Found(u32),
    /// The experiment did not reach it.
    AtLeast(u32),
}

impl Calibration {
    /// Returns the reasons to distrust the fits.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.prefill.quality.error.max(self.decode.quality.error) > ERROR_MAX {
            warnings.push(
                "the fit is poor: the engine has other work, or it differs from the model"
                    .to_owned(),
            );
        }
        if self.prefill.quality.samples < 4 || self.decode.quality.samples < 3 {
            warnings.push(
                "too few sizes were measured to check the fit: try a longer --duration".to_owned(),
            );
        }
        warnings
    }

    /// Returns the TOML text.
    pub(crate) fn table(&self, description: &Description) -> String {
        let Self {
            prefill, decode, ..
        } = self;
        let mut lines = vec![format!(
            "# Measured by `covey-sim calibrate` for the model {:?}.",
            description.model
        )];
        let warnings = description.warnings.iter().cloned().chain(self.warnings());
        lines.extend(warnings.map(|warning| format!("# Warning: {warning}.")));
        // A token at position p takes 1 + p / attention_tokens, so n tokens take n + n² / (2 × attention_tokens).
        let attention_tokens = rounded(prefill.token_s / (2.0 * prefill.square_s));
        lines.extend([
            "[engine]".to_owned(),
            match description.cache_tokens {
                Some(tokens) => key("cache_tokens", tokens.into()),
                None => "# cache_tokens is unknown: the engine does not report it. Copy it from the engine's log.".to_owned(),
            },
            range("Prompts", prefill.quality),
            format!("# Each took {:.1} ms more, which the simulator leaves out.", prefill.overhead_s * 1e3),
            key("prefill_tokens_per_s", rounded(prefill.token_s.recip()).clamp(1, 1 << 30)),
            key("attention_tokens", attention_tokens.min(u32::MAX.into())),
            range("Batches", decode.quality),
            format!("decode_step = \"{:.2}ms\"", (decode.step_s * 1e3).clamp(0.01, 60_000.0)),
            key("decode_read_tokens_per_s", rounded(decode.token_s.recip())),
            match self.chunk_tokens {
                Limit::Found(tokens) => key("chunk_tokens", self.plausible_chunk(tokens.into())),
                Limit::AtLeast(tokens) => unknown("chunk_tokens", tokens),
            },
            match self.slots {
                Limit::Found(slots) => key("slots", slots.into()),
                Limit::AtLeast(slots) => unknown("slots", slots),
            },
            "# Not measured: attention groups, host memory, and transfers from prefill workers.\n".to_owned(),
        ]);
        lines.join("\n")
    }

    fn plausible_chunk(&self, measured: f64) -> u64 {
        // Settings are usually powers of two.
        let power = measured.log2().round().exp2();
        let tokens = if (power / measured - 1.0).abs() < 0.07 {
            power
        } else {
            measured
        };
        // With smaller chunks, the model would not reach the measured rate.
        (tokens
            .max(self.decode.step_s / self.prefill.token_s)
            .round() as u64)
            .clamp(1, 1 << 30)
    }
}

fn range(subject: &str, quality: Quality) -> String {
    let [from, to] = [quality.tokens_min, quality.tokens_max].map(|it| grouped(it as u64, ","));
    format!(
        "# {subject} of {from} to {to} tokens fit within {:.1} %.",
        quality.error * 100.0
    )
}

fn unknown(name: &str, least: u32) -> String {
    let least = grouped(least.into(), ",");
    format!("# {name} is unknown, but at least {least}. Copy it from the engine's settings.")
}

fn key(name: &str, value: u64) -> String {
    format!("{name} = {}", grouped(value, "_"))
}

/// Rounds to three digits. An infinite value becomes 0, which turns its term off.
fn rounded(value: f64) -> u64 {
    if !value.is_finite() {
        return 0;
    }
    let unit = 10_f64.powf((value.log10().floor() - 2.0).max(0.0));
    ((value / unit).round() * unit).max(1.0) as u64
}

fn grouped(value: u64, separator: &str) -> String {
    match value / 1_000 {
        0 => value.to_string(),
        rest => format!(
            "{}{separator}{:03}",
            grouped(rest, separator),
            value % 1_000
        ),
    }
}
