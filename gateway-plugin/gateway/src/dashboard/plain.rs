//! `/plain`: the last snapshot as a page without scripts, which reloads every two seconds. For text browsers, and for
//! binaries without the dashboard's page.

use std::fmt::Write as _;

use covey_status::text::duration;
use covey_status::{GatewayView, MeshSnapshot, SILENT_MS_MAX, phase_name};

use super::{assets, results_text};

pub(super) const STYLE: &str = include_str!("plain.css");

/// Returns the page for a snapshot. It is a placeholder if there is none, or if it is stale at `now_ms`. A recording
/// has no such time.
pub(super) fn render(label: &str, snapshot: Option<&MeshSnapshot>, now_ms: Option<u64>) -> String {
    let age_ms = |snapshot: &MeshSnapshot| now_ms.map_or(0, |ms| ms.saturating_sub(snapshot.t_ms));
    let recent = snapshot.filter(|snapshot| age_ms(snapshot) <= SILENT_MS_MAX);
    let (serving, mesh) = recent.map_or(("unknown", "unknown"), |snapshot| {
        (snapshot.serving.word.name(), snapshot.verdict.word.name())
    });
    let mut html = format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width,initial-scale=1\"><meta http-equiv=\"refresh\" content=\"2\">\
         <link rel=\"stylesheet\" href=\"/plain.css\"><title>{serving} · {mesh} · {}</title></head><body>",
        escape(label)
    );
    if let Some(snapshot) = recent {
        verdicts(&mut html, label, snapshot);
        incidents(&mut html, snapshot);
        results(&mut html, snapshot);
        members(&mut html, snapshot);
        events(&mut html, snapshot);
    } else {
        let why = match snapshot.map(age_ms) {
            Some(ms) => format!("The last snapshot is {} old.", duration(ms)),
            None => "The first snapshot is created within a second.".to_owned(),
        };
        let _ = write!(html, "<h1 class=\"unknown\">unknown</h1><p>{why}</p>");
    }
    html.push_str(if assets::is_built() {
        "<p><a href=\"/\">Dashboard</a></p>"
    } else {
        "<p>This binary does not contain the dashboard. To add it, install npm, run <code>make dashboard</code> and build \
         Covey again.</p>"
    });
    html + "</body></html>"
}

fn verdicts(html: &mut String, label: &str, snapshot: &MeshSnapshot) {
    let (serving, mesh) = (&snapshot.serving, &snapshot.verdict);
    for (subject, word, why, since_ms) in [
        (
            "Requests",
            serving.word.name(),
            &serving.why,
            serving.since_ms,
        ),
        ("Mesh", mesh.word.name(), &mesh.why, mesh.since_ms),
    ] {
        let since = duration(snapshot.t_ms.saturating_sub(since_ms));
        let _ = write!(
            html,
            "<h1 class=\"{word}\">{subject}: {word}</h1><p>{} <small>(for {since}, seen from {})</small></p>",
            escape(why),
            escape(label)
        );
    }
}

fn incidents(html: &mut String, snapshot: &MeshSnapshot) {
    for incident in &snapshot.incidents {
        let severity = incident.severity.name();
        let since = duration(snapshot.t_ms.saturating_sub(incident.since_ms));
        let _ = write!(
            html,
            "<h2 class=\"{severity}\">{severity}: {}</h2>\
             <dl><dt>Where<dd>{}<dt>Since<dd>{since} ago<dt>Effect<dd>{}<dt>To do<dd>{}</dl>",
            escape(&incident.what),
            escape(&incident.location),
            escape(&incident.effect),
            escape(&incident.action)
        );
    }
}

fn results(html: &mut String, snapshot: &MeshSnapshot) {
    if snapshot.models.is_empty() {
        return;
    }
    let rows = results_text::rows(&snapshot.results, &snapshot.models);
    table(
        html,
        "Results",
        results_text::head("model"),
        rows.into_iter(),
    );
    let _ = write!(html, "<p>{}</p>", results_text::LEGEND);
    for note in snapshot.models.iter().flat_map(results_text::notes) {
        let _ = write!(html, "<p>{}</p>", escape(&note));
    }
    if !snapshot.tenants.is_empty() {
        table(
            html,
            "Keys",
            results_text::head("key"),
            snapshot.tenants.iter().map(results_text::key_row),
        );
    }
}

