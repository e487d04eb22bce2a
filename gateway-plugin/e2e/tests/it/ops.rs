//! Compares the files in `ops/` (alert rules, their tests, the Grafana dashboard) with the metrics of a real gateway,
//! and checks them with promtool.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::{Command, Stdio};

use covey_status::IncidentKind;
use serde_json::Value;
use strum::VariantArray as _;

use crate::kit::*;

const RULES: &str = include_str!("../../../ops/covey.rules.yml");
const RULE_TESTS: &str = concat!(
    include_str!("../../../ops/covey.rules.test.yml"),
    include_str!("../../../ops/covey.outage.test.yml")
);
const RUNBOOK: &str = include_str!("../../../docs/runbook.md");
const DASHBOARD: &str = include_str!("../../../ops/covey.grafana.json");

/// Names of labels. Their values are closed enums, or names of peers, workers and known models.
const LABELS: &[&str] = &[
    "cause", "class", "kind", "le", "model", "outcome", "peer", "phase", "place", "probe", "queue",
    "reason", "resource", "result", "role", "severity", "size", "source", "state", "status",
    "tenant", "use", "verdict", "version", "where", "worker", "zone",
];

/// Returns the metrics of a gateway that has a peer and has handled requests, when all series exist.
async fn mesh_metrics() -> String {
    metrics_with(&[]).await
}

/// Does the same, and also waits for samples of these metrics.
async fn metrics_with(wanted: &[&str]) -> String {
    let (mesh, worker) = (
        Mesh::new().unwrap(),
        FakeWorker::start(|_| vec![chat_json_for(750, "hi")]).await,
    );
    // The capacity is ten blocks, and a prompt has twelve. Therefore, the worker has a watermark.
    // Nothing listens at the address of its events. Therefore, its feed is stale.
    let base = [
        "w0.events = 'tcp://127.0.0.1:1'",
        "w0.slots = 64",
        "engines.capacity_tokens = 640",
        "tokens.block_tokens = 16",
        "state_dir = 'state'",
    ]
    .join("\n");
    let one = gateway(&[&worker], &[&base, &mesh.add_member("one")]).await;
    let two = gateway(&[&worker], &[&base, &mesh.add_member("two")]).await;
    one.ready().await;
    two.ready().await;
    let mut polls = 0_u32;
    let mut read = async || {
        polls += 1;
        // Requests during a stall of the mesh thread leave no samples. The replicas converge in the growing pauses.
        for gateway in [&one, &two].iter().filter(|_| polls.is_power_of_two()) {
            gateway.ask(&"x".repeat(3_000)).await;
            // A request with token ids has a prediction.
            status_of(
                gateway
                    .post("/v1/completions")
                    .body("{\"prompt\": [1, 2, 3]}"),
            )
            .await;
        }
        two.page("/metrics").await
    };
    let awaited = [
        "covey_mesh_verdict{verdict=\"converged\"} 1",
        "covey_incident_active{",
        "covey_mesh_peer_quic_rtt_seconds{",
        "covey_mesh_clock_ahead_seconds ",
        "covey_worker_incarnation{",
        "covey_worker_watermark_timestamp_seconds{",
    ];
    let mut text = String::new();
    let missing = async || {
        text = read().await;
        let is_stale =
            |it: &str| it.starts_with("covey_feed_state{") && it.contains("state=\"stale\"} 1");
        let mut missing = [&awaited, wanted].concat();
        missing.retain(|sample| !text.lines().any(|line| line.starts_with(sample)));
        missing.extend((!text.lines().any(is_stale)).then_some("a stale feed"));
        missing
    };
    until_read("missing samples", missing, Vec::is_empty).await;
    text
}

/// Returns the names of the samples.
fn served(metrics: &str) -> BTreeSet<&str> {
    let samples = metrics.lines().filter(|line| !line.starts_with('#'));
    samples
        .filter_map(|line| line.split(['{', ' ']).next())
        .collect()
}

