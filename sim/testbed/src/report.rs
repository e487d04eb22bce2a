//! The results of benchmark runs, printed as a table or as JSON.
//!
//! A value that was not measured appears as a dash in the table and as null in JSON, never as 0.

use std::fmt::Write as _;
use std::io;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use serde::Serialize;
use serde_json::json;

use crate::load::Sample;
use crate::recovery::Recovery;

/// The minimum width of a table column, in characters.
const COLUMN_WIDTH_MIN: usize = 9;

/// Median and 99th percentile.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Quantiles {
    /// The median.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
}

/// The results of one run: one routing method under one load.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Run {
    /// The column heading in the table.
    #[serde(skip)]
    pub title: String,
    /// Identifies the run in JSON.
    pub name: String,
    /// The number of requests, including failed ones.
    pub requests: Option<usize>,
    /// Requests without a correct response.
    pub errors: Option<usize>,
    /// Requests that succeeded after the client had lost its gateway and sent them to another one.
    pub resent_requests: Option<usize>,
    /// The duration of the run.
    pub seconds: Option<f64>,
    /// The throughput. Measured only in a closed loop.
    pub requests_per_minute: Option<f64>,
    /// The fraction of prompt tokens that hit the engine's cache.
    pub cache_hit_rate: Option<f64>,
    /// The cache hit rate, excluding the first request of each conversation.
    pub followup_cache_hit_rate: Option<f64>,
    /// Time to first token.
    pub ttft_ms: Option<Quantiles>,
    /// How long gateways took to select a worker.
    pub lookup_us: Option<Quantiles>,
    /// Gateway CPU time per request.
    pub cpu_us: Option<f64>,
    /// Gateway CPU time as a multiple of nginx's.
    pub cpu_to_nginx: Option<f64>,
    /// How long mesh updates took to reach other gateways.
    pub propagation_ms: Option<Quantiles>,
    /// How many gateways were out of sync at the end of the run.
    #[serde(rename = "differing_gateways")]
    pub out_of_sync_gateways: Option<usize>,
    /// How long all replicas took to become identical after a fault had ended.
    pub converge_ms: Option<f64>,
    /// The fraction of requests for which the gateway predicted the number of cached tokens exactly.
    pub exact_prediction_rate: Option<f64>,
    /// The injected fault, and how the fleet recovered from it.
    pub recovery: Option<Recovery>,
    /// Whether the gateways' views matched the engines' caches.
    #[serde(rename = "states")]
    pub view_comparison: Option<ViewComparison>,
    /// Failed checks. Any entry makes the command exit with code 1.
    pub problems: Vec<String>,
    /// The `(session, turn)` of each successful request, in send order.
    #[serde(skip)]
    pub request_order: Vec<(usize, usize)>,
}

/// The outcome of checking the gateways' views of the engine caches against the actual contents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ViewComparison {
    /// How many views were checked.
    #[serde(rename = "states")]
    pub views_checked: usize,
    /// A description of each view that did not match.
    #[serde(rename = "wrong")]
    pub mismatches: Vec<String>,
    /// The most times that gateways had to start over on an engine's KV events, because of gaps they could not fill.
    pub generations: u32,
}

/// Accumulates token counts to compute a cache hit rate.
#[derive(Default)]
pub struct HitCounter {
    cached_tokens: u64,
    prompt_tokens: u64,
}

impl HitCounter {
    /// Counts one request.
    pub const fn add(&mut self, cached_tokens: u64, prompt_tokens: u64) {
        self.cached_tokens += cached_tokens;
        self.prompt_tokens += prompt_tokens;
    }

    /// Returns the fraction of prompt tokens that were cached, or `None` if nothing was counted.
    pub fn hit_rate(&self) -> Option<f64> {
        (self.prompt_tokens > 0).then(|| self.cached_tokens as f64 / self.prompt_tokens as f64)
    }
}

