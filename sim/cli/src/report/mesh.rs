//! The part of a report that is about the mesh: its propagation delay, its convergence and its traffic.
//!
//! The functions take all sweep points. A run without a sweep is a single point.

use covey_simulator::compare::{Comparison, MethodResults, Results, SETTLING_S_MAX};
use covey_simulator::scenario::file::{FAULT_RECOVERY_MS, Metric, Scenario, to_file_seconds};
use covey_simulator::world::WireBytes;

use super::format::{byte_rate, count, delay, or_dash, percent, range, time};
use super::mesh_table::{
    self, NOTABLE_BANDWIDTH_BOUND_S, Window, lowest_hit_rate, slowest_p99_s, subject_label,
    subjects,
};
use super::sweep_point::{SweepPoint, describe_points};
use super::table::{Column, Table};
use super::{Report, mesh_charts};

/// The beginnings of the keys whose sweep asks about the mesh.
const MESH_KEYS: [&str; 3] = ["network", "zone", "gateways"];

/// Returns whether a scenario asks about the mesh, through its network, its faults, its expectations or its sweep.
fn asks_about_mesh(point: &SweepPoint<Comparison>) -> bool {
    let scenario = &point.scenario;
    let is_swept = |prefix: &&str| {
        let mut settings = point.settings.iter();
        settings.any(|setting| setting.key.starts_with(prefix))
    };
    let mut expectations = scenario.expectations.iter();

    scenario.is_protocol_test
        || scenario.has_network_settings
        || scenario.faults.iter().any(|fault| fault.affects_mesh)
        || expectations.any(|expectation| matches!(expectation.metric, Metric::Mesh(_)))
        || MESH_KEYS.iter().any(is_swept)
}

fn has_mesh(points: &[SweepPoint<Comparison>]) -> bool {
    let mut methods = points.iter().flat_map(|point| &point.results.methods);
    methods.any(|method| method.mean.mesh.is_some())
}

/// Returns whether the mesh's table comes first in the report.
pub(super) fn leads(points: &[SweepPoint<Comparison>]) -> bool {
    has_mesh(points) && points.iter().any(asks_about_mesh)
}

/// Adds the mesh's problems, tables and charts to a report about requests.
pub(super) fn add_to(report: &mut Report, points: &[SweepPoint<Comparison>]) {
    if !has_mesh(points) {
        let has_network = |point: &SweepPoint<Comparison>| point.scenario.has_network_settings;
        if points.iter().any(has_network) && !points[0].scenario.is_protocol_test {
            report.conclusion.push(
                "There is no mesh to measure. That needs two gateways, and a method such as `covey`.".to_owned(),
            );
        }
        return;
    }

    report.problems.splice(..0, describe_problems(points));
    report.conclusion.extend(describe_points(points, |point| {
        let results = &subjects(&point.results)[0].mean;
        let mut sentences = describe_losses(results);
        sentences.extend(describe_late_convergence(&point.scenario, results));
        sentences
    }));

    let charts = match points {
        [only] => mesh_charts::over_time(&only.scenario, subjects(&only.results)[0]),
        _ => Some(mesh_charts::across_sweep(points)),
    };
    let mut traffic = traffic_table(points);
    if leads(points) {
        let has_requests = !points.iter().any(|point| point.scenario.is_protocol_test);
        report.leads_with_table = true;
        report
            .tables
            .insert(0, mesh_table::table(points, has_requests));
        report.chart_sections.splice(..0, charts);
        traffic.is_html_only = points.len() > 1 || !points[0].scenario.faults.is_empty();
    } else {
        report.tables.push(mesh_table::table(points, false));
        report.chart_sections.extend(charts);
        traffic.is_html_only = true;
    }
    report.tables.push(traffic);
}

