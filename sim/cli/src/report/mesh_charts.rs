//! Charts of the mesh. One run gets each gateway's lag, the distribution of propagation delays, and the traffic by kind.
//! A sweep gets the columns of the mesh's table.

use covey_simulator::check::trace::node_name;
use covey_simulator::compare::{
    Comparison, MeshPeriod, MeshResults, MeshSample, MethodResults, Results,
};
use covey_simulator::scenario::file::Scenario;
use covey_simulator::world::WireBytes;

use super::chart::{Axis, Chart, ChartSection, Line};
use super::format::{byte_rate, delay, percent, time};
use super::mesh_table::{lowest_hit_rate, slowest_p99_s};
use super::sweep_point::{self, SweepPoint};

/// With more gateways than this, their lines are gray and have no names.
const NAMED_GATEWAYS_MAX: usize = 6;
/// The distribution of delays has a line for this many of the slowest faults.
const PLOTTED_FAULTS_MAX: usize = 3;
/// Traffic is averaged over this many samples, which cover whole seconds. Periodic messages would otherwise cause spikes.
const TRAFFIC_SAMPLES: usize = 4;

/// Plots the results across a sweep. With faults, the hit rate and the delay are those of the worst one.
pub(super) fn across_sweep(points: &[SweepPoint<Comparison>]) -> ChartSection {
    let chart = |title: &str, format: fn(f64) -> String, value: fn(&Results) -> Option<f64>| {
        sweep_point::chart(title, points, format, |comparison| {
            let mut values = Vec::new();
            for results in &comparison.methods {
                if let Some(y) = value(&results.mean) {
                    // An infinite value leaves a gap in the line.
                    let y = if y.is_finite() { y } else { f64::NAN };
                    values.push((results.method.to_string(), y));
                }
            }
            values
        })
    };

    let has_faults = !points[0].results.methods[0].mean.faults.is_empty();
    let period = if has_faults {
        ", during the worst fault"
    } else {
        ""
    };
    let charts = vec![
        chart(
            &format!("Follow-up hit rate{period}"),
            percent,
            lowest_hit_rate,
        ),
        chart(
            &format!("Propagation delay, p99{period}"),
            delay,
            slowest_p99_s,
        ),
        chart("Time to converge", time, |results| {
            results.mesh.as_ref()?;
            Some(results.converge_s_max().unwrap_or(f64::INFINITY))
        }),
        chart("Traffic sent per gateway", byte_rate, |results| {
            Some(results.mesh.as_ref()?.whole.bytes_per_s)
        }),
    ];
    ChartSection::new(
        "The mesh across the sweep (infinite times leave gaps)",
        charts,
    )
}

/// Draws a method's run with the slowest convergence. Returns `None` if the method has no mesh.
pub(super) fn over_time(scenario: &Scenario, method: &MethodResults) -> Option<ChartSection> {
    let (_, run) = method
        .runs
        .iter()
        .map(|run| (run.results.converge_s_max().unwrap_or(f64::INFINITY), run))
        .max_by(|(left, _), (right, _)| left.total_cmp(right))?;
    let mesh = run.results.mesh.as_ref()?;

    let mut heading = format!(
        "The mesh over time, with {} and seed {}",
        method.method, run.seed
    );
    if method.runs.len() > 1 {
        heading += " (the slowest to converge)";
    }
    let charts = vec![
        lag_chart(scenario, &mesh.over_time),
        distribution_chart(mesh),
        traffic_chart(scenario, &mesh.over_time),
    ];
    Some(ChartSection::over_time(&heading, scenario, charts))
}

/// Plots each gateway's lag. A line has a gap while its gateway is stopped.
fn lag_chart(scenario: &Scenario, samples: &[MeshSample]) -> Chart {
    let line = |name: String, lag_s: &dyn Fn(&MeshSample) -> Option<f64>| Line {
        name,
        points: samples
            .iter()
            .map(|sample| (sample.at_s, lag_s(sample).unwrap_or(f64::NAN)))
            .collect(),
    };

    let mut axis = Axis::timeline(scenario);
    let mut lines: Vec<_> = (0..scenario.plan.nodes)
        .map(|gateway| line(node_name(gateway), &|sample| sample.lags_s[gateway]))
        .collect();
    if lines.len() > NAMED_GATEWAYS_MAX {
        axis.background = lines;
        lines = vec![
            line("median gateway".to_owned(), &|sample| {
                lag_percentile_s(sample, 50)
            }),
            line(
                "slowest gateway (the others are gray)".to_owned(),
                &|sample| lag_percentile_s(sample, 100),
            ),
        ];
    }
    Chart::new(
        "Lag: age of the oldest missing update",
        &axis,
        &lines,
        delay,
    )
}

