//! `/plain`: the last snapshot as a page without scripts, which reloads every two seconds. For text browsers, and for binaries
//! without the dashboard's page.

use std::fmt::Write as _;

use super::assets;
use crate::status::{GatewayView, LAST_SEEN_MS_MAX, MeshSnapshot, phase_name};

pub(super) const STYLE: &str = include_str!("plain.css");

/// Returns the page for a snapshot, or a placeholder.
pub(super) fn render(label: &str, snapshot: Option<&MeshSnapshot>) -> String {
    let word = snapshot.map_or("unknown", |snapshot| snapshot.verdict.word.name());
    let mut html = format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width,initial-scale=1\"><meta http-equiv=\"refresh\" content=\"2\">\
         <link rel=\"stylesheet\" href=\"/plain.css\"><title>{0} · {1}</title></head><body><h1 class=\"{0}\">{0}</h1>",
        escape(word),
        escape(label)
    );
    match snapshot {
        None => html.push_str("<p>The first snapshot is created within a second.</p>"),
        Some(snapshot) => body(&mut html, label, snapshot),
    }
    html.push_str(if assets::is_built() {
        "<p><a href=\"/\">Dashboard</a></p>"
    } else {
        "<p>This binary does not contain the dashboard. To add it, install npm, run <code>make dashboard</code> and build \
         Covey again.</p>"
    });
    html + "</body></html>"
}

fn body(html: &mut String, label: &str, snapshot: &MeshSnapshot) {
    let verdict = &snapshot.verdict;
    let since = duration(snapshot.t_ms.saturating_sub(verdict.since_ms));
    let _ = write!(
        html,
        "<p>{} <small>({}, for {since})</small></p>",
        escape(&verdict.why),
        escape(label)
    );
    let gateways = snapshot
        .gateways
        .iter()
        .map(|row| gateway_cells(row, &snapshot.gateways));
    let head = [
        "gateway",
        "state",
        "group",
        "clock",
        "blocks",
        "missing ops",
        "not connected to",
        "report",
    ];
    table(html, "Gateways", head, gateways);
    let workers = snapshot.workers.iter().map(|worker| {
        [
            worker.id.clone(),
            worker
                .up
                .map_or("unknown", |up| if up { "yes" } else { "no" })
                .to_owned(),
            worker.requests.to_string(),
            worker.queued_tokens.to_string(),
            worker
                .feed
                .as_ref()
                .map_or("none", |feed| feed.state.name())
                .to_owned(),
            if worker.differs { "different" } else { "equal" }.to_owned(),
        ]
    });
    table(
        html,
        "Workers",
        [
            "worker",
            "reachable",
            "requests",
            "queued tokens",
            "KV events",
            "replicas",
        ],
        workers,
    );
    if snapshot.workers_hidden > 0 {
        let _ = write!(
            html,
            "<p>{} more workers are not shown.</p>",
            snapshot.workers_hidden
        );
    }
    html.push_str("<h2>Events</h2><ul>");
    for event in &snapshot.events {
        let _ = write!(
            html,
            "<li class=\"{}\">{}</li>",
            escape(&event.level),
            escape(&event.text)
        );
    }
    html.push_str("</ul>");
}

fn gateway_cells(row: &GatewayView, all: &[GatewayView]) -> [String; 8] {
    let unknown = || "unknown".to_owned();
    let links = || {
        row.sees
            .iter()
            .zip(all)
            .filter_map(|(cell, other)| Some((cell.as_ref()?, other)))
    };
    let lost = links().filter(|(cell, other)| {
        !other.left && (!cell.linked || cell.last_seen_ms.is_none_or(|ms| ms > LAST_SEEN_MS_MAX))
    });
    [
        row.name.clone(),
        if row.left {
            "left".to_owned()
        } else {
            row.phase
                .map_or_else(unknown, |phase| phase_name(phase).to_owned())
        },
        row.group.map_or_else(unknown, |group| group.to_string()),
        row.clock.clone().unwrap_or_else(unknown),
        row.replica
            .as_ref()
            .map_or_else(unknown, |replica| replica.blocks.to_string()),
        links()
            .filter_map(|(cell, _)| cell.lag_ops)
            .max()
            .map_or_else(unknown, |ops| ops.to_string()),
        lost.map(|(_, other)| other.name.as_str())
            .collect::<Vec<_>>()
            .join(", "),
        row.age_ms
            .map_or_else(|| "none".to_owned(), |ms| format!("{} old", duration(ms))),
    ]
}

