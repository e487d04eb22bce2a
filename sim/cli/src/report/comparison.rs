//! The report for `covey-sim run`, which compares routing methods in one scenario.
//!
//! The conclusion is about the first method, and the others are its baselines. Each method runs once per seed, and the
//! report shows means across seeds, so even counts can be fractional. A [`Period`] holds the metrics for the whole run
//! or for a part of it, such as a fault. If the file sets an SLO, goodput is the fraction of requests that meet the SLO's latency
//! limits: time to first token (TTFT) and time per output token (TPOT).

use std::cmp::Ordering;

use covey_simulator::compare::{Comparison, MethodResults, Period, Results};
use covey_simulator::scenario::file::Scenario;

use super::chart::{Axis, Chart, ChartSection, Line};
use super::format::{byte_rate, count, or_dash, percent, time};
use super::table::{Metric, Table, metrics_row, request_metrics};
use super::{Report, autoscaling, mesh, scenario, tasks, zones};

/// The conclusion mentions throughput only if it differs between methods by more than this factor.
const NOTABLE_THROUGHPUT_RATIO: f64 = 1.25;
/// The conclusion explains SLO misses only if goodput is below this fraction.
const NOTABLE_GOODPUT: f64 = 0.995;

/// A metric that is plotted over time but left out of the tables.
const WAITING: Metric = Metric {
    group: "",
    header: "waiting",
    title: "Requests waiting for their first token",
    value: |period| period.waiting,
    format: count,
};

/// Builds the part of a report without a sweep that is about requests. If the report leads with the mesh, `mesh_summary`
/// replaces the sentences that compare the methods.
pub(super) fn report(
    scenario: &Scenario,
    comparison: &Comparison,
    mesh_summary: Option<Vec<String>>,
) -> Report {
    let methods: Vec<_> = comparison.methods.iter().collect();
    let first = methods[0];
    let has_slo = scenario.has_slo;
    let is_about_mesh = mesh_summary.is_some();

    let mut problems = Vec::from_iter(describe_silence(first));
    let mut conclusion = Vec::new();
    if problems.is_empty() {
        if has_slo {
            conclusion.push(describe_goodput(first, &methods[1..]));
            conclusion.extend(describe_main_miss_cause(first));
        }
        conclusion
            .extend(mesh_summary.unwrap_or_else(|| describe_key_metrics(first, &methods[1..])));
        conclusion.push(describe_errors(&first.mean));
    }
    if has_slo {
        problems.extend(describe_slo_misses(scenario, first));
    }

    conclusion.extend(zones::describe(first));
    conclusion.extend(autoscaling::describe(first));
    conclusion.extend(scenario::steady_state_warnings(scenario, &methods));
    if !is_about_mesh {
        conclusion.extend(describe_worst_fault(&first.mean));
    }
    conclusion.extend(describe_fault_timing(&first.mean));
    conclusion.extend(mesh::describe_restarts(&methods));

    let whole_run = [("whole run".to_owned(), comparison.methods.as_slice())];
    let mut remarks = Vec::new();
    remarks.extend(comparison.methods.iter().filter_map(describe_gateway_cost));
    remarks.extend(comparison.methods.iter().filter_map(describe_unfinished));
    remarks.extend(scenario::legend(
        scenario,
        has_slo || autoscaling::has_autoscaler(&whole_run),
    ));

    let metrics = request_metrics(has_slo);
    let mut tables = tables(scenario, metrics, &methods, is_about_mesh);
    tables.extend(autoscaling::table(&whole_run));
    tables.extend(tasks::tables(scenario, &whole_run, is_about_mesh));

    let mut chart_sections = Vec::from_iter(autoscaling::charts(scenario, &whole_run));
    chart_sections.push(time_series(scenario, metrics, &methods));

    Report {
        problems,
        conclusion,
        setup: vec![
            scenario::describe_fleet(scenario),
            scenario::describe_measurement(scenario, &methods),
        ],
        tables,
        remarks,
        chart_sections,
        ..Report::default()
    }
}