fn lag_percentile_s(sample: &MeshSample, percent: usize) -> Option<f64> {
    let mut lags_s: Vec<f64> = sample.lags_s.iter().flatten().copied().collect();
    lags_s.sort_by(f64::total_cmp);
    let last = lags_s.len().checked_sub(1)?;
    Some(lags_s[last * percent / 100])
}

/// Plots the cumulative distribution on a logarithmic axis. A line stays below 100 % if updates never arrived.
fn distribution_chart(mesh: &MeshResults) -> Chart {
    let mut periods = vec![("whole run".to_owned(), &mesh.whole)];
    if !mesh.faults.is_empty() {
        periods.push(("before the faults".to_owned(), &mesh.before_faults));
    }

    let mut faults: Vec<_> = (1..).zip(&mesh.faults).collect();
    faults.retain(|(_, period)| period.deliveries > 0.0);
    let p99_s = |period: &MeshPeriod| period.propagation_p99_s.unwrap_or(f64::INFINITY);
    faults.sort_by(|(_, left), (_, right)| p99_s(right).total_cmp(&p99_s(left)));
    faults.truncate(PLOTTED_FAULTS_MAX);
    faults.sort_by_key(|&(number, _): &(u32, _)| number);
    for (number, period) in faults {
        periods.push((format!("fault {number}"), period));
    }
    periods.retain(|(_, period)| period.deliveries > 0.0);

    // The axis covers whole powers of ten, in milliseconds.
    let exponent = |delay_s: f64| (delay_s * 1e3).max(0.1).log10();
    let exponents = periods
        .iter()
        .flat_map(|(_, period)| &period.distribution)
        .map(|(delay_s, _)| exponent(*delay_s));
    let first = exponents.clone().reduce(f64::min).unwrap_or(0.0).floor();
    let last = exponents.reduce(f64::max).unwrap_or(4.0).floor() + 1.0;

    let mut axis = Axis::new("propagation delay (logarithmic)");
    for power in first as i32..=last as i32 {
        axis.categories.push(match power {
            ..3 => format!("{} ms", 10_f64.powi(power)),
            _ => format!("{} s", 10_f64.powi(power - 3)),
        });
    }

    let mut lines = Vec::new();
    for (name, period) in periods {
        let mut points = vec![(0.0, 0.0)];
        let mut arrived = 0.0;
        for &(delay_s, fraction) in &period.distribution {
            let x = exponent(delay_s) - first;
            points.extend([(x, arrived), (x, fraction)]);
            arrived = fraction;
        }
        points.push((last - first, arrived));
        lines.push(Line { name, points });
    }
    Chart::new(
        "Updates that arrived within a delay",
        &axis,
        &lines,
        percent,
    )
}

/// Plots what the average gateway sends, in total and by kind.
fn traffic_chart(scenario: &Scenario, samples: &[MeshSample]) -> Chart {
    let kinds = WireBytes::default().by_kind().map(|(kind, _)| kind);
    let mut lines: Vec<_> = ["total"]
        .into_iter()
        .chain(kinds)
        .map(|name| Line {
            name: name.to_owned(),
            points: Vec::new(),
        })
        .collect();

    let samples: Vec<_> = samples.iter().step_by(TRAFFIC_SAMPLES).collect();
    for (earlier, later) in samples.iter().zip(samples.iter().skip(1)) {
        let gateway_seconds = (later.at_s - earlier.at_s) * scenario.plan.nodes as f64;
        let rates = later.sent.per_second_since(&earlier.sent, gateway_seconds);

        let by_kind = rates.by_kind().map(|(_, bytes_per_s)| bytes_per_s);
        for (line, bytes_per_s) in lines
            .iter_mut()
            .zip([rates.total()].into_iter().chain(by_kind))
        {
            line.points
                .push((earlier.at_s.midpoint(later.at_s), bytes_per_s));
        }
    }
    Chart::new(
        "Traffic sent per gateway",
        &Axis::timeline(scenario),
        &lines,
        byte_rate,
    )
}
