//! Results of runs: one table for all scenarios, and the same as JSON.
//!
//! Upholds: unknown values are a dash in the table and null in JSON, never 0.

use std::fmt::Write as _;
use std::io;
use std::process::ExitCode;

use serde::Serialize;
use serde_json::json;

use super::load::Sample;
use super::recovery::Recovery;
use super::states::Compared;

/// Median and 99th percentile.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct Quantiles {
    pub(super) p50: f64,
    pub(super) p99: f64,
}

/// Results of a run.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Run {
    /// Heading of its column.
    #[serde(skip)]
    pub(super) title: String,
    pub(super) name: String,
    pub(super) requests: Option<usize>,
    /// Requests without a correct response.
    pub(super) errors: Option<usize>,
    pub(super) seconds: Option<f64>,
    /// Throughput of a closed loop.
    pub(super) requests_per_minute: Option<f64>,
    /// Share of the prompt tokens that were in the engine's cache.
    pub(super) cached_share: Option<f64>,
    /// The same without the first request of each conversation.
    pub(super) followup_cached_share: Option<f64>,
    pub(super) ttft_ms: Option<Quantiles>,
    pub(super) lookup_us: Option<Quantiles>,
    /// CPU time of the gateways per request.
    pub(super) cpu_us: Option<f64>,
    /// The same, divided by that of nginx.
    pub(super) cpu_to_nginx: Option<f64>,
    pub(super) propagation_ms: Option<Quantiles>,
    pub(super) differing_gateways: Option<usize>,
    /// Share of requests for which the gateway predicted the number of cached tokens exactly.
    pub(super) exact_share: Option<f64>,
    pub(super) recovery: Option<Recovery>,
    pub(super) states: Option<Compared>,
    /// Unexpected results. They make the command fail.
    pub(super) problems: Vec<String>,
    /// Conversation and number of each request, in the order in which they were sent.
    #[serde(skip)]
    pub(super) order: Vec<(usize, usize)>,
}

/// Label and content of a line.
type Line = (&'static str, fn(&Run) -> Option<String>);

const LINES: [Line; 20] = [
    ("", |run| Some(run.title.clone())),
    ("requests", |run| {
        run.requests.map(|count| count.to_string())
    }),
    ("failed requests", |run| {
        run.errors.map(|count| count.to_string())
    }),
    ("duration", |run| {
        run.seconds.map(|seconds| format!("{seconds:.0} s"))
    }),
    ("requests per minute", |run| {
        run.requests_per_minute.map(|rate| format!("{rate:.0}"))
    }),
    ("prompt tokens found in the engine's cache", |run| {
        run.cached_share.map(percent)
    }),
    ("  without the first request of a conversation", |run| {
        run.followup_cached_share.map(percent)
    }),
    ("time to the first token, median", |run| {
        run.ttft_ms.map(|of| format!("{:.0} ms", of.p50))
    }),
    ("  99th percentile", |run| {
        run.ttft_ms.map(|of| format!("{:.0} ms", of.p99))
    }),
    ("time to select an engine, median", |run| {
        run.lookup_us.map(|of| format!("{:.0} µs", of.p50))
    }),
    ("  99th percentile", |run| {
        run.lookup_us.map(|of| format!("{:.0} µs", of.p99))
    }),
    ("CPU time of the gateways per request", |run| {
        run.cpu_us.map(|us| format!("{us:.0} µs"))
    }),
    ("  to nginx", |run| {
        run.cpu_to_nginx.map(|ratio| format!("{ratio:.2}"))
    }),
    ("propagation in the mesh, median", |run| {
        run.propagation_ms.map(|of| format!("{:.0} ms", of.p50))
    }),
    ("  99th percentile", |run| {
        run.propagation_ms.map(|of| format!("{:.0} ms", of.p99))
    }),
    ("gateways with a different state at the end", |run| {
        run.differing_gateways.map(|count| count.to_string())
    }),
    ("cached tokens predicted exactly", |run| {
        run.exact_share.map(percent)
    }),
    ("time to recover from the fault", |run| {
        run.recovery
            .as_ref()
            .map(|of| format!("{:.0} ms", of.recovered_ms))
    }),
    ("engine states compared with the engine", |run| {
        run.states.as_ref().map(|of| of.states.to_string())
    }),
    ("  wrong", |run| {
        run.states.as_ref().map(|of| of.wrong.len().to_string())
    }),
];

/// Returns the table: a column for each run, and the lines for which a run has a value.
pub(super) fn table(runs: &[Run]) -> String {
    let cells = LINES
        .iter()
        .map(|(label, cell)| (*label, runs.iter().map(cell).collect::<Vec<_>>()));
    let lines: Vec<_> = cells
        .filter(|(_, cells)| cells.iter().any(Option::is_some))
        .collect();
    let width = |text: &str| text.chars().count();
    let label_width = lines
        .iter()
        .map(|(label, _)| width(label))
        .max()
        .unwrap_or_default();
    let widths: Vec<_> = runs.iter().map(|run| width(&run.title).max(9)).collect();
    let mut text = String::new();
    for (label, cells) in &lines {
        let _ = write!(text, "{label:<label_width$}");
        for (cell, width) in cells.iter().zip(&widths) {
            let _ = write!(text, "  {:>width$}", cell.as_deref().unwrap_or("-"));
        }
        text.push('\n');
    }
    text
}

/// Prints a text and then the problems of all runs. With `is_json`, also prints the runs as JSON. The command fails if
/// there are problems.
///
/// # Errors
/// If a result cannot be written.
pub(super) fn finish(text: &str, runs: &[Run], is_json: bool) -> Result<ExitCode, String> {
    let problems = runs.iter().flat_map(|run| {
        run.problems
            .iter()
            .map(|why| format!("FAILED: {}: {why}\n", run.title))
    });
    let problems: String = problems.collect();
    print(&format!("{text}{problems}"), is_json)?;
    if is_json {
        print_json(&json!({ "runs": runs }))?;
    }
    Ok(if problems.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Prints a text to standard output, or to standard error if the results are printed as JSON.
pub(super) fn print(text: &str, is_json: bool) -> Result<(), String> {
    if is_json {
        write(io::stderr(), text)
    } else {
        write(io::stdout(), text)
    }
}

pub(super) fn print_json(results: &serde_json::Value) -> Result<(), String> {
    write(io::stdout(), &format!("{results:#}\n"))
}

fn write(mut out: impl io::Write, text: &str) -> Result<(), String> {
    let printed = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    printed.map_err(|why| format!("results cannot be printed: {why}"))
}

/// Formats a share.
pub(super) fn percent(share: f64) -> String {
    format!("{:.1} %", share * 100.0)
}

/// Returns the nearest-rank quantiles; `None` without values.
pub(super) fn quantiles(values: impl Iterator<Item = f64>) -> Option<Quantiles> {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    let rank = |percent: usize| {
        values
            .get((values.len() * percent).div_ceil(100).max(1) - 1)
            .copied()
    };
    Some(Quantiles {
        p50: rank(50)?,
        p99: rank(99)?,
    })
}

/// Returns the cached share of all prompt tokens; `None` without requests.
pub(super) fn cached_share<'a>(samples: impl Iterator<Item = &'a Sample>) -> Option<f64> {
    let tokens = samples.map(|sample| (sample.reply.cached_tokens, sample.reply.prompt_tokens));
    let (cached, prompt) = tokens.fold((0, 0), |sum, of| (sum.0 + of.0, sum.1 + of.1));
    (prompt > 0).then(|| cached as f64 / prompt as f64)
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
            cached_share: Some(0.8642),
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
