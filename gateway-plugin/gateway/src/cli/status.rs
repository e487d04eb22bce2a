//! The `covey status` command. The admin port serves the same text at `/plain`.
//!
//! The output starts with two verdicts from [`covey_status`]: whether requests are being served, and whether the
//! gateways' replicas of the coverage have converged. Incidents, request statistics, zones, gateways and workers follow.
//! Lists are truncated to fit on a screen, with unhealthy entries first.

mod results_text;
mod zones_text;

use std::fmt::Write as _;

use covey_mesh::status::{PeerStatus, Phase};
use covey_status::text::{duration, list};
use covey_status::{FeedCounts, Verdict, out_of_sync_reason, sync_state};

use super::client::{AdminClient, ToolError};
use super::fleet::{pool_line, worker_table};
use super::incidents;
use crate::admin::printable::{json_line, printable_report};
use crate::admin::{Assessment, MeshReport, Rollout};
use crate::cli::args::StatusArgs;

/// The maximum number of entries shown per list.
const ROWS_MAX: usize = 10;

/// Fetches a gateway's status. Returns whether the mesh is healthy, and the text to print.
///
/// # Errors
/// Returns [`ToolError`] if the gateway does not respond.
pub async fn status(args: &StatusArgs) -> Result<(bool, String), ToolError> {
    let client = AdminClient::new(args.gateways.first(), args.timeout)?;
    let report: MeshReport = client.json("/mesh").await?;
    let text = if args.json {
        json_line(&report)
    } else {
        render(&printable_report(&report))
    };
    Ok((report.assessment.is_healthy(), text))
}

/// Formats a report as sections separated by blank lines. Sanitize the report with [`printable_report`] first.
pub(crate) fn render(report: &MeshReport) -> String {
    let assessment = &report.assessment;
    let sections = [
        verdicts(report),
        incidents::text(&assessment.incidents, assessment.t_ms),
        pending_restarts(report),
        results(assessment),
        results_table(
            "tenant",
            assessment.tenants.iter().map(results_text::tenant_row),
        ),
        results_table(
            "worker",
            assessment
                .worker_results
                .iter()
                .map(|(id, results)| results_text::row(id, results)),
        ),
        zones(assessment),
        gateways(report),
        workers(report),
    ];

    let sections = sections.iter().map(|section| section.trim_end());
    let sections: Vec<&str> = sections.filter(|section| !section.is_empty()).collect();
    sections.join("\n\n") + "\n"
}

/// Formats the request and mesh verdicts, each with its reason and how long it has held.
fn verdicts(report: &MeshReport) -> String {
    let mesh = &report.assessment;
    let serving = &mesh.serving;
    let serving_verdict = serving.verdict.name();
    let mesh_verdict = mesh.verdict.name();

    let serving_reason =
        serving.reason.clone() + &held_for(serving_verdict, serving.since_ms, mesh.t_ms);
    let mut mesh_reason = mesh.reason.clone() + &held_for(mesh_verdict, mesh.since_ms, mesh.t_ms);
    if !report.config.mesh {
        mesh_reason.push_str(" (mesh off)");
    }
    let mut text = table(&[
        [
            "requests:".to_owned(),
            serving_verdict.to_owned(),
            serving_reason,
        ],
        ["mesh:".to_owned(), mesh_verdict.to_owned(), mesh_reason],
    ]);

    // The verdict has hysteresis but the gateway table does not, so explain any apparent contradiction.
    if mesh.verdict == Verdict::Converged
        && let Some(problem) = out_of_sync_reason(&report.status)
    {
        let _ = writeln!(
            text,
            "Currently, {problem}. The verdict will change if this persists."
        );
    }
    text
}

/// Formats a warning for the settings that wait for a restart.
fn pending_restarts(report: &MeshReport) -> String {
    let notes = crate::admin::settings::restart_notes(&report.needs_restart);
    notes
        .iter()
        .map(|note| format!("warning: {note}\n"))
        .collect()
}

/// Returns a suffix such as ` (converged for 60 s)`, or an empty string if `since_ms` is 0 (unknown).
fn held_for(verdict: &str, since_ms: u64, now_ms: u64) -> String {
    if since_ms == 0 {
        return String::new();
    }
    format!(
        " ({verdict} for {})",
        duration(now_ms.saturating_sub(since_ms))
    )
}