/// Says why a method has no results, or returns `None` if it has some.
pub(super) fn describe_silence(method: &MethodResults) -> Option<String> {
    let whole_run = &method.mean.whole;
    if whole_run.requests == 0.0 {
        return Some(
            "No request arrived after the warm-up; raise the load or `duration`.".to_owned(),
        );
    }
    whole_run
        .cache_hit_rate
        .is_none()
        .then(|| format!("With {}, no request received a response.", method.method))
}

fn describe_goodput(first: &MethodResults, baselines: &[&MethodResults]) -> String {
    let goodput = with_baselines(first, baselines, " of requests meet the SLO", |period| {
        or_dash(period.goodput_ratio, percent)
    });
    format!("With {}, {goodput}.", first.method)
}

/// Describes the first method's cache hit rate and latency, with the baselines in parentheses.
fn describe_key_metrics(first: &MethodResults, baselines: &[&MethodResults]) -> Vec<String> {
    let whole_run = &first.mean.whole;
    let hit_rate = with_baselines(first, baselines, "", |period| {
        or_dash(period.cache_hit_rate, percent)
    });
    let mean_ttft = with_baselines(first, baselines, "", |period| {
        or_dash(period.ttft_mean_s, time)
    });
    let mut sentences = vec![
        format!("With {}, the cache hit rate is {hit_rate}.", first.method),
        format!("The mean time to first token (TTFT) is {mean_ttft}."),
    ];

    // Under overload, methods trade tail latency for throughput, so the two are reported together.
    if baselines
        .iter()
        .any(|baseline| throughput_differs(whole_run, &baseline.mean.whole))
    {
        let p99_ttft = with_baselines(first, baselines, "", |period| {
            or_dash(period.ttft_p99_s, time)
        });
        let throughput = with_baselines(first, baselines, " requests/s", |period| {
            or_dash(period.throughput_per_s, |rate| format!("{rate:.2}"))
        });
        sentences.push(format!("The p99 TTFT is {p99_ttft}."));
        sentences.push(format!("The throughput is {throughput}."));
    }
    sentences
}

/// Formats a metric for the first method, followed by `suffix` and the baselines' values. An example is
/// "9.50 requests/s (stick-table: 4.20)".
fn with_baselines(
    first: &MethodResults,
    baselines: &[&MethodResults],
    suffix: &str,
    format: fn(&Period) -> String,
) -> String {
    let value = format(&first.mean.whole) + suffix;
    if baselines.is_empty() {
        return value;
    }

    let baseline_values: Vec<_> = baselines
        .iter()
        .map(|baseline| format!("{}: {}", baseline.method, format(&baseline.mean.whole)))
        .collect();
    format!("{value} ({})", baseline_values.join(", "))
}

/// Returns whether two throughputs differ by more than [`NOTABLE_THROUGHPUT_RATIO`].
fn throughput_differs(left: &Period, right: &Period) -> bool {
    match (left.throughput_per_s, right.throughput_per_s) {
        (Some(left), Some(right)) => left.max(right) > NOTABLE_THROUGHPUT_RATIO * left.min(right),
        _ => false,
    }
}

/// Lists the periods and workloads whose goodput is below the SLO target, because the average for the whole run can
/// hide them. Returns `None` if all of them meet the target.
pub(super) fn describe_slo_misses(scenario: &Scenario, method: &MethodResults) -> Option<String> {
    let results = &method.mean;
    let target = scenario.slo.target;

    let mut periods = vec![("without a fault".to_owned(), results.before_faults)];
    for fault in &results.faults {
        periods.push((format!("during `{}`", fault.name), fault.during));
    }
    if let Some(period) = results.after_faults {
        periods.push(("after the faults".to_owned(), period));
    }
    if results.workloads.len() > 1 {
        for workload in &results.workloads {
            periods.push((format!("for {}", workload.name), workload.whole));
        }
    }

    let mut misses = Vec::new();
    for (label, period) in periods {
        if let Some(goodput) = period.goodput_ratio
            && goodput < target
        {
            misses.push(format!("{label} ({})", percent(goodput)));
        }
    }
    if misses.is_empty() {
        return None;
    }

    Some(format!(
        "With {}, the SLO target of {} is missed {}.",
        method.method,
        percent(target),
        misses.join(", ")
    ))
}

