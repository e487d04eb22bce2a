//! The report of a comparison: a conclusion, one table, and the costs of a gateway. It contains no wall-clock time.

use std::fmt::Write as _;

use super::results::{Period, Results};
use super::run::{Comparison, MethodResults};
use crate::scenario::file::{START_MS, Scenario, describe_verdicts};
use crate::workload::Source;

/// Width at which sentences are wrapped.
const COLUMNS: usize = 100;
/// Longest name of a period in the table. A longer one has its own line.
const LABEL_COLUMNS: usize = 22;
/// If every fault has a cached share that is this much above that of calm time, calm time is no valid baseline.
const COLD_MARGIN: f64 = 0.02;

/// Returns the report as text.
#[must_use]
pub fn report(scenario: &Scenario, comparison: &Comparison) -> String {
    let mut conclusion = gain(&comparison.methods);
    conclusion.extend(faults(&comparison.methods[0]));
    conclusion.extend(describe_verdicts(
        &scenario.expectations,
        &comparison.expectations,
    ));
    let mut remarks: Vec<String> = comparison.methods.iter().filter_map(cost).collect();
    remarks.extend(comparison.methods.iter().filter_map(unfinished));
    remarks.extend(legend(scenario));
    let parts = [
        wrap(&conclusion),
        wrap(&setting(scenario)),
        table(scenario, &comparison.methods),
        wrap(&remarks),
    ];
    parts.join("\n")
}

/// States the main results of the first method, and those of the others.
fn gain(methods: &[MethodResults]) -> Vec<String> {
    let (first, whole) = (methods[0].method, &methods[0].mean.whole);
    if whole.requests == 0.0 {
        return vec![
            "No request arrived after the warm-up; raise the load or `duration`.".to_owned(),
        ];
    }
    if whole.cached.is_none() {
        return vec![format!("With {first}, no request was answered.")];
    }
    let others = |show: &dyn Fn(&Period) -> String| {
        let each = |other: &MethodResults| format!("{}: {}", other.method, show(&other.mean.whole));
        let all: Vec<String> = methods[1..].iter().map(each).collect();
        if all.is_empty() {
            String::new()
        } else {
            format!(" ({})", all.join(", "))
        }
    };
    let cached = |period: &Period| or_dash(period.cached, percent);
    let ttft = |period: &Period| or_dash(period.ttft_median_s, time);
    let mut sentences = vec![
        format!(
            "With {first}, {} of the prompt tokens are cached{}.",
            cached(whole),
            others(&cached)
        ),
        format!(
            "The median time to first token is {}{}.",
            ttft(whole),
            others(&ttft)
        ),
    ];
    sentences.push(errors(&methods[0].mean));
    // The table shows smaller shortfalls. This one means that the fleet is overloaded or down for much of the run.
    if let Some(share) = whole.goodput_share.filter(|share| *share < 0.9) {
        sentences.push(format!(
            "Only {} of the requests completed within the limits of goodput.",
            percent(share)
        ));
    }
    sentences
}

fn errors(results: &Results) -> String {
    let (errors, requests) = (results.whole.errors, count(results.whole.requests.round()));
    if errors == 0.0 && results.whole.unfinished > 0.0 {
        let unfinished = count(results.whole.unfinished);
        return format!("{unfinished} of {requests} requests never finished.");
    }
    if errors == 0.0 {
        return format!("None of the {requests} requests failed.");
    }
    let mut faults = results.faults.iter();
    let place = match faults.find(|fault| fault.during.errors * 2.0 > errors) {
        Some(fault) if fault.during.errors >= errors => format!(", all in `{}`", fault.name),
        Some(fault) => format!(", most of them in `{}`", fault.name),
        None => String::new(),
    };
    format!("{} of {requests} requests failed{place}.", count(errors))
}

