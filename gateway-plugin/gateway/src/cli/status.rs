//! `covey status`: the two verdicts, the incidents and the results of the mesh; then its gateways and workers.
//!
//! Each list has a bounded length, and starts with the unusual entries. The verdicts are determined in
//! [`covey_status`].

mod results_text;

use std::fmt::Write as _;

use covey_mesh::status::{PeerStatus, Phase};
use covey_status::text::{duration, list};
use covey_status::{FeedCounts, Verdict, difference, sync_state};

use super::client::{AdminClient, ToolError};
use super::fleet::{pool_line, worker_table};
use super::incidents;
use crate::admin::printable::{json_line, printable_report};
use crate::admin::{Assessment, MeshReport, Rollout};
use crate::cli::args::StatusArgs;

/// Largest number of entries of a list.
const ROWS_MAX: usize = 10;

/// Requests the status of a gateway. Returns whether the mesh is fine, and the text to print.
///
/// # Errors
/// [`ToolError`] if the gateway does not reply.
pub async fn status(args: &StatusArgs) -> Result<(bool, String), ToolError> {
    let client = AdminClient::new(args.gateways.first(), args.timeout)?;
    let report: MeshReport = client.json("/mesh").await?;
    let text = if args.json {
        json_line(&report)
    } else {
        render(&printable_report(&report))
    };
    Ok((report.assessment.is_fine(), text))
}

pub(crate) fn render(report: &MeshReport) -> String {
    let assessment = &report.assessment;
    let sections = [
        verdicts(report),
        incidents::text(&assessment.incidents, assessment.t_ms),
        results(assessment),
        results_of(
            "tenant",
            assessment.tenants.iter().map(results_text::key_row),
        ),
        results_of(
            "worker",
            assessment
                .worker_results
                .iter()
                .map(|(id, it)| results_text::row(id, it)),
        ),
        gateways(report),
        workers(report),
    ];
    let sections = sections.iter().map(|section| section.trim_end());
    let sections: Vec<&str> = sections.filter(|section| !section.is_empty()).collect();
    sections.join("\n\n") + "\n"
}

fn verdicts(report: &MeshReport) -> String {
    let (mesh, serving) = (&report.assessment, &report.assessment.serving);
    let row = |subject: &str, word: &str, why: &str, since_ms: u64| {
        let why = match since_ms {
            0 => why.to_owned(),
            _ => format!(
                "{why} ({word} for {})",
                duration(mesh.t_ms.saturating_sub(since_ms))
            ),
        };
        [subject.to_owned(), word.to_owned(), why]
    };
    let word = serving.word.name();
    let mut rows = [
        row("requests:", word, &serving.why, serving.since_ms),
        row("mesh:", mesh.verdict.name(), &mesh.why, mesh.since_ms),
    ];
    if !report.config.mesh {
        rows[1][2].push_str(" (mesh off)");
    }
    let mut text = table(&rows);
    // The verdict has hysteresis, and the table of the gateways has none.
    if let Some(now) = difference(&report.status).filter(|_| mesh.verdict == Verdict::Converged) {
        let _ = writeln!(
            text,
            "At this moment, {now}. The verdict changes if this lasts."
        );
    }
    text
}

fn results(assessment: &Assessment) -> String {
    let (shown, hidden) = split(&assessment.models);
    if shown.is_empty() {
        return String::new();
    }
    let mut rows = results_text::rows(&assessment.results, shown);
    rows.insert(0, results_text::head("model").map(str::to_uppercase));
    let mut text = table(&rows);
    if !hidden.is_empty() {
        let _ = writeln!(text, "and {} more models; --json shows all", hidden.len());
    }
    let _ = writeln!(text, "{}", results_text::LEGEND);
    for note in shown.iter().flat_map(results_text::notes) {
        let _ = writeln!(text, "{note}");
    }
    text
}

/// Returns a table with the first results of keys or workers; nothing if there are none.
fn results_of(subject: &str, rows: impl ExactSizeIterator<Item = [String; 7]>) -> String {
    let more = match rows.len() {
        0 => return String::new(),
        1..=ROWS_MAX => "",
        _ => "and more; see the dashboard",
    };
    let head = results_text::head(subject).map(str::to_uppercase);
    table(
        &[head]
            .into_iter()
            .chain(rows.take(ROWS_MAX))
            .collect::<Vec<_>>(),
    ) + more
}