/// Summarizes the mesh's table for the first method with a mesh. A sweep gives ranges.
pub(super) fn summarize(points: &[SweepPoint<Comparison>]) -> Vec<String> {
    let all: Vec<&Results> = points
        .iter()
        .map(|point| &subjects(&point.results)[0].mean)
        .collect();
    let with_mesh = || all.iter().filter(|results| results.mesh.is_some());
    let hit_rates = |select: fn(&Results) -> Option<f64>| {
        range(all.iter().filter_map(|results| select(results)), percent)
    };
    let mut sentences = Vec::new();

    if all.iter().all(|results| results.faults.is_empty()) {
        let p99s = range(
            with_mesh().filter_map(|results| slowest_p99_s(results)),
            delay,
        );
        sentences.push(match (hit_rates(lowest_hit_rate), p99s) {
            (Some(hit_rates), Some(p99s)) => format!(
                "The follow-up hit rate is {hit_rates}, and the p99 propagation delay is {p99s}."
            ),
            (None, Some(p99s)) => format!("The p99 propagation delay is {p99s}."),
            (_, None) => "No update was sent, so the propagation delay is unknown.".to_owned(),
        });
        return sentences;
    }

    sentences.extend(describe_slowest_convergence(points));
    if let Some(during) = hit_rates(lowest_hit_rate) {
        let before = hit_rates(|results| results.before_faults.followup_cache_hit_rate)
            .map(|before| format!(", and {before} before the faults"))
            .unwrap_or_default();
        sentences.push(format!(
            "The follow-up hit rate is {during} during the worst fault{before}."
        ));
    }

    // Faults of workers hardly disturb the mesh, so the hit rate is the better headline.
    let mut faults = points.iter().flat_map(|point| &point.scenario.faults);
    if !faults.any(|fault| fault.affects_mesh) {
        sentences.reverse();
    }
    sentences
}

/// Gives the longest time to converge with any seed. A mesh that never converged is reported as a problem instead.
fn describe_slowest_convergence(points: &[SweepPoint<Comparison>]) -> Option<String> {
    let runs = points
        .iter()
        .flat_map(|point| &subjects(&point.results)[0].runs);
    let mut times = Vec::new();
    for run in runs.filter(|run| run.results.mesh.is_some()) {
        times.push((run.results.converge_s_max()?, run.seed));
    }

    let (longest_s, seed) = times
        .iter()
        .max_by(|(left, _), (right, _)| left.total_cmp(right))?;
    let mut sentence = format!(
        "The mesh converged within {} after each fault",
        time(*longest_s)
    );
    if times.iter().any(|(_, other)| other != seed) {
        sentence += &format!(" (slowest: seed {seed})");
    }
    Some(sentence + ".")
}

/// Says which meshes never converged, and which links were saturated.
fn describe_problems(points: &[SweepPoint<Comparison>]) -> Vec<String> {
    let mut problems = describe_points(points, |point| {
        let methods = point.results.methods.iter();
        methods
            .filter_map(|method| describe_divergence(&point.scenario, method))
            .collect()
    });

    let saturation = describe_points(points, |point| {
        let methods = point.results.methods.iter();
        methods.filter_map(describe_saturation).collect()
    });
    if !saturation.is_empty() {
        problems.extend(saturation);
        problems.push(
            "If updates queue for seconds, real gateways declare a partition and do about as well as without the mesh, \
             whereas the simulated mesh can do worse."
                .to_owned(),
        );
    }
    problems
}

/// Says why the mesh never converged, or returns `None` if it did.
pub(super) fn describe_divergence(scenario: &Scenario, method: &MethodResults) -> Option<String> {
    let reason = method.mean.mesh.as_ref()?.divergence.as_ref()?;
    if scenario.is_protocol_test {
        return Some(format!("The mesh never converged: {reason}."));
    }

    let meshes = method
        .runs
        .iter()
        .filter_map(|run| run.results.mesh.as_ref());
    let diverged = meshes.filter(|mesh| !mesh.has_converged).count();
    let mut seeds = String::new();
    if diverged < method.runs.len() {
        seeds = format!(" in {diverged} of {} seeds", method.runs.len());
    }
    Some(format!(
        "With {}, the mesh never converged{seeds}: {reason}, even {SETTLING_S_MAX} s after the measurement ended.",
        method.method
    ))
}

fn describe_saturation(method: &MethodResults) -> Option<String> {
    let results = &method.mean;
    let mut saturated = Window::all(results);
    saturated.retain(|window| window.is_saturated(results));

    let when = match saturated.first()? {
        Window::Fault(index) => format!(" during `{}`", results.faults[*index].name),
        Window::BeforeFaults | Window::WholeRun => String::new(),
    };
    Some(format!(
        "With {}, links are saturated{when}: updates have to queue for bandwidth.",
        method.method
    ))
}