/// States the worst effects of the faults on a method.
fn faults(method: &MethodResults) -> Vec<String> {
    let results = &method.mean;
    let mut sentences = Vec::new();
    let shares = results
        .faults
        .iter()
        .filter_map(|fault| Some((fault.during.cached?, &fault.name)));
    if let Some((share, name)) = shares.min_by(|one, other| one.0.total_cmp(&other.0)) {
        let calm = results
            .calm
            .cached
            .map(|calm| format!(", against {} in calm time", percent(calm)));
        sentences.push(format!(
            "The fault with the lowest cached share is `{name}`: {}{}.",
            percent(share),
            calm.unwrap_or_default()
        ));
        if results
            .calm
            .cached
            .is_some_and(|calm| calm + COLD_MARGIN < share)
        {
            sentences.push(
                "The caches were probably still filling in calm time; a longer `warmup` excludes that."
                    .to_owned(),
            );
        }
    }
    let idle = results.faults.iter().filter(|it| it.during.requests == 0.0);
    sentences.extend(idle.map(|fault| format!("No request arrived during `{}`.", fault.name)));
    if method.method.has_mesh() && !results.faults.is_empty() {
        sentences.push(match results.converge_s_max() {
            Some(most) => format!("After each fault, the gateways converged within {}.", time(most)),
            None => "The run ended before the gateways converged; a longer `duration` shows when they do.".to_owned(),
        });
    }
    sentences
}

/// Describes the fleet and its workload.
fn setting(scenario: &Scenario) -> Vec<String> {
    let plan = &scenario.plan;
    let source = plan.serving.as_ref().map(|serving| &serving.workload);
    let workload = match source {
        Some(Source::Sessions { kind, per_s }) => {
            let kind = serde_json::to_value(kind).expect("a name can be encoded");
            let per_s = (per_s * 1e3).round() / 1e3;
            format!(
                "{per_s} sessions/s of {}",
                kind.as_str().unwrap_or_default()
            )
        }
        Some(Source::ClosedLoop {
            kind,
            sessions,
            clients,
        }) => {
            let kind = serde_json::to_value(kind).expect("a name can be encoded");
            let kind = kind.as_str().unwrap_or_default();
            // The end of the run can prevent the last ones.
            format!("up to {sessions} sessions of {kind}, {clients} at a time")
        }
        Some(Source::Trace {
            trace,
            copies,
            speed,
        }) => {
            let name = trace
                .path()
                .file_name()
                .unwrap_or_default()
                .to_string_lossy();
            format!("{copies} × {name} at speed {speed}")
        }
        Some(Source::Short { per_s }) => format!("{} short requests/s", per_s.iter().sum::<u64>()),
        None => "no requests".to_owned(),
    };
    let seeds = match scenario.seeds {
        1 => format!("seed {}", plan.seed),
        seeds => format!("means of {seeds} seeds from {}", plan.seed),
    };
    let plural = |count: usize| if count == 1 { "" } else { "s" };
    let mut lines = vec![format!(
        "{} gateway{}, {} worker{}, {workload}, {} s with {} s of warm-up, {seeds}",
        plan.nodes,
        plural(plan.nodes),
        plan.workers,
        plural(plan.workers),
        seconds(scenario.measured_ms.end),
        seconds(scenario.measured_ms.start),
    )];
    if let Some(Source::Trace { trace, .. }) = source {
        lines.extend(
            trace
                .warnings()
                .iter()
                .map(|warning| format!("About the trace: {warning}.")),
        );
    }
    if plan.workers < scenario.workers_in_file {
        lines.push(format!(
            "--quick has scaled the load and the faults down from {} workers.",
            scenario.workers_in_file
        ));
    }
    lines
}

fn table(scenario: &Scenario, methods: &[MethodResults]) -> String {
    let header = [
        "method",
        "cached",
        "TTFT median",
        "TTFT p99",
        "goodput",
        "errors",
        "converged",
    ];
    let mut text = row("", &header.map(str::to_owned));
    let mut add = |labels: [&str; 2], cells: &dyn Fn(&MethodResults) -> [String; 7]| {
        let mut labels = labels
            .into_iter()
            .filter(|label| !label.is_empty())
            .peekable();
        if let Some(long) = labels.next_if(|label| label.chars().count() > LABEL_COLUMNS) {
            let _ = writeln!(text, "{long}");
        }
        for method in methods {
            text += &row(labels.next().unwrap_or_default(), &cells(method));
        }
        text.extend(labels.map(|label| format!("{label}\n")));
    };
    if !scenario.faults.is_empty() {
        add(["calm", ""], &|method| {
            cells(method, &method.mean.calm, String::new())
        });
    }
    for (nth, fault) in scenario.faults.iter().enumerate() {
        let (from_s, to_s) = (seconds(fault.during_ms.start), seconds(fault.during_ms.end));
        add(
            [&fault.name, &format!("  {from_s} s to {to_s} s")],
            &|method| {
                let fault = &method.mean.faults[nth];
                let never = if method.method.has_mesh() {
                    "not yet"
                } else {
                    "-"
                };
                cells(
                    method,
                    &fault.during,
                    fault.converge_s.map_or(never.to_owned(), time),
                )
            },
        );
    }
    add(["whole run", ""], &|method| {
        cells(method, &method.mean.whole, String::new())
    });
    text
}