/// Reports the most common reason why requests miss the SLO, or `None` if almost all of them meet it.
pub(super) fn describe_main_miss_cause(method: &MethodResults) -> Option<String> {
    let whole_run = method.mean.whole;
    let goodput = whole_run
        .goodput_ratio
        .filter(|goodput| *goodput < NOTABLE_GOODPUT)?;

    // Errors and TPOT misses are counted directly. All remaining misses are attributed to TTFT.
    let misses = whole_run.requests * (1.0 - goodput);
    let ttft_misses = misses - whole_run.errors - whole_run.tpot_violations;
    let causes = [
        (whole_run.errors, "an error"),
        (whole_run.tpot_violations, "high TPOT"),
        (ttft_misses, "high TTFT"),
    ];

    let (_, cause) = causes
        .into_iter()
        .max_by(|(left, _), (right, _)| left.total_cmp(right))?;
    Some(format!(
        "With {}, the most common reason for missing the SLO is {cause}.",
        method.method
    ))
}

/// Reports how many requests failed, and during which faults. If none failed, reports any that never finished.
pub(super) fn describe_errors(results: &Results) -> String {
    let errors = results.whole.errors;
    let requests = count(results.whole.requests.round());
    if errors == 0.0 && results.whole.unfinished > 0.0 {
        let unfinished = count(results.whole.unfinished);
        return format!("{unfinished} of {requests} requests never finished.");
    }
    if errors == 0.0 {
        return format!("None of the {requests} requests failed.");
    }

    let faults_with_errors: Vec<_> = results
        .faults
        .iter()
        .filter(|fault| fault.during.errors > 0.0)
        .collect();
    let breakdown = match faults_with_errors[..] {
        [only] if only.during.errors >= errors => format!(", all in `{}`", only.name),
        _ => faults_with_errors
            .iter()
            .map(|fault| format!(", {} in `{}`", count(fault.during.errors), fault.name))
            .collect(),
    };
    format!(
        "{} of {requests} requests failed{breakdown}.",
        count(errors)
    )
}

/// Reports the fault with the lowest cache hit rate.
fn describe_worst_fault(results: &Results) -> Option<String> {
    let (hit_rate, name) = results
        .faults
        .iter()
        .filter_map(|fault| Some((fault.during.cache_hit_rate?, &fault.name)))
        .min_by(|(left, _), (right, _)| left.total_cmp(right))?;

    let before = match results.before_faults.cache_hit_rate {
        Some(normal_rate) => format!(" ({} before the faults)", percent(normal_rate)),
        None => String::new(),
    };
    Some(format!(
        "The fault with the lowest cache hit rate is `{name}`: {}{before}.",
        percent(hit_rate)
    ))
}

/// Reports any faults that saw no traffic or overran their schedule.
pub(super) fn describe_fault_timing(results: &Results) -> Vec<String> {
    let mut sentences = Vec::new();
    for fault in &results.faults {
        if fault.during.requests == 0.0 {
            sentences.push(format!("No request arrived during `{}`.", fault.name));
        }
        if fault.overrun_s >= 1.0 {
            sentences.push(format!(
                "`{}` lasted {:.0} s longer than scheduled, because each gateway first drained its requests. Its results \
                 include that time.",
                fault.name, fault.overrun_s
            ));
        }
    }

    sentences
}