/// Reports updates that never arrived, and the time for which the bandwidth limited catching up.
fn describe_losses(results: &Results) -> Vec<String> {
    let mut sentences = Vec::new();
    let Some(mesh) = &results.mesh else {
        return sentences;
    };

    let whole = &mesh.whole;
    if whole.undelivered > 0.0 && whole.undelivered == whole.deliveries {
        sentences.push("No update reached another gateway.".to_owned());
    } else if whole.undelivered > 0.0 {
        sentences.push(format!(
            "{} of {} updates to peers never arrived.",
            count(whole.undelivered),
            count(whole.deliveries.round())
        ));
    }

    let faults = results.faults.iter();
    let slowest =
        faults.max_by(|left, right| left.bandwidth_bound_s.total_cmp(&right.bandwidth_bound_s));
    if let Some(fault) =
        slowest.filter(|fault| fault.bandwidth_bound_s >= NOTABLE_BANDWIDTH_BOUND_S)
    {
        sentences.push(format!(
            "After `{}`, catching up filled the links for {}, so more bandwidth would speed it up.",
            fault.name,
            time(fault.bandwidth_bound_s)
        ));
    } else if mesh.bandwidth_bound_s >= NOTABLE_BANDWIDTH_BOUND_S
        && !Window::WholeRun.is_saturated(results)
    {
        sentences.push(format!(
            "Catching up filled the links for a total of {}, so more bandwidth would speed it up.",
            time(mesh.bandwidth_bound_s)
        ));
    }
    sentences
}

/// Warns if the mesh converged only after the measurement, because it catches up faster once the requests stop.
fn describe_late_convergence(scenario: &Scenario, results: &Results) -> Option<String> {
    if scenario.is_protocol_test {
        return None;
    }

    let end_s = to_file_seconds(scenario.measured_ms.start) + results.measured_s;
    let mut faults = scenario.faults.iter().zip(&results.faults);

    let (late, _) = faults.find(|(fault, outcome)| {
        let fault_end_s = scenario.fault_seconds(fault).end + outcome.overrun_s;
        outcome
            .converge_s
            .is_some_and(|converge_s| fault_end_s + converge_s > end_s)
    })?;
    Some(format!(
        "The measurement ended before the mesh had converged after `{}`. Under continued load, that may take longer; \
         raise `duration` to find out.",
        late.name
    ))
}

/// For each fault that stops gateways, says how soon they were useful again with the first method.
pub(super) fn describe_restarts(methods: &[&MethodResults]) -> Vec<String> {
    let results = &methods[0].mean;
    let mut sentences = Vec::new();

    for (index, fault) in results.faults.iter().enumerate() {
        let (Some(_), Some(hit_rate)) = (fault.converge_s, fault.restarted_cache_hit_rate) else {
            continue;
        };

        let mut references = format!(
            "before the faults: {}",
            or_dash(results.before_faults.cache_hit_rate, percent)
        );
        for baseline in &methods[1..] {
            let hit_rate = baseline.mean.faults[index].restarted_cache_hit_rate;
            references += &format!(", {}: {}", baseline.method, or_dash(hit_rate, percent));
        }
        sentences.push(format!(
            "In the first {} s after `{}`, the new gateways had a cache hit rate of {} ({references}).",
            FAULT_RECOVERY_MS / 1_000,
            fault.name,
            percent(hit_rate)
        ));
    }
    sentences
}

/// Builds a table that splits each mesh's traffic by kind.
fn traffic_table(points: &[SweepPoint<Comparison>]) -> Table {
    let kinds = WireBytes::default().by_kind();
    let columns = kinds.map(|(kind, _)| Column::new("sent per gateway", kind));

    let mut rows = Vec::new();
    for point in points {
        for method in &point.results.methods {
            let Some(mesh) = &method.mean.mesh else {
                continue;
            };
            let rates = mesh.whole.bytes_per_s_by_kind.by_kind();

            let mut row = vec![subject_label(point, method, true)];
            row.extend(rates.map(|(_, bytes_per_s)| byte_rate(bytes_per_s)));
            rows.push(row);
        }
    }

    let mut table = Table::new("Mesh traffic by kind", columns);
    table.add_rows("", rows);
    table.note = Some(WireBytes::ESTIMATE_NOTE.to_owned());
    table
}