/// Formats the per-model statistics table, followed by its legend and notes on each model.
fn results(assessment: &Assessment) -> String {
    let (shown, hidden) = split_visible(&assessment.models);
    if shown.is_empty() {
        return String::new();
    }

    let mut rows = results_text::rows(&assessment.results, shown);
    rows.insert(0, results_text::header("model").map(str::to_uppercase));
    let mut text = table(&rows);
    if !hidden.is_empty() {
        let _ = writeln!(text, "and {} more models; --json shows all", hidden.len());
    }

    let _ = writeln!(text, "{}", results_text::LEGEND);
    if let Some(outcomes) = results_text::outcomes(&assessment.results) {
        let _ = writeln!(text, "{outcomes}");
    }
    for note in shown.iter().flat_map(results_text::notes) {
        let _ = writeln!(text, "{note}");
    }
    text
}

/// Formats the first rows of tenant or worker statistics. Returns an empty string if there are none.
fn results_table(subject: &str, rows: impl ExactSizeIterator<Item = [String; 7]>) -> String {
    let more = match rows.len() {
        0 => return String::new(),
        1..=ROWS_MAX => "",
        _ => "and more; see the dashboard",
    };

    let mut lines = vec![results_text::header(subject).map(str::to_uppercase)];
    lines.extend(rows.take(ROWS_MAX));
    table(&lines) + more
}

/// Formats the zone table, followed by the total spillover. Returns an empty string if there are no zones.
fn zones(assessment: &Assessment) -> String {
    let (shown, hidden) = split_visible(&assessment.zones);
    if shown.is_empty() {
        return String::new();
    }

    let mut rows = vec![zones_text::HEADER.map(str::to_owned)];
    rows.extend(shown.iter().map(zones_text::row));
    let mut text = table(&rows);
    if !hidden.is_empty() {
        let _ = writeln!(text, "and {} more zones; --json shows all", hidden.len());
    }

    text.extend(assessment.spillover_ratio.map(zones_text::spillover));
    text
}

/// Formats the gateway table, followed by the versions and secrets in use. This gateway comes first, then peers that
/// are out of sync, and peers that have left come last.
fn gateways(report: &MeshReport) -> String {
    let status = &report.status;
    let local_state = sync_state(status.phase).to_owned();
    let header = [
        "GATEWAY",
        "ZONE",
        "STATE",
        "REPLICA",
        "ROUND TRIP",
        "LAST REPLY",
        "ADDRESS",
    ];
    let local_address = report.config.advertised.as_deref().unwrap_or("-");
    let local_row = [
        &status.name,
        status.zone.as_deref().unwrap_or("-"),
        &local_state,
        "this one",
        "-",
        "-",
        local_address,
    ];
    let mut rows = vec![header.map(str::to_owned), local_row.map(str::to_owned)];

    let is_equal = |peer: &PeerStatus| compare_replica(report, peer) == "equal";
    let mut peers: Vec<&PeerStatus> = status.peers.iter().collect();
    peers.sort_by_key(|peer| (!peer.is_expected(), is_equal(peer), &peer.zone));
    let (shown, hidden) = split_visible(&peers);
    rows.extend(shown.iter().map(|peer| {
        [
            peer.name.clone(),
            peer.zone.as_deref().unwrap_or("-").to_owned(),
            peer_state(report, peer).to_owned(),
            compare_replica(report, peer).to_owned(),
            or_dash(peer.rtt_us, |us| format!("{:.2} ms", us as f64 / 1e3)),
            or_dash(peer.last_seen_ms, |ms| duration(ms) + " ago"),
            report
                .peer_addresses
                .get(&peer.name)
                .map_or("-", String::as_str)
                .to_owned(),
        ]
    }));

    let has_zones = status.zone.is_some() || peers.iter().any(|peer| peer.zone.is_some());
    let mut text = if has_zones {
        table(&rows)
    } else {
        let without_zone = |[name, _, state, replica, rtt, reply, address]: [String; 7]| {
            [name, state, replica, rtt, reply, address]
        };
        table(&rows.into_iter().map(without_zone).collect::<Vec<_>>())
    };
    if !hidden.is_empty() {
        let equal = hidden.iter().filter(|peer| is_equal(peer)).count();
        let more = hidden.len();
        let _ = writeln!(
            text,
            "and {more} more gateways, {equal} of them equal; --json shows all"
        );
    }
    if !report.unanswered_seeds.is_empty() {
        let addresses = list(&report.unanswered_seeds);
        let _ = writeln!(text, "unreachable seed addresses: {addresses}");
    }
    if report.config.mesh {
        text.push_str(&rollout(&report.rollout));
    }
    text
}