fn gateways(report: &MeshReport) -> String {
    let status = &report.status;
    let own_state = match status.clock.as_str() {
        "good" | "" => sync_state(status.phase).to_owned(),
        clock => format!("{}, clock {clock}", sync_state(status.phase)),
    };
    let head = ["GATEWAY", "STATE", "REPLICA", "ROUND TRIP", "LAST REPLY"];
    let own = [&status.name, &own_state, "this one", "-", "-"];
    let mut rows = vec![head.map(str::to_owned), own.map(str::to_owned)];
    let is_equal = |peer: &PeerStatus| replica(report, peer) == "equal";
    let mut peers: Vec<&PeerStatus> = status.peers.iter().collect();
    peers.sort_by_key(|peer| (peer.left, is_equal(peer)));
    let (shown, hidden) = split(&peers);
    rows.extend(shown.iter().map(|peer| {
        [
            peer.name.clone(),
            peer_state(report, peer).to_owned(),
            replica(report, peer).to_owned(),
            or_dash(peer.rtt_us, |us| format!("{:.2} ms", us as f64 / 1e3)),
            or_dash(peer.last_seen_ms, |ms| duration(ms) + " ago"),
        ]
    }));
    let mut text = table(&rows);
    if !hidden.is_empty() {
        let equal = hidden.iter().filter(|peer| is_equal(peer)).count();
        let more = hidden.len();
        let _ = writeln!(
            text,
            "and {more} more gateways, {equal} of them equal; --json shows all"
        );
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
            let value = match value.split_once(' ').filter(|_| subject == "secret") {
                Some((presented, others)) => format!("{presented}, also accepted {others}"),
                None => value.clone(),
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

/// Compares the replica of a peer with that of the gateway. It uses state groups, because digests differ while ops are
/// in flight.
fn replica(report: &MeshReport, peer: &PeerStatus) -> &'static str {
    let group = |name: &str| report.assessment.groups.get(name);
    let is_present = !peer.left && peer.is_reachable();
    let (true, Some(own), Some(its)) = (is_present, group(&report.status.name), group(&peer.name))
    else {
        return "-";
    };
    match (peer.their_lag_ops, peer.lag_ops) {
        _ if own == its && peer.phase == Some(Phase::Clean) => "equal",
        (Some(1..), _) => "behind",
        (_, Some(1..)) => "ahead",
        _ => "different",
    }
}

fn peer_state(report: &MeshReport, peer: &PeerStatus) -> &'static str {
    match (peer.left, peer.is_reachable(), peer.phase) {
        (true, _, _) => "left",
        // A clean replica can still be missing ops, and "in sync" would contradict the next column.
        (false, true, Some(Phase::Clean)) if replica(report, peer) == "behind" => "syncing",
        (false, true, Some(phase)) => sync_state(phase),
        (false, false, _) if peer.last_seen_ms.is_some() => "unreachable",
        (false, _, _) => "connecting",
    }
}

fn workers(report: &MeshReport) -> String {
    let mut workers = report.workers.clone();
    workers.sort_by_key(|worker| worker.view.ineligible.is_none());
    let (shown, hidden) = split(&workers);
    let mut text = match shown {
        [] => String::new(),
        _ => worker_table(shown),
    };
    if !hidden.is_empty() {
        let eligible = hidden
            .iter()
            .filter(|it| it.view.ineligible.is_none())
            .count();
        let more = hidden.len();
        let _ = writeln!(
            text,
            "and {more} more workers, {eligible} of them eligible; `covey workers list` shows all"
        );
    }
    let (pools, hidden) = split(&report.pools);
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

/// Returns the number of workers by the state of their feeds; `None` if no KV events are read.
fn feeds(counts: FeedCounts) -> Option<String> {
    let FeedCounts {
        exact,
        gap,
        bootstrapping,
        stale,
        unread,
    } = counts;
    let unread = match unread {
        0 => String::new(),
        _ => format!(", {unread} without events"),
    };
    ([exact, gap, bootstrapping, stale] != [0; 4]).then(|| {
        format!(
            "feeds: {exact} exact, {gap} gap, {bootstrapping} bootstrapping, {stale} stale{unread}"
        )
    })
}

/// Returns the entries of a list that are shown, and the others.
fn split<T>(list: &[T]) -> (&[T], &[T]) {
    list.split_at(list.len().min(ROWS_MAX))
}

/// Returns the rows as lines with aligned columns.
fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let width = |nth: usize| rows.iter().map(|row| row[nth].chars().count()).max();
    let widths: [usize; N] = std::array::from_fn(|nth| width(nth).unwrap_or(0));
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