/// Builds the results table, with a section for each period and workload. If the fleet has several worker groups, a
/// second table shows their utilization. With zones, a third shows the spillover.
///
/// If the report `is_about_mesh`, the text omits the periods that the mesh's table already covers.
pub(super) fn tables(
    scenario: &Scenario,
    metrics: &[Metric],
    methods: &[&MethodResults],
    is_about_mesh: bool,
) -> Vec<Table> {
    let mut table = Table::new("Requests", metrics);

    if !scenario.faults.is_empty() {
        let section = table.add_section("before the faults", methods, |method| {
            metrics_row(metrics, method, &method.mean.before_faults)
        });
        section.is_html_only = is_about_mesh;
    }
    for (index, fault) in scenario.faults.iter().enumerate() {
        let heading = scenario::fault_label(scenario, fault);
        let section = table.add_section(&heading, methods, |method| {
            metrics_row(metrics, method, &method.mean.faults[index].during)
        });
        section.is_html_only = is_about_mesh && fault.affects_mesh && fault.stops.is_empty();
    }
    if methods[0].mean.after_faults.is_some() {
        let section = table.add_section("after the faults", methods, |method| {
            metrics_row(
                metrics,
                method,
                &method.mean.after_faults.unwrap_or_default(),
            )
        });
        section.is_html_only = is_about_mesh;
    }

    let workloads = &methods[0].mean.workloads;
    if workloads.len() > 1 {
        for (index, workload) in workloads.iter().enumerate() {
            let heading = format!("workload {}", workload.name);
            table.add_section(&heading, methods, |method| {
                metrics_row(metrics, method, &method.mean.workloads[index].whole)
            });
        }
    }
    table.add_whole_run("whole run", metrics, methods);

    let mut groups_table = Table::for_worker_groups();
    groups_table.add_worker_groups("", methods);

    [table, groups_table]
        .into_iter()
        .filter(Table::has_several_value_columns)
        .chain(zones::table(&[("whole run".to_owned(), methods.to_vec())]))
        .collect()
}

/// Plots each metric over time, with the faults shaded. The charts show the first method's worst seed, by goodput and
/// then by hit rate, because averaging across seeds would smooth over a collapse.
pub(super) fn time_series(
    scenario: &Scenario,
    metrics: &[Metric],
    methods: &[&MethodResults],
) -> ChartSection {
    let runs = &methods[0].runs;
    let worst_run = runs
        .iter()
        .map(|run| &run.results.whole)
        .map(|period| [period.goodput_ratio, period.cache_hit_rate])
        .enumerate()
        .min_by(|(_, left), (_, right)| left.partial_cmp(right).unwrap_or(Ordering::Equal))
        .map_or(0, |(index, _)| index);

    let mut heading = format!("Requests over time, with seed {}", runs[worst_run].seed);
    if runs.len() > 1 {
        heading += " (the first method's worst seed)";
    }

    let axis = Axis::timeline(scenario);
    let mut charts = Vec::new();
    for metric in metrics.iter().chain([&WAITING]) {
        let lines: Vec<_> = methods
            .iter()
            .map(|method| time_series_line(method, worst_run, metric))
            .collect();
        let has_data = lines
            .iter()
            .flat_map(|line| &line.points)
            .any(|&(_, value)| value > 0.0);
        if has_data {
            charts.push(Chart::new(metric.title, &axis, &lines, metric.format));
        }
    }
    ChartSection::over_time(&heading, scenario, charts)
}

/// Returns a metric's values over time in one run, skipping intervals without a value.
fn time_series_line(method: &MethodResults, run_index: usize, metric: &Metric) -> Line {
    let intervals = &method.runs[run_index].results.over_time;
    Line {
        name: method.method.to_string(),
        points: intervals
            .iter()
            .filter_map(|(at_s, period)| Some((*at_s, (metric.value)(period)?)))
            .collect(),
    }
}

/// Reports the mesh traffic and memory per gateway, if they were measured for this method.
fn describe_gateway_cost(method: &MethodResults) -> Option<String> {
    let cost = method.mean.gateway?;
    Some(format!(
        "With {}, one gateway sends {} on the wire and needs about {} MiB (both are estimates).",
        method.method,
        byte_rate(cost.sent_bytes_per_s),
        count((cost.memory_estimate_bytes / f64::from(1 << 20)).round()),
    ))
}

/// Reports the requests that were still queued or running at the end, if any.
fn describe_unfinished(method: &MethodResults) -> Option<String> {
    let unfinished = method.mean.whole.unfinished;
    (unfinished > 0.0).then(|| {
        format!(
            "With {}, {} requests never finished.",
            method.method,
            count(unfinished)
        )
    })
}