/// Writes the gateways and the workers.
fn members(html: &mut String, snapshot: &MeshSnapshot) {
    let gateways = snapshot
        .gateways
        .iter()
        .map(|row| gateway_cells(row, &snapshot.gateways));
    let head = [
        "gateway",
        "state",
        "group of equal replicas",
        "clock",
        "blocks",
        "missing updates",
        "not connected to",
        "report",
    ];
    table(html, "Gateways", head, gateways);
    let workers = snapshot.workers.iter().map(|worker| {
        [
            worker.view.id.clone(),
            worker
                .view
                .up
                .map_or("unknown", |up| if up { "yes" } else { "no" })
                .to_owned(),
            worker.view.requests.to_string(),
            worker.view.queued_tokens.to_string(),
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
}

fn events(html: &mut String, snapshot: &MeshSnapshot) {
    if snapshot.events.is_empty() {
        return;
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
        row.links
            .iter()
            .zip(all)
            .filter_map(|(cell, other)| Some((cell.as_ref()?, other)))
    };
    let lost = links().filter(|(cell, other)| !other.left && !cell.is_up());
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
    use covey_status::{
        EventView, FeedView, Incident, LinkView, ListedWorker, ModelView, Serving, Verdict,
        VerdictView, WorkerView,
    };

    #[test]
    fn the_page_contains_the_snapshot_and_no_markup_from_names() {
        let cell = LinkView {
            linked: true,
            last_seen_ms: Some(90),
            lag_ops: Some(17),
            ..LinkView::default()
        };
        let unreachable = LinkView {
            last_seen_ms: Some(5_000),
            ..cell
        };
        let row = |name: &str, sees| GatewayView {
            name: name.to_owned(),
            phase: Some(Phase::Clean),
            group: Some(1),
            links: sees,
            ..GatewayView::default()
        };
        let feed = FeedView {
            state: FeedHealth::Gap,
            ..FeedView::default()
        };
        let snapshot = MeshSnapshot {
            verdict: VerdictView {
                word: Verdict::Degraded,
                why: "<b>gw</b> & co".to_owned(),
                ..VerdictView::default()
            },
            gateways: vec![
                row("gw-0", vec![None, Some(cell)]),
                row("<script>", vec![Some(unreachable), None]),
            ],
            workers: vec![
                ListedWorker {
                    view: WorkerView {
                        id: "w\"0".to_owned(),
                        ..WorkerView::default()
                    },
                    ..ListedWorker::default()
                },
                ListedWorker {
                    view: WorkerView {
                        id: "w1".to_owned(),
                        ..WorkerView::default()
                    },
                    feed: Some(feed),
                    ..ListedWorker::default()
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
        let html = render("gw-0", Some(&snapshot), None);
        for text in [
            "<h1 class=\"degraded\">Mesh: degraded</h1>",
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
    fn an_outage_and_its_incident_come_first_without_markup_from_peers() {
        let mut snapshot = MeshSnapshot::default();
        snapshot.serving.word = Serving::Outage;
        snapshot.incidents.push(Incident {
            what: "<i>1".to_owned(),
            location: "<i>2".to_owned(),
            effect: "<i>3".to_owned(),
            action: "<i>4".to_owned(),
            ..Incident::default()
        });
        snapshot.models.push(ModelView {
            name: "<i>5".to_owned(),
            ..ModelView::default()
        });
        let html = render("gw-0", Some(&snapshot), Some(0));
        let parts = ["Requests: outage", ";1", ";2", ";3", ";4", ";5", "Gateways"];
        let places = parts.map(|part| html.find(part).expect(part));
        assert!(places.is_sorted() && !html.contains("<i>"), "{html}");
    }

    #[test]
    fn without_a_recent_snapshot_the_verdict_is_unknown() {
        let mut stale = MeshSnapshot::default();
        stale.verdict.word = Verdict::Converged;
        for (snapshot, why) in [(None, "first snapshot"), (Some(&stale), "60 s old")] {
            let html = render("gw-0", snapshot, Some(60_000));
            assert!(html.contains(why) && html.contains("class=\"unknown\""));
            assert!(!html.contains("converged"), "{html}");
        }
    }
}
