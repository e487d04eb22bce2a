//! `covey status`: tables of the gateways and workers, the pools, and the verdict with its reason.
//!
//! Not here: the verdict (`snapshot`).

use std::fmt::Write as _;

use covey_mesh::status::PeerStatus;
use serde::Serialize;

use super::client::{AdminClient, ToolError};
use super::fleet::{pool_line, worker_table};
use crate::admin::printable::{json_line, printable_report};
use crate::admin::report::MeshReport;
use crate::cli::args::StatusArgs;
use crate::status::{FeedCounts, Verdict, phase_name};

#[derive(Serialize)]
struct StatusReport<'a> {
    verdict: Verdict,
    why: &'a str,
    #[serde(flatten)]
    report: &'a MeshReport,
}

/// Requests the status of a gateway. Returns the verdict and the text to print.
///
/// # Errors
/// [`ToolError`] if the gateway does not reply.
pub async fn status(args: &StatusArgs) -> Result<(Verdict, String), ToolError> {
    let report: MeshReport = AdminClient::new(&args.admin, args.timeout)?
        .json("/mesh")
        .await?;
    if args.json {
        let (verdict, why) = overall_verdict(&report);
        return Ok((
            verdict,
            json_line(&StatusReport {
                verdict,
                why: &why,
                report: &report,
            }),
        ));
    }
    let report = printable_report(&report);
    let (verdict, why) = overall_verdict(&report);
    Ok((verdict, render(&report, verdict, &why)))
}

fn overall_verdict(report: &MeshReport) -> (Verdict, String) {
    let why = report
        .snapshot
        .as_ref()
        .map(|snapshot| snapshot.why.clone());
    (Verdict::Unknown, why.unwrap_or_default())
}

/// One line for each gateway, this one first; then feeds, workers, pools, warnings and the verdict.
fn render(report: &MeshReport, word: Verdict, why: &str) -> String {
    let status = &report.status;
    let names = status
        .peers
        .iter()
        .map(|peer| &peer.name)
        .chain([&status.name]);
    let width = names
        .map(|name| name.chars().count())
        .max()
        .unwrap_or(4)
        .max(4);
    let mut out = String::new();
    let mut row = |[name, state, digest, lag, rtt, seen]: [&str; 6]| {
        let _ = writeln!(
            out,
            "{name:<width$}  {state:<11}  {digest:<10}  {lag:>8}  {rtt:>9}  {seen:>8}"
        );
    };
    row(["NAME", "STATE", "DIGEST", "LAG", "RTT", "SEEN"]);
    let own_state = match status.clock.as_str() {
        "good" | "" => phase_name(status.phase).to_owned(),
        clock => format!("{}/{clock}", phase_name(status.phase)),
    };
    row([
        &status.name,
        &own_state,
        short(status.digest.as_deref()),
        "-",
        "-",
        "self",
    ]);
    for peer in &status.peers {
        let lag = or_dash(peer.lag_ops, |ops| format!("{ops} ops"));
        let rtt = or_dash(peer.rtt_us, |us| format!("{:.2} ms", us as f64 / 1e3));
        let seen = or_dash(peer.last_seen_ms, |ms| {
            if ms < 10_000 {
                format!("{ms} ms")
            } else {
                format!("{} s", ms / 1_000)
            }
        });
        row([
            &peer.name,
            peer_state(peer),
            short(peer.digest.as_deref()),
            &lag,
            &rtt,
            &seen,
        ]);
    }
    if let Some(line) = report
        .snapshot
        .as_ref()
        .and_then(|snapshot| feeds(&snapshot.feeds))
    {
        let _ = writeln!(out, "{line}");
    }
    if !report.workers.is_empty() {
        let _ = write!(out, "\n{}\n", worker_table(&report.workers));
    }
    for pool in &report.pools {
        let _ = writeln!(out, "{}", pool_line(pool));
    }
    for (model, routing_mode) in &report.config.routing_mode {
        let _ = writeln!(out, "routing mode of {model}: {routing_mode}");
    }
    let mesh = if report.config.mesh {
        ""
    } else {
        " (mesh off: this gateway is alone)"
    };
    let _ = writeln!(out, "{}  {why}{mesh}", word.name());
    out
}

/// Number of workers by the state of their feeds; `None` if no KV events are read.
fn feeds(counts: &FeedCounts) -> Option<String> {
    let FeedCounts {
        exact,
        gap,
        bootstrapping,
        stale,
        unread,
    } = *counts;
    let unread = if unread > 0 {
        format!(", {unread} without events")
    } else {
        String::new()
    };
    (exact + gap + bootstrapping + stale > 0).then(|| {
        format!(
            "feeds: {exact} exact, {gap} gap, {bootstrapping} bootstrapping, {stale} stale{unread}"
        )
    })
}