/// A table row: its label, and a function that formats a run's cell if the value was measured.
type Row = (&'static str, fn(&Run) -> Option<String>);

const ROWS: [Row; 22] = [
    ("", |run| Some(run.title.clone())),
    ("requests", |run| Some(run.requests?.to_string())),
    ("failed requests", |run| Some(run.errors?.to_string())),
    ("resent from the killed gateway", |run| {
        Some(run.resent_requests?.to_string())
    }),
    ("duration", |run| Some(format!("{:.0} s", run.seconds?))),
    ("requests per minute", |run| {
        Some(format!("{:.0}", run.requests_per_minute?))
    }),
    ("cache hit rate", |run| run.cache_hit_rate.map(percent)),
    ("  follow-up requests only", |run| {
        run.followup_cache_hit_rate.map(percent)
    }),
    ("time to first token (TTFT), median", |run| {
        Some(format!("{:.0} ms", run.ttft_ms?.p50))
    }),
    ("  99th percentile", |run| {
        Some(format!("{:.0} ms", run.ttft_ms?.p99))
    }),
    ("routing decision time, median", |run| {
        Some(format!("{:.0} µs", run.lookup_us?.p50))
    }),
    ("  99th percentile", |run| {
        Some(format!("{:.0} µs", run.lookup_us?.p99))
    }),
    ("gateway CPU time per request", |run| {
        Some(format!("{:.0} µs", run.cpu_us?))
    }),
    ("  relative to nginx", |run| {
        Some(format!("{:.2}", run.cpu_to_nginx?))
    }),
    ("mesh propagation delay, median", |run| {
        Some(format!("{:.0} ms", run.propagation_ms?.p50))
    }),
    ("  99th percentile", |run| {
        Some(format!("{:.0} ms", run.propagation_ms?.p99))
    }),
    ("gateways out of sync at the end", |run| {
        Some(run.out_of_sync_gateways?.to_string())
    }),
    ("time to converge", |run| {
        Some(format!("{:.0} ms", run.converge_ms?))
    }),
    ("exact cache hit predictions", |run| {
        run.exact_prediction_rate.map(percent)
    }),
    ("fault recovery time", |run| {
        Some(format!("{:.0} ms", run.recovery.as_ref()?.recovered_ms))
    }),
    ("cache views checked against the engine", |run| {
        Some(run.view_comparison.as_ref()?.views_checked.to_string())
    }),
    ("  mismatches", |run| {
        Some(run.view_comparison.as_ref()?.mismatches.len().to_string())
    }),
];

/// Formats a table with one column per run. Rows for which no run has a value are omitted.
pub fn table(runs: &[Run]) -> String {
    let mut rows = Vec::new();
    let mut label_width = 0;
    for (label, format_cell) in ROWS {
        let cells: Vec<_> = runs.iter().map(format_cell).collect();
        if cells.iter().any(Option::is_some) {
            label_width = label_width.max(label.chars().count());
            rows.push((label, cells));
        }
    }

    let mut text = String::new();
    for (label, cells) in &rows {
        let _ = write!(text, "{label:<label_width$}");
        for (cell, run) in cells.iter().zip(runs) {
            let width = run.title.chars().count().max(COLUMN_WIDTH_MIN);
            let _ = write!(text, "  {:>width$}", cell.as_deref().unwrap_or("-"));
        }
        text.push('\n');
    }
    text
}

/// Prints `text` followed by any failed checks, and with `is_json` also prints the runs as JSON. Returns the command's
/// exit code, which is 1 if a check failed.
///
/// # Errors
/// If the output cannot be written.
pub fn finish(text: &str, runs: &[Run], is_json: bool) -> Result<ExitCode> {
    let mut failures = String::new();
    for run in runs {
        for problem in &run.problems {
            let _ = writeln!(failures, "FAILED: {}: {problem}", run.title);
        }
    }

    print(&format!("{text}{failures}"), is_json)?;
    if is_json {
        print_json(&json!({ "runs": runs }))?;
    }
    Ok(if failures.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Prints text to standard output, or to standard error if standard output is reserved for JSON.
pub fn print(text: &str, is_json: bool) -> Result<()> {
    if is_json {
        write(io::stderr(), text)
    } else {
        write(io::stdout(), text)
    }
}

/// Prints indented JSON to standard output.
pub fn print_json(results: &serde_json::Value) -> Result<()> {
    write(io::stdout(), &format!("{results:#}\n"))
}

fn write(mut out: impl io::Write, text: &str) -> Result<()> {
    out.write_all(text.as_bytes())
        .and_then(|()| out.flush())
        .context("cannot print the results")
}

/// Formats a fraction as a percentage.
pub fn percent(fraction: f64) -> String {
    format!("{:.1} %", fraction * 100.0)
}

/// Computes the median and 99th percentile. Returns `None` if there are no values.
pub fn quantiles(values: impl Iterator<Item = f64>) -> Option<Quantiles> {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);

    Some(Quantiles {
        p50: percentile(&values, 50)?,
        p99: percentile(&values, 99)?,
    })
}

/// Picks a percentile from sorted values by the nearest-rank method.
fn percentile(sorted: &[f64], percent: usize) -> Option<f64> {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied()
}

/// Returns the fraction of prompt tokens that were cached, or `None` if there are no samples.
pub fn cache_hit_rate<'a>(samples: impl Iterator<Item = &'a Sample>) -> Option<f64> {
    let mut counter = HitCounter::default();
    for sample in samples {
        counter.add(sample.reply.cached_tokens, sample.reply.prompt_tokens);
    }
    counter.hit_rate()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_measured_values() {
        assert_eq!(quantiles([].into_iter()), None);
        assert_eq!(
            quantiles((1..=100).rev().map(f64::from)),
            Some(Quantiles {
                p50: 50.0,
                p99: 99.0
            })
        );
        assert_eq!(
            quantiles([1.0, 2.0].into_iter()),
            Some(Quantiles { p50: 1.0, p99: 2.0 })
        );
    }

    #[test]
    fn the_table_is_aligned_and_omits_lines_without_values() {
        let ttft_ms = Some(Quantiles {
            p50: 54.4,
            p99: 958.0,
        });
        let mesh = Run {
            title: "Covey mesh".to_owned(),
            requests: Some(313),
            ttft_ms,
            ..Run::default()
        };
        let best = Run {
            title: "optimum".to_owned(),
            cache_hit_rate: Some(0.8642),
            ..Run::default()
        };
        let table = table(&[mesh, best]);
        let lines: Vec<_> = table.lines().collect();
        assert_eq!(lines.len(), 5, "{table}");
        assert!(
            lines
                .iter()
                .all(|line| line.chars().count() == lines[0].chars().count()),
            "{table}"
        );
        assert!(
            lines[1].ends_with("313          -") && lines[2].ends_with("-     86.4 %"),
            "{table}"
        );
    }

    #[test]
    fn json_has_null_for_unknown_values() {
        let json = json!(Run::default());
        assert!(
            json["ttft_ms"].is_null() && json["errors"].is_null() && json.get("order").is_none()
        );
    }
}