/// Returns one line for each version and for each set of secrets, with the gateways that have it.
fn rollout(rollout: &Rollout) -> String {
    let mut text = String::new();
    for (subject, groups) in [("version", &rollout.versions), ("secret", &rollout.secrets)] {
        for (value, names) in groups.iter().take(ROWS_MAX) {
            let value = match value.split_once(' ') {
                // During a rotation, a gateway presents the first secret and also accepts the others.
                Some((presented, others)) if subject == "secret" => {
                    format!("{presented}, also accepted {others}")
                }
                _ => value.clone(),
            };

            let names = match names.len() {
                count @ 2.. if groups.len() == 1 => format!("all {count} gateways"),
                _ => list(names),
            };
            let _ = writeln!(text, "{subject} {value}: {names}");
        }
    }
    text
}

/// Describes a peer's replica relative to the reporting gateway's, or returns `-` if they cannot be compared.
///
/// Digests differ whenever updates are in flight, so this compares state groups, which disregard such updates.
fn compare_replica(report: &MeshReport, peer: &PeerStatus) -> &'static str {
    if peer.left || !peer.is_reachable() {
        return "-";
    }
    let groups = &report.assessment.groups;
    let Some((local_group, peer_group)) =
        groups.get(&report.status.name).zip(groups.get(&peer.name))
    else {
        return "-";
    };

    if local_group == peer_group && peer.phase == Some(Phase::Clean) {
        "equal"
    } else if peer.their_lag_ops.is_some_and(|missing| missing > 0) {
        "behind"
    } else if peer.lag_ops.is_some_and(|missing| missing > 0) {
        "ahead"
    } else {
        "different"
    }
}

/// Returns a peer's entry in the STATE column.
fn peer_state(report: &MeshReport, peer: &PeerStatus) -> &'static str {
    match (peer.left, peer.is_reachable(), peer.phase) {
        (true, _, _) => "left",
        _ if peer.dropped_from_dns => "no longer in DNS",
        // A clean replica can still be missing ops, and "in sync" would contradict the next column.
        (false, true, Some(Phase::Clean)) if compare_replica(report, peer) == "behind" => "syncing",
        (false, true, Some(phase)) => sync_state(phase),
        (false, false, _) if peer.last_seen_ms.is_some() => "unreachable",
        (false, _, _) => "connecting",
    }
}

/// Formats the worker table, followed by pools, routing modes and KV event feeds. Workers that are ineligible for
/// requests come first.
fn workers(report: &MeshReport) -> String {
    let mut workers = report.workers.clone();
    workers.sort_by_key(|worker| worker.view.ineligible.is_none());
    let (shown, hidden) = split_visible(&workers);

    let mut text = match shown {
        [] => String::new(),
        _ => worker_table(shown),
    };
    if !hidden.is_empty() {
        let eligible = hidden
            .iter()
            .filter(|worker| worker.view.ineligible.is_none())
            .count();
        let more = hidden.len();
        let _ = writeln!(
            text,
            "and {more} more workers, {eligible} of them eligible; `covey workers list` shows all"
        );
    }

    let (pools, hidden) = split_visible(&report.pools);
    for pool in pools {
        let _ = writeln!(text, "{}", pool_line(pool));
    }
    if !hidden.is_empty() {
        let _ = writeln!(text, "and {} more pools; --json shows all", hidden.len());
    }

    for (model, routing_mode) in &report.config.routing_mode {
        let _ = writeln!(text, "routing mode of {model}: {routing_mode}");
    }
    text + &feeds(report.assessment.feeds).unwrap_or_default()
}

/// Summarizes the workers' KV event feeds by state. Returns `None` if no KV events are being received.
fn feeds(counts: FeedCounts) -> Option<String> {
    let FeedCounts {
        exact,
        gap,
        bootstrapping,
        stale,
        unread,
    } = counts;
    if [exact, gap, bootstrapping, stale] == [0; 4] {
        return None;
    }

    let unread = match unread {
        0 => String::new(),
        _ => format!(", {unread} without events"),
    };
    Some(format!(
        "feeds: {exact} exact, {gap} gap, {bootstrapping} bootstrapping, {stale} stale{unread}"
    ))
}

/// Splits a list into the entries to show and the entries to omit.
fn split_visible<T>(list: &[T]) -> (&[T], &[T]) {
    list.split_at(list.len().min(ROWS_MAX))
}

/// Returns the rows as lines with aligned columns.
fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: [usize; N] = std::array::from_fn(|column| width(column).unwrap_or(0));
    let mut text = String::new();
    for row in rows {
        let cells = row.iter().zip(widths);
        let cells = cells.map(|(cell, width)| format!("{cell:<width$}"));
        let _ = writeln!(text, "{}", cells.collect::<Vec<_>>().join("  ").trim_end());
    }
    text
}

fn or_dash(value: Option<u64>, text: impl FnOnce(u64) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), text)
}

#[cfg(test)]
mod tests;