fn table<const N: usize>(
    html: &mut String,
    title: &str,
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) {
    let _ = write!(
        html,
        "<h2>{title}</h2><table><tr><th>{}</tr>",
        head.join("<th>")
    );
    for row in rows {
        let _ = write!(
            html,
            "<tr><td>{}</tr>",
            row.map(|cell| escape(&cell)).join("<td>")
        );
    }
    html.push_str("</table>");
}

fn duration(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..120_000 => format!("{} s", ms / 1_000),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        _ => format!("{} h", ms / 3_600_000),
    }
}

fn escape(text: &str) -> String {
    let text = text
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    text.replace('"', "&quot;").replace('\'', "&#39;")
}

#[cfg(test)]
mod tests {
    use covey_mesh::feed::FeedHealth;
    use covey_mesh::status::Phase;

    use super::*;
    use crate::status::{Cell, EventView, FeedView, VerdictView, WorkerView};

    #[test]
    fn the_page_contains_the_snapshot_and_no_markup_from_names() {
        let cell = Cell {
            linked: true,
            last_seen_ms: Some(90),
            lag_ops: Some(17),
            ..Cell::default()
        };
        let unreachable = Cell {
            last_seen_ms: Some(5_000),
            ..cell
        };
        let row = |name: &str, sees| GatewayView {
            name: name.to_owned(),
            phase: Some(Phase::Clean),
            group: Some(1),
            sees,
            ..GatewayView::default()
        };
        let feed = FeedView {
            state: FeedHealth::Gap,
            ..FeedView::default()
        };
        let snapshot = MeshSnapshot {
            verdict: VerdictView {
                word: crate::status::Verdict::Degraded,
                why: "<b>gw</b> & co".to_owned(),
                ..VerdictView::default()
            },
            gateways: vec![
                row("gw-0", vec![None, Some(cell)]),
                row("<script>", vec![Some(unreachable), None]),
            ],
            workers: vec![
                WorkerView {
                    id: "w\"0".to_owned(),
                    ..WorkerView::default()
                },
                WorkerView {
                    id: "w1".to_owned(),
                    feed: Some(feed),
                    ..WorkerView::default()
                },
            ],
            workers_hidden: 3,
            events: vec![EventView {
                text: "it's".to_owned(),
                level: "bad".to_owned(),
                ..EventView::default()
            }],
            ..MeshSnapshot::default()
        };
        let html = render("gw-0", Some(&snapshot));
        for text in [
            "<h1 class=\"degraded\">degraded</h1>",
            "&lt;b&gt;gw&lt;/b&gt; &amp; co",
            "<td>gw-0<td>clean<td>1<td>unknown<td>unknown<td>17<td><td>none",
            "<td>&lt;script&gt;<td>clean<td>1<td>unknown<td>unknown<td>17<td>gw-0<td>none",
            "<td>w&quot;0<td>unknown<td>0<td>0<td>none<td>equal",
            "<td>w1<td>unknown<td>0<td>0<td>gap<td>equal",
            "3 more workers",
            "it&#39;s",
        ] {
            assert!(html.contains(text), "{text} is missing in {html}");
        }
        assert!(
            !html.contains("<script") && !html.contains("style="),
            "no script, no inline style"
        );
    }

    #[test]
    fn without_a_snapshot_the_verdict_is_unknown() {
        let html = render("gw-0", None);
        assert!(
            html.contains("first snapshot")
                && html.contains("class=\"unknown\"")
                && !html.contains("converged")
        );
    }
}