fn peer_state(peer: &PeerStatus) -> &'static str {
    match (peer.left, peer.linked, peer.phase) {
        (true, _, _) => "left",
        (false, true, Some(phase)) => phase_name(phase),
        (false, false, _) if peer.last_seen_ms.is_some() => "unreachable",
        (false, _, _) => "connecting",
    }
}

fn short(digest: Option<&str>) -> &str {
    digest.map_or("-", |digest| digest.get(..10).unwrap_or(digest))
}

fn or_dash(value: Option<u64>, text: impl FnOnce(u64) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), text)
}

#[cfg(test)]
mod tests {
    use covey_mesh::status::{Phase, Status};

    use super::*;
    use crate::admin::report::SnapshotReport;

    #[test]
    fn the_dashboards_verdict_can_only_worsen_the_result() {
        let snapshot = |word: &str| {
            let why = "b has lost c".to_owned();
            Some(SnapshotReport {
                verdict: word.to_owned(),
                why,
                ..SnapshotReport::default()
            })
        };
        let status = Status {
            name: "a".to_owned(),
            replica_id: "1".to_owned(),
            phase: Phase::Clean,
            ..Status::default()
        };
        let report = MeshReport {
            status,
            snapshot: snapshot("degraded"),
            ..MeshReport::default()
        };
        assert_eq!(
            overall_verdict(&report),
            (Verdict::Degraded, "b has lost c".to_owned())
        );
        assert_eq!(
            overall_verdict(&MeshReport {
                snapshot: snapshot("converged"),
                ..report.clone()
            })
            .0,
            Verdict::Converged
        );
        let lost = PeerStatus {
            last_seen_ms: Some(9_000),
            member: Some(true),
            ..PeerStatus::default()
        };
        let cut = Status {
            peers: vec![lost],
            ..report.status.clone()
        };
        assert_eq!(
            overall_verdict(&MeshReport {
                status: cut,
                ..report
            })
            .0,
            Verdict::Partitioned,
            "the status itself is worse"
        );
    }

    #[test]
    fn feeds_have_a_line_if_events_are_read() {
        let text = |feeds| {
            let snapshot = Some(SnapshotReport {
                feeds,
                ..SnapshotReport::default()
            });
            render(
                &MeshReport {
                    snapshot,
                    ..MeshReport::default()
                },
                Verdict::Converged,
                "all are equal",
            )
        };
        let some = text(FeedCounts {
            exact: 3,
            stale: 1,
            unread: 2,
            ..FeedCounts::default()
        });
        let line =
            "\nfeeds: 3 exact, 0 gap, 0 bootstrapping, 1 stale, 2 without events\nconverged  ";
        assert!(some.contains(line), "{some}");
        assert!(
            !text(FeedCounts {
                unread: 2,
                ..FeedCounts::default()
            })
            .contains("feeds")
        );
    }

    #[test]
    fn each_gateway_has_a_line_and_the_verdict_is_last() {
        let peer = |name: &str| PeerStatus {
            name: name.to_owned(),
            ..PeerStatus::default()
        };
        let report = MeshReport {
            status: Status {
                name: "gw-0".to_owned(),
                phase: Phase::Clean,
                digest: Some("0123456789abcdef".to_owned()),
                clock: "ahead".to_owned(),
                peers: vec![
                    PeerStatus {
                        left: true,
                        linked: false,
                        last_seen_ms: Some(90_000),
                        ..peer("gw-1")
                    },
                    PeerStatus {
                        linked: false,
                        last_seen_ms: Some(500),
                        ..peer("gateway-2")
                    },
                    PeerStatus {
                        linked: true,
                        phase: Some(Phase::Clean),
                        rtt_us: Some(420),
                        lag_ops: Some(3),
                        ..peer("gw-3")
                    },
                    peer("gw-4"),
                ],
                ..Status::default()
            },
            ..MeshReport::default()
        };
        let text = render(&report, Verdict::Degraded, "gw-4 cannot be reached");
        let lines: Vec<Vec<&str>> = text
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        assert_eq!(
            lines[1],
            ["gw-0", "clean/ahead", "0123456789", "-", "-", "self"]
        );
        assert_eq!(lines[2], ["gw-1", "left", "-", "-", "-", "90", "s"]);
        assert_eq!(lines[3][..2], ["gateway-2", "unreachable"]);
        assert_eq!(
            lines[4],
            ["gw-3", "clean", "-", "3", "ops", "0.42", "ms", "-"]
        );
        assert_eq!(lines[5][1], "connecting");
        assert!(
            lines[6]
                .join(" ")
                .starts_with("degraded gw-4 cannot be reached"),
            "{text}"
        );
    }
}