fn cells(method: &MethodResults, period: &Period, converged: String) -> [String; 7] {
    [
        method.method.to_string(),
        or_dash(period.cached, percent),
        or_dash(period.ttft_median_s, time),
        or_dash(period.ttft_p99_s, time),
        or_dash(period.goodput_share, percent),
        count(period.errors),
        converged,
    ]
}

fn row(label: &str, cells: &[String; 7]) -> String {
    let [method, cached, median, p99, goodput, errors, converged] = cells;
    let line = format!(
        "{label:<LABEL_COLUMNS$}  {method:<12} {cached:>6} {median:>12} {p99:>9} {goodput:>8} {errors:>8} {converged:>10}"
    );
    format!("{}\n", line.trim_end())
}

fn cost(method: &MethodResults) -> Option<String> {
    let cost = method.mean.gateway?;
    Some(format!(
        "With {}, one gateway sends {} kB/s to its peers and needs about {} MiB (an estimate).",
        method.method,
        count((cost.sent_bytes_per_s / 1e3).round()),
        count((cost.memory_estimate_bytes / f64::from(1 << 20)).round()),
    ))
}

fn unfinished(method: &MethodResults) -> Option<String> {
    let unfinished = method.mean.whole.unfinished;
    (unfinished > 0.0).then(|| {
        format!(
            "With {}, {} requests never finished. They miss the limits of goodput.",
            method.method,
            count(unfinished)
        )
    })
}

fn legend(scenario: &Scenario) -> [String; 2] {
    let ms = |us: u64| us as f64 / 1e3;
    let limits = scenario.limits;
    [
        "TTFT is the time to first token. Goodput is the share of requests that complete within limits:".to_owned(),
        format!(
            "a TTFT of {} ms + {} ms per 1,000 prompt tokens, and {} ms per output token.",
            ms(limits.ttft.us),
            ms(limits.ttft_per_1000_tokens.us),
            ms(limits.time_per_output_token.us),
        ),
    ]
}

/// Puts each sentence on its own lines of at most [`COLUMNS`] characters.
fn wrap(sentences: &[String]) -> String {
    let mut text = String::new();
    for sentence in sentences {
        let mut column = 0;
        for word in sentence.split(' ') {
            let width = word.chars().count();
            if column > 0 {
                let fits = column + 1 + width <= COLUMNS;
                text.push(if fits { ' ' } else { '\n' });
                column = if fits { column + 1 } else { 0 };
            }
            text += word;
            column += width;
        }
        text.push('\n');
    }
    text
}

/// Converts a time of the plan in milliseconds to seconds since the first request.
fn seconds(plan_ms: u64) -> f64 {
    (plan_ms - START_MS) as f64 / 1e3
}

fn or_dash(value: Option<f64>, show: fn(f64) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), show)
}

fn percent(share: f64) -> String {
    format!("{:.1}%", share * 100.0)
}

/// Formats a time in seconds with a suitable unit.
#[must_use]
pub fn time(seconds: f64) -> String {
    match seconds {
        ..0.9995 => format!("{:.0} ms", seconds * 1e3),
        ..9.995 => format!("{seconds:.2} s"),
        ..600.0 => format!("{seconds:.1} s"),
        ..7_200.0 => format!("{:.0} min", seconds / 60.0),
        ..172_800.0 => format!("{:.0} h", seconds / 3_600.0),
        _ => format!("{:.0} days", seconds / 86_400.0),
    }
}

/// Formats a count with separators. A small mean keeps a decimal, so that it is not shown as 0.
fn count(count: f64) -> String {
    if count < 100.0 && count.fract() != 0.0 {
        return format!("{:.1}", count.max(0.1));
    }
    indicatif::HumanCount(count.round() as u64).to_string()
}