/// Metrics that can be without a sample in this test.
const WITHOUT_SAMPLE: [&str; 6] = [
    "covey_worker_kv_usage_ratio",
    "covey_mesh_last_recovery_seconds",
    "covey_feed_lag_seconds",
    "covey_incident_start_timestamp_seconds",
    "covey_pool_cache_curve_hit_ratio",
    "covey_fleet_model_cheapest_worker",
];

/// Returns whether a metric is one of those, or needs keys, streams or zones. `zones::watch` checks the latter.
fn can_lack_samples(name: &str) -> bool {
    WITHOUT_SAMPLE.contains(&name)
        || name.starts_with("covey_fleet_tenant_")
        || name.contains("_ttft_p")
        || name.contains("_zone_")
}

/// Returns the metrics that occur in queries or descriptions.
fn named(text: &str) -> BTreeSet<&str> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    let words = text
        .split(|c: char| !is_part(c))
        .map(|word| word.trim_end_matches(':'));
    words
        .filter(|word| word.starts_with("covey_") || word.starts_with("process_"))
        .collect()
}

fn alerts(text: &str) -> BTreeSet<&str> {
    text.lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn all_metrics_in_rules_and_dashboard_exist() {
    let mut wanted = Vec::from_iter([RULES, RULE_TESTS, DASHBOARD].into_iter().flat_map(named));
    let optional: Vec<_> = wanted
        .extract_if(.., |name| can_lack_samples(name))
        .collect();
    let metrics = metrics_with(&wanted).await;
    let mut served = served(&metrics);
    for name in optional {
        assert!(metrics.contains(&format!("# TYPE {name} ")), "{name}");
        served.insert(name);
    }
    for (file, text, least) in [
        ("rules", RULES, 25),
        ("rule tests", RULE_TESTS, 18),
        ("dashboard", DASHBOARD, 60),
    ] {
        let named = named(text);
        assert!(named.len() >= least, "{file} names only {named:?}");
        let unknown: Vec<_> = named.difference(&served).collect();
        assert!(
            unknown.is_empty(),
            "{file} contain unknown metrics: {unknown:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn series_are_unique_and_have_bounded_labels() {
    let metrics = mesh_metrics().await;
    let mut seen = BTreeSet::new();
    for line in metrics.lines().filter(|line| !line.starts_with('#')) {
        let (series, value) = line.rsplit_once(' ').expect("a value");
        assert!(value.parse::<f64>().is_ok(), "{line}");
        assert!(seen.insert(series), "twice: {series}");
        let Some((_, labels)) = series.split_once('{') else {
            continue;
        };
        for label in labels.trim_end_matches('}').split("\",") {
            let (name, value) = label.split_once("=\"").expect("a label");
            assert!(LABELS.contains(&name), "an open label: {line}");
            let is_hash = value.len() >= 16 && value.bytes().all(|byte| byte.is_ascii_hexdigit());
            assert!(!is_hash && value.len() < 40, "a hash as label: {line}");
        }
    }
    // Of the mesh-wide series, a pool has 22, a worker has 9, and the outcomes have 8.
    let fleet = seen
        .extract_if(.., |it| it.starts_with("covey_fleet_"))
        .count();
    assert!(fleet <= 39, "{fleet}");
    assert!(
        seen.len() > 250 && seen.len() < 594,
        "{} series with one peer and one worker",
        seen.len()
    );
}

/// Returns the top level of the dashboard: the rows, and the panels of open rows.
fn top_panels() -> Vec<Value> {
    let dashboard: Value = serde_json::from_str(DASHBOARD).expect("JSON");
    dashboard["panels"].as_array().expect("panels").clone()
}

/// Returns the panels of a collapsed row.
fn inner_panels(row: &Value) -> Vec<Value> {
    row["panels"].as_array().cloned().unwrap_or_default()
}

fn queries(panel: &Value) -> Vec<&str> {
    let targets = panel["targets"].as_array().into_iter().flatten();
    targets
        .map(|target| target["expr"].as_str().expect("PromQL"))
        .collect()
}

#[test]
fn panels_do_not_overlap_and_all_have_queries() {
    let top = top_panels();
    let mut ids = BTreeSet::new();
    // Grafana moves the later rows down when a row is opened.
    for panels in top.iter().map(inner_panels).chain([top.clone()]) {
        let mut taken: BTreeMap<(u64, u64), &str> = BTreeMap::new();
        for panel in &panels {
            let title = panel["title"].as_str().expect("a title");
            assert!(
                ids.insert(panel["id"].as_u64()),
                "an id is used twice: {title}"
            );
            let place = |side: &str| panel["gridPos"][side].as_u64().expect("a number");
            let (x, y, w, h) = (place("x"), place("y"), place("w"), place("h"));
            assert!(x + w <= 24, "{title} is too far right");
            for cell in (x..x + w).flat_map(|x| (y..y + h).map(move |y| (x, y))) {
                assert_eq!(taken.insert(cell, title), None, "{title} overlaps");
            }
            let queries = queries(panel);
            assert_eq!(queries.is_empty(), panel["type"] == "row", "{title}");
            assert!(queries.iter().all(|it| it.contains("$job")), "{title}");
        }
    }
    assert!(ids.len() > 50);
}

#[test]
fn the_first_row_has_the_answers_and_all_other_rows_are_collapsed() {
    let top = top_panels();
    assert!(top[0]["type"] == "row" && top[0]["collapsed"] == false);
    let count = top[1..].iter().take_while(|it| it["type"] != "row").count();
    let (first, later) = top[1..].split_at(count);
    assert!(later.iter().all(|row| row["collapsed"] == true));
    assert!(first.len() <= 16, "{count} panels do not fit on a screen");
    for panel in first {
        assert_ne!(panel["description"], "", "{}", panel["title"]);
    }
    let all = first.iter().flat_map(queries).collect::<Vec<_>>().join(" ");
    for metric in [
        "covey_serving_verdict",
        "covey_mesh_verdict",
        "covey_incident_start_timestamp_seconds",
        "covey_fleet_model_requests_per_second",
        "covey_fleet_model_ttft_p99_seconds",
        "covey_fleet_model_cache_hit_ratio",
        "covey_fleet_model_waiting_requests",
    ] {
        assert!(named(&all).contains(metric), "{metric} is missing");
    }
}

/// Reads the queries. `make check` checks their results.
#[tokio::test(flavor = "multi_thread")]
async fn no_query_has_a_series_for_each_gateway_and_peer_or_worker() {
    let metrics = mesh_metrics().await;
    let is_wide = |line: &&str| line.contains("peer=\"") || line.contains("worker=\"");
    let wide = metrics.lines().filter(is_wide).collect::<Vec<_>>();
    let wide = wide.join("\n");
    let wide = served(&wide);
    let top = top_panels();
    let inner: Vec<Value> = top.iter().flat_map(inner_panels).collect();
    let mut checked = 0;
    for query in top.iter().chain(&inner).flat_map(queries) {
        if named(query).is_disjoint(&wide) {
            continue;
        }
        let groups = query.split(" by (").skip(1);
        let groups: Vec<_> = groups.filter_map(|it| it.split(')').next()).collect();
        assert!(
            matches!(groups[..], ["instance" | "peer" | "worker"]),
            "not aggregated by one label: {query}"
        );
        checked += 1;
    }
    assert!(checked >= 5, "only {checked} queries were checked");
}

#[test]
fn each_kind_of_incident_has_an_alert_with_its_severity() {
    for kind in IncidentKind::VARIANTS {
        let (name, severity) = (kind.name(), kind.severity().name());
        let alert = format!("Covey{kind:?}\n");
        let mut rules = RULES.split("- alert: ");
        let rule = rules.find(|rule| rule.starts_with(&alert)).expect(&alert);
        assert!(rule.contains(&format!("{{kind=\"{name}\"}}")), "{rule}");
        assert!(
            rule.contains(&format!("{{severity: {severity}}}")),
            "{rule}"
        );
    }
}

/// Returns the titles and texts of the entries in a section of the runbook.
fn entries(section: &str) -> Vec<(&'static str, &'static str)> {
    let mut sections = RUNBOOK.split("\n## ");
    let text = sections.find(|it| it.starts_with(section)).expect(section);
    let entries = text.split("\n### ").skip(1);
    entries.filter_map(|it| it.split_once('\n')).collect()
}

#[test]
fn the_runbook_has_one_complete_entry_for_each_kind_of_incident() {
    let entries = entries("Incidents");
    let titles: Vec<_> = entries.iter().map(|(title, _)| *title).collect();
    let kinds: Vec<_> = IncidentKind::VARIANTS.iter().map(|it| it.name()).collect();
    assert_eq!(titles, kinds);
    for (kind, (title, text)) in IncidentKind::VARIANTS.iter().zip(entries) {
        let alert = format!("`Covey{kind:?}` ({}", kind.severity().name());
        for part in ["**Meaning.**", "**Effect.**", "**Confirm.**", "**Action.**"] {
            assert!(text.contains(part), "{title} has no {part}");
        }
        assert!(text.contains(&alert), "{title} has no {alert}");
    }
}

#[test]
fn each_alert_links_to_the_entry_of_the_runbook_that_names_it() {
    let entries = [entries("Incidents"), entries("Other alerts")].concat();
    assert_eq!(entries.len(), alerts(RULES).len());
    for rule in RULES.split("- alert: ").skip(1) {
        let (alert, rule) = rule.split_once('\n').expect("a name");
        let mut entries = entries.iter();
        let entry =
            entries.find(|(it, text)| *it == alert || text.contains(&format!("`{alert}` (")));
        let anchor = entry.expect(alert).0.to_lowercase();
        let link = format!("runbook: \"gateway-plugin/docs/runbook.md#{anchor}\"");
        assert!(rule.contains(&link), "{alert} has no {link}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_metrics_in_the_runbook_exist() {
    let metrics = mesh_metrics().await;
    let served = served(&metrics);
    let named = named(RUNBOOK);
    assert!(named.len() >= 10, "only {named:?}");
    for name in named {
        let is_known = served.contains(name) || metrics.contains(&format!("# TYPE {name} "));
        assert!(is_known, "{name} does not exist");
    }
}

#[test]
fn each_alert_has_a_test_and_an_action() {
    let alerts = alerts(RULES);
    assert!(alerts.len() >= 24, "{alerts:?}");
    for alert in &alerts {
        assert!(
            RULE_TESTS.contains(&format!("alertname=\"{alert}\"")),
            "{alert} has no test"
        );
        let rule = RULES
            .split("- alert: ")
            .find(|rule| rule.starts_with(&format!("{alert}\n")))
            .expect("it is there");
        for part in [
            "expr:",
            "labels: {severity: ",
            "summary: \"",
            "description: \"",
            "action: \"",
        ] {
            assert!(rule.contains(part), "{alert} has no {part}");
        }
    }
    // Without promtool, tests of deleted alerts are only found here.
    let tested: BTreeSet<&str> = RULE_TESTS
        .split("alertname=\"")
        .skip(1)
        .filter_map(|rest| rest.split('"').next())
        .collect();
    assert_eq!(tested, alerts);
}

mod slow {
    use super::*;

    fn passes(args: &[&str], input: &str) {
        let mut child = Command::new("promtool")
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("promtool is on the PATH: run `make check`");
        child
            .stdin
            .take()
            .expect("piped")
            .write_all(input.as_bytes())
            .expect("it reads");
        let output = child.wait_with_output().expect("it ends");
        let log = [output.stdout, output.stderr]
            .map(|text| String::from_utf8_lossy(&text).into_owned())
            .concat();
        assert!(output.status.success(), "promtool {args:?}: {log}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn promtool_accepts_metrics_and_rules() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/");
        passes(&["check", "metrics"], &mesh_metrics().await);
        passes(&["check", "rules", &format!("{folder}covey.rules.yml")], "");
        for file in ["covey.rules.test.yml", "covey.outage.test.yml"] {
            passes(&["test", "rules", &format!("{folder}{file}")], "");
        }
    }
}
