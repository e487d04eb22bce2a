//! The sentences and tables that report on the mesh: its propagation delay, its convergence and its traffic.

use covey_simulator::compare::{MeshPeriod, MethodResults, Results, SETTLING_S_MAX};
use covey_simulator::scenario::file::{FAULT_RECOVERY_MS, Scenario};
use covey_simulator::world::WireBytes;

use super::format::{byte_rate, count, delay, or_dash, percent, time};
use super::table::{Row, Table};

/// A convergence time at the end is mentioned next to those of the faults only if it exceeds this many seconds.
const NOTABLE_BACKLOG_S: f64 = 2.0;

/// Says why the mesh did not converge, or returns `None` if it did.
pub(super) fn describe_divergence(scenario: &Scenario, method: &MethodResults) -> Option<String> {
    let reason = method.mean.mesh.as_ref()?.divergence.as_ref()?;
    if scenario.is_protocol_test {
        return Some(format!(
            "The mesh did not converge before the run ended: {reason}."
        ));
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
        "With {}, the mesh did not converge{seeds}: {reason}, even {SETTLING_S_MAX} s after the measurement ended.",
        method.method
    ))
}

/// Describes the convergence times and the propagation delay. Returns nothing for results without a mesh.
pub(super) fn describe(results: &Results) -> Vec<String> {
    let Some(mesh) = &results.mesh else {
        return Vec::new();
    };
    let has_faults = !results.faults.is_empty();
    let mut sentences = Vec::new();

    if mesh.has_converged
        && let Some(final_s) = mesh.converge_s
    {
        let after_faults_s = results.faults.iter().filter_map(|fault| fault.converge_s);
        let longest_s = after_faults_s.fold(0.0, f64::max);
        if has_faults {
            sentences.push(format!(
                "After each fault, the gateways were back in sync within {}.",
                time(longest_s)
            ));
        }
        if !has_faults || final_s > longest_s.max(NOTABLE_BACKLOG_S) {
            sentences.push(format!(
                "At the end, the gateways were in sync within {}.",
                time(final_s)
            ));
        }
    }

    let whole = &mesh.whole;
    if whole.deliveries == 0.0 {
        sentences.push("No update was sent, so the propagation delay is unknown.".to_owned());
        return sentences;
    }
    if whole.undelivered == whole.deliveries {
        sentences.push("No update reached another gateway.".to_owned());
        return sentences;
    }

    let [p50, p99] = percentiles(whole);
    let mut sentence = format!("The propagation delay is {p50} at p50 and {p99} at p99");
    if has_faults && mesh.before_faults.deliveries > 0.0 {
        let [p50, p99] = percentiles(&mesh.before_faults);
        sentence += &format!(" ({p50} and {p99} before the faults)");
    }
    sentences.push(sentence + ".");

    if whole.undelivered > 0.0 {
        sentences.push(format!(
            "{} of {} updates to peers never arrived.",
            count(whole.undelivered),
            count(whole.deliveries.round())
        ));
    }
    sentences
}

/// For each fault that stops gateways, says how soon they were useful again with the first method.
pub(super) fn describe_restarts(methods: &[&MethodResults]) -> Vec<String> {
    let results = &methods[0].mean;
    let mut sentences = Vec::new();

    for (index, fault) in results.faults.iter().enumerate() {
        let (Some(converge_s), Some(hit_rate)) = (fault.converge_s, fault.restarted_cache_hit_rate)
        else {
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
            "After `{}`, the new gateways were in sync within {}. Their cache hit rate in the first {} s was {} ({references}).",
            fault.name,
            time(converge_s),
            FAULT_RECOVERY_MS / 1_000,
            percent(hit_rate)
        ));
    }
    sentences
}

/// Formats the p50 and p99 of the propagation delay.
fn percentiles(period: &MeshPeriod) -> [String; 2] {
    [period.propagation_p50_s, period.propagation_p99_s].map(|percentile_s| match percentile_s {
        None if period.deliveries > 0.0 => "infinite".to_owned(),
        _ => or_dash(percentile_s, delay),
    })
}

/// Formats a convergence time.
pub(super) fn convergence(converge_s: Option<f64>) -> String {
    converge_s.map_or_else(|| "never".to_owned(), time)
}

/// Returns the methods that had a mesh.
pub(super) fn with_mesh(methods: &[MethodResults]) -> Vec<&MethodResults> {
    methods
        .iter()
        .filter(|method| method.mean.mesh.is_some())
        .collect()
}

/// Creates an empty table for the mesh's results.
pub(super) fn new_table() -> Table {
    Table::new([
        "propagation p50",
        "propagation p99",
        "never arrived",
        "sent per gateway",
        "in sync",
    ])
}

/// Builds a table with a section for each period.
pub(super) fn periods_table(methods: &[&MethodResults]) -> Table {
    let mut table = new_table();
    let faults = &methods[0].mean.faults;

    if !faults.is_empty() {
        table.add_section("before the faults", methods, before_faults_row);
    }
    for (index, fault) in faults.iter().enumerate() {
        table.add_section(&fault.name, methods, |method| {
            let mut row = period_row(
                method,
                method.mean.mesh.as_ref().map(|mesh| &mesh.faults[index]),
            );
            row.push(convergence(method.mean.faults[index].converge_s));
            row
        });
    }
    table.add_section("whole run", methods, whole_run_row);
    table
}

/// Returns a method's results before the first fault.
pub(super) fn before_faults_row(method: &MethodResults) -> Row {
    period_row(
        method,
        method.mean.mesh.as_ref().map(|mesh| &mesh.before_faults),
    )
}

/// Returns a method's results for the whole run, with its longest convergence time.
pub(super) fn whole_run_row(method: &MethodResults) -> Row {
    let mut row = period_row(method, method.mean.mesh.as_ref().map(|mesh| &mesh.whole));
    row.push(convergence(method.mean.converge_s_max()));
    row
}

fn period_row(method: &MethodResults, period: Option<&MeshPeriod>) -> Row {
    let mut row = vec![method.method.to_string()];
    if let Some(period) = period {
        row.extend(percentiles(period));
        row.extend([count(period.undelivered), byte_rate(period.bytes_per_s)]);
    }
    row
}

/// Builds a table that splits each method's traffic by kind.
pub(super) fn traffic_table(methods: &[&MethodResults]) -> Table {
    let mut table = Table::new(WireBytes::default().by_kind().map(|(kind, _)| kind));
    table.add_section("sent per gateway", methods, |method| {
        let mut row = vec![method.method.to_string()];
        if let Some(mesh) = &method.mean.mesh {
            let kinds = mesh.whole.bytes_per_s_by_kind.by_kind();
            row.extend(kinds.map(|(_, bytes_per_s)| byte_rate(bytes_per_s)));
        }
        row
    });
    table
}
