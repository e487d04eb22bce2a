//! The report of a comparison: a conclusion, the results of each period, and the costs of a gateway.

use covey_sim::compare::{Comparison, MethodResults, Period, Results};
use covey_sim::scenario::file::{Scenario, describe_verdicts, seconds};

use super::chart::{Axis, Chart, Line};
use super::format::{count, or_dash, percent, time};
use super::table::{COLUMNS, Table, row};
use super::{Report, scenario};

/// Ratio of two throughputs from which the conclusion mentions them.
const NOTABLE_RATIO: f64 = 1.25;

/// Returns the report of `covey-sim run`.
pub(crate) fn of_comparison(scenario: &Scenario, comparison: &Comparison) -> Report {
    let methods: Vec<_> = comparison.methods.iter().collect();
    let mut conclusion = Vec::from_iter(missed_slo(scenario, methods[0]));
    conclusion.extend(gain(&comparison.methods));
    conclusion.extend(main_miss(methods[0]));
    conclusion.extend(scenario::unsteady(scenario, &methods));
    conclusion.extend(faults(methods[0]));
    conclusion.extend(describe_verdicts(
        &scenario.expectations,
        &comparison.expectations,
    ));
    let mut remarks: Vec<String> = comparison.methods.iter().filter_map(cost).collect();
    remarks.extend(comparison.methods.iter().filter_map(unfinished));
    remarks.extend(scenario::legend(scenario));
    Report {
        warning: None,
        conclusion,
        setting: vec![
            scenario::fleet(scenario),
            scenario::times(scenario, &methods),
        ],
        tables: tables(scenario, &methods),
        remarks,
        charts: vec![over_time(scenario, &methods)],
    }
}

/// States the main results of the first method, and those of the others.
fn gain(methods: &[MethodResults]) -> Vec<String> {
    let (first, whole) = (methods[0].method, &methods[0].mean.whole);
    if whole.requests == 0.0 {
        return vec![
            "No request arrived after the warm-up; raise the load or `duration`.".to_owned(),
        ];
    }
    if whole.cache_hit_rate.is_none() {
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
    let cached = |period: &Period| or_dash(period.cache_hit_rate, percent);
    let ttft = |period: &Period| or_dash(period.ttft_median_s, time);
    let p99 = |period: &Period| or_dash(period.ttft_p99_s, time);
    let throughput = |period: &Period| or_dash(period.throughput_per_s, |it| format!("{it:.2}"));
    let goodput = |period: &Period| or_dash(period.goodput_ratio, percent);
    let mut sentences = vec![
        format!(
            "With {first}, {} of the requests are within the limits{}.",
            goodput(whole),
            others(&goodput)
        ),
        format!(
            "{} of the prompt tokens are cached{}.",
            cached(whole),
            others(&cached)
        ),
        format!(
            "The median time to first token is {}{}.",
            ttft(whole),
            others(&ttft)
        ),
    ];
    // In an overload, methods trade throughput against the longest waits.
    let differs = |other: &MethodResults| {
        let both = whole
            .throughput_per_s
            .zip(other.mean.whole.throughput_per_s);
        both.is_some_and(|(one, other)| one.max(other) > NOTABLE_RATIO * one.min(other))
    };
    if methods[1..].iter().any(differs) {
        sentences.extend([
            format!("Its 99th percentile is {}{}.", p99(whole), others(&p99)),
            format!(
                "The throughput is {} requests/s{}.",
                throughput(whole),
                others(&throughput)
            ),
        ]);
    }
    sentences.push(errors(&methods[0].mean));
    sentences
}

/// Names the faults and workloads that miss the SLO, which the whole run can hide.
pub(super) fn missed_slo(scenario: &Scenario, method: &MethodResults) -> Option<String> {
    let (results, target) = (&method.mean, scenario.slo.target.0);
    let faults = results
        .faults
        .iter()
        .map(|it| (format!("during `{}`", it.name), it.during));
    let workloads = results
        .workloads
        .iter()
        .filter(|_| results.workloads.len() > 1)
        .map(|it| (format!("for {}", it.name), it.whole));
    let parts = [("without a fault".to_owned(), results.before_faults)]
        .into_iter()
        .chain(faults)
        .chain(
            results
                .after_faults
                .map(|it| ("after the faults".to_owned(), it)),
        )
        .chain(workloads);
    let missed = |(name, period): (String, Period)| {
        period
            .goodput_ratio
            .filter(|it| *it < target)
            .map(|it| format!("{name} ({})", percent(it)))
    };
    let missed: Vec<_> = parts.filter_map(missed).collect();
    (!missed.is_empty()).then(|| {
        format!(
            "With {}, the SLO of {} goodput is missed {}.",
            method.method,
            percent(target),
            missed.join(", ")
        )
    })
}

/// States why most of the requests that are no goodput have missed it, if that is more than one in 200.
pub(super) fn main_miss(method: &MethodResults) -> Option<String> {
    let whole = method.mean.whole;
    let missed = whole.requests * (1.0 - whole.goodput_ratio.filter(|share| *share < 0.995)?);
    let causes = [
        (whole.errors, "an error"),
        (whole.tpot_violations, "the time per output token"),
        (
            missed - whole.errors - whole.tpot_violations,
            "the time to first token",
        ),
    ];
    let (_, cause) = causes
        .into_iter()
        .max_by(|one, other| one.0.total_cmp(&other.0))?;
    Some(format!(
        "With {}, the most common reason for missing the limits is {cause}.",
        method.method
    ))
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
    let faults: Vec<_> = results
        .faults
        .iter()
        .filter(|it| it.during.errors > 0.0)
        .collect();
    let place = match faults[..] {
        [only] if only.during.errors >= errors => format!(", all in `{}`", only.name),
        _ => faults
            .iter()
            .map(|it| format!(", {} in `{}`", count(it.during.errors), it.name))
            .collect(),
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
        .filter_map(|fault| Some((fault.during.cache_hit_rate?, &fault.name)));
    if let Some((share, name)) = shares.min_by(|one, other| one.0.total_cmp(&other.0)) {
        let calm = results
            .before_faults
            .cache_hit_rate
            .map(|calm| format!(", against {} before the faults", percent(calm)));
        sentences.push(format!(
            "The fault with the lowest cache hit rate is `{name}`: {}{}.",
            percent(share),
            calm.unwrap_or_default()
        ));
    }
    let idle = results.faults.iter().filter(|it| it.during.requests == 0.0);
    sentences.extend(idle.map(|fault| format!("No request arrived during `{}`.", fault.name)));
    if method.method.has_mesh() && !results.faults.is_empty() {
        sentences.push(match results.converge_s_max() {
            Some(most) => format!("After each fault, the replicas of the gateways converged within {}.", time(most)),
            None => "The run ended before the gateways converged; a longer `duration` shows when they do.".to_owned(),
        });
    }
    sentences
}

/// Returns the table of the periods and workloads, and that of the groups if there are several.
pub(super) fn tables(scenario: &Scenario, methods: &[&MethodResults]) -> Vec<Table> {
    let mut table = Table::of_results((!scenario.faults.is_empty()).then_some("converged"));
    if !scenario.faults.is_empty() {
        table.add(
            "before the faults",
            methods.iter().map(|it| row(it, &it.mean.before_faults)),
        );
    }
    for (nth, fault) in scenario.faults.iter().enumerate() {
        let (from_s, to_s) = (seconds(fault.during_ms.start), seconds(fault.during_ms.end));
        let row = |method: &&MethodResults| {
            let (fault, never) = (
                &method.mean.faults[nth],
                if method.method.has_mesh() {
                    "not yet"
                } else {
                    "-"
                },
            );
            [
                row(method, &fault.during),
                vec![fault.converge_s.map_or(never.to_owned(), time)],
            ]
            .concat()
        };
        table.add(
            format!("{}, {from_s} s to {to_s} s", fault.name),
            methods.iter().map(row),
        );
    }
    if methods[0].mean.after_faults.is_some() {
        table.add(
            "after the faults",
            methods
                .iter()
                .map(|it| row(it, &it.mean.after_faults.unwrap_or_default())),
        );
    }
    let workloads = &methods[0].mean.workloads;
    for (nth, workload) in workloads.iter().enumerate().filter(|_| workloads.len() > 1) {
        table.add(
            format!("workload {}", workload.name),
            methods
                .iter()
                .map(|it| row(it, &it.mean.workloads[nth].whole)),
        );
    }
    table.add_whole("whole run", methods);
    let mut groups = Table::new([]);
    groups.add_groups("", methods);
    [table, groups]
        .into_iter()
        .filter(Table::has_columns)
        .collect()
}

/// Returns a chart of each result, with the faults, and their heading. A mean of the seeds would blur a collapse.
pub(super) fn over_time(scenario: &Scenario, methods: &[&MethodResults]) -> (String, Vec<Chart>) {
    let runs = &methods[0].runs;
    let goodput = |nth: &usize| runs[*nth].results.whole.goodput_ratio.unwrap_or_default();
    let worst = (0..runs.len())
        .min_by(|one, other| goodput(one).total_cmp(&goodput(other)))
        .unwrap_or(0);
    let heading = format!(
        "Over time, with seed {}{}",
        runs[worst].seed,
        if runs.len() > 1 {
            ", the worst one of the first method"
        } else {
            ""
        }
    );
    let faults = scenario.faults.iter().map(|it| {
        (
            it.name.clone(),
            seconds(it.during_ms.start)..seconds(it.during_ms.end),
        )
    });
    let axis = Axis {
        title: "seconds".to_owned(),
        faults: faults.collect(),
        ..Axis::default()
    };
    let chart = |title, of: fn(&Period) -> Option<f64>, show| {
        let line = |method: &&MethodResults| Line {
            name: method.method.to_string(),
            points: method.runs[worst]
                .results
                .over_time
                .iter()
                .filter_map(|(at_s, period)| Some((*at_s, of(period)?)))
                .collect(),
        };
        let lines: Vec<_> = methods.iter().map(line).collect();
        lines
            .iter()
            .flat_map(|it| &it.points)
            .any(|point| point.1 > 0.0)
            .then(|| Chart::new(title, &axis, &lines, show))
    };
    let results = COLUMNS
        .iter()
        .filter_map(|it| chart(it.title, it.of, it.show));
    let waiting = chart("Requests before their first token", |it| it.waiting, count);
    (heading, results.chain(waiting).collect())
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
            "With {}, {} requests never finished. They miss the SLO.",
            method.method,
            count(unfinished)
        )
    })
}
