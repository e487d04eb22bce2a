//! A real Prometheus with the rules of `ops/` scrapes three real gateways: `make check`. Not part of `cargo test`,
//! because it needs the binary `prometheus`.
//!
//! Each `for:` of the rules is reduced to two seconds, and each `interval:` to one.

pub(super) mod server;

use std::time::Duration;

use serde_json::Value;

use self::server::{Prometheus, Sample};
use crate::kit::*;

pub(super) const RULES: &str = include_str!("../../../../../ops/covey.rules.yml");
const DASHBOARD: &str = include_str!("../../../../../ops/covey.grafana.json");

/// Panels that have no data in a healthy mesh that routes by its coverage.
const INCIDENTS: &str = "Incidents";
const SHADOW_GAIN: &str = "Shadow gain";

/// Parts of metric names whose queries only have to be valid. A cache curve needs a minute of traffic, and this mesh has
/// no API keys, one worker, and no fault to recover from.
const MAY_BE_EMPTY: [&str; 4] = [
    "cache_curve",
    "covey_fleet_tenant_",
    "cheapest_worker",
    "last_recovery",
];

/// Returns the rules with `for: 2s` and `interval: 1s`.
fn fast_rules() -> String {
    let fast = |line: &'static str| match line.trim_start().split_once(": ") {
        Some(("for", _)) => "        for: 2s",
        Some(("interval", _)) => "    interval: 1s",
        _ => line,
    };
    RULES.lines().map(fast).collect::<Vec<_>>().join("\n") + "\n"
}

/// Publishes a batch of KV events five times per second until the end of the test.
fn publish(mut engine: Publisher) {
    tokio::spawn(async move {
        for nth in 1.. {
            engine.stored(4 * nth, 1).await;
            pace(Duration::from_millis(200)).await;
        }
    });
}

/// Sends conversations. Each turn goes to another gateway.
async fn traffic(gateways: &[Process]) {
    for turn in 1..=20_usize {
        for (at, gateway) in gateways.iter().enumerate() {
            let prompt = format!("conversation {} ", (at + turn) % 3).repeat(40 * turn);
            gateway.ask(&prompt).await;
            gateway
                .chat(&chat_body(&prompt, true))
                .await
                .bytes()
                .await
                .expect("a stream");
        }
        pace(Duration::from_millis(150)).await;
    }
}

/// Returns titles and queries of all panels.
fn panel_queries() -> Vec<(String, String)> {
    let dashboard: Value = serde_json::from_str(DASHBOARD).expect("JSON");
    let top = dashboard["panels"].as_array().expect("panels");
    let inner = top.iter().filter_map(|row| row["panels"].as_array());
    let queries = top.iter().chain(inner.flatten()).flat_map(|panel| {
        let title = panel["title"].as_str().expect("a title").to_owned();
        let targets = panel["targets"].as_array().cloned().unwrap_or_default();
        targets.into_iter().map(move |target| {
            (
                title.clone(),
                target["expr"].as_str().expect("PromQL").to_owned(),
            )
        })
    });
    let filled = |expr: String| {
        expr.replace("$job", "covey")
            .replace("$instance", ".*")
            .replace("$__rate_interval", "30s")
    };
    queries.map(|(title, expr)| (title, filled(expr))).collect()
}

async fn all_rules_are_healthy(prometheus: &Prometheus) {
    let groups = prometheus.api("rules", &[]).await["groups"]
        .as_array()
        .expect("groups")
        .clone();
    let rules: Vec<Value> = groups
        .iter()
        .flat_map(|group| group["rules"].as_array().expect("rules").clone())
        .collect();
    let shipped = RULES.matches("- alert: ").count() + RULES.matches("- record: ").count();
    assert_eq!(rules.len(), shipped);
    let unhealthy: Vec<_> = rules.iter().filter(|rule| rule["health"] != "ok").collect();
    assert!(unhealthy.is_empty(), "{unhealthy:#?}");
    eprintln!("{} rules loaded, all healthy", rules.len());
}

async fn every_panel_has_data(prometheus: &Prometheus) {
    let queries = panel_queries();
    for (title, expr) in &queries {
        if [INCIDENTS, SHADOW_GAIN].contains(&title.as_str()) {
            assert!(prometheus.query(expr).await.is_empty(), "{title}");
            continue;
        }
        if !MAY_BE_EMPTY.iter().any(|name| expr.contains(name)) {
            prometheus.until_some(title, expr).await;
        }
        for Sample { labels, .. } in prometheus.query(expr).await {
            let wide = ["instance", "peer", "worker"].map(|name| labels.get(name));
            assert!(wide.iter().flatten().count() <= 1, "{title}: {labels}");
        }
    }
    eprintln!("{} queries of the dashboard were answered", queries.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_real_prometheus_reports_convergence_and_a_killed_gateway() {
    let mesh = Mesh::new().unwrap();
    let worker = Served::start(&[&format!("--model={MODEL}")]).await;
    let engine = Publisher::start().await;
    let settings = Process::settings("gateway", &[worker.engine.url()]).with(&[
        "limits.health_interval = '200ms'",
        "limits.probe_interval = '500ms'",
        // The requests of this test exceed the capacity, so that there is a watermark.
        "engines.capacity_tokens = 8000",
        ADMISSION_CONTROL,
        &format!("w0.events = '{}'", engine.endpoint),
    ]);
    let gateways = Process::members(&mesh, 3, &settings).await;
    let targets: Vec<&str> = gateways
        .iter()
        .map(|gateway| gateway.admin.as_str())
        .collect();
    let prometheus = Prometheus::start(&targets, &fast_rules()).await;

    let took = prometheus
        .until("three targets are up", "sum(up{job=\"covey\"}) == 3", 1)
        .await;
    eprintln!("three targets up after {took:?}");
    let took = prometheus
        .until(
            "all are converged",
            "covey_mesh_verdict{verdict=\"converged\"} == 1",
            3,
        )
        .await;
    eprintln!("three gateways converged after another {took:?}");

    prometheus
        .until_some(
            "two of them read the worker's events",
            "sum(covey_feed_state) == 2",
        )
        .await;
    publish(engine);
    prometheus
        .until_some(
            "both readers have the whole cache",
            "sum(covey_feed_state{state=\"exact\"}) == 2",
        )
        .await;

    traffic(&gateways).await;
    // The upper limit finds a wrong unit: the usual value is a few milliseconds. A busy moment leaves the window again.
    let quantile = "histogram_quantile(0.99, sum by (le) (rate(covey_mesh_propagation_seconds_bucket[30s]))) > 0";
    let p99 = async || Some(prometheus.query(quantile).await.first()?.value);
    let p99 = until_read("a plausible p99", p99, |p99| {
        p99.is_some_and(|seconds| seconds < 1.0)
    })
    .await;
    eprintln!(
        "propagation p99 by Prometheus: {:.1} ms",
        p99.unwrap() * 1e3
    );
    prometheus
        .until(
            "the recording rule has a value",
            "covey:propagation_seconds:p99 > 0",
            1,
        )
        .await;
    // The latest scrape can be older than the last requests.
    let applied = "sum(covey_mesh_ops_received_total{use=\"applied\"}) >= 100";
    prometheus
        .until("the ops of peers are counted", applied, 1)
        .await;

    all_rules_are_healthy(&prometheus).await;
    every_panel_has_data(&prometheus).await;
    let firing = prometheus.query("ALERTS{alertstate='firing'}").await;
    assert!(firing.is_empty(), "alerts in a healthy mesh: {firing:?}");
    // A busy moment can make an alert pending.
    prometheus
        .until("a healthy mesh has no alert", "ALERTS", 0)
        .await;

    gateways[2].signal(Signal::KILL);
    one_alert_names_the_killed_gateway(&prometheus).await;
}

async fn one_alert_names_the_killed_gateway(prometheus: &Prometheus) {
    let reports = "covey_incident_active{kind=\"gateway_silent\"} == 1";
    let took = prometheus.until("both peers report it", reports, 2).await;
    eprintln!("both peers report the incident {took:?} after kill -9");
    let alerts = "ALERTS{alertstate=\"firing\"}";
    prometheus.until_some("an alert fires", alerts).await;
    let alerts = prometheus.api("alerts", &[]).await;
    let [alert] = &alerts["alerts"].as_array().expect("alerts")[..] else {
        panic!("one cause must give one alert: {alerts}");
    };
    assert_eq!(alert["labels"]["alertname"], "CoveyGatewaySilent");
    assert_eq!(alert["annotations"]["where"], "g2");
    let queries = panel_queries();
    let panel = queries.iter().find(|(title, _)| title == INCIDENTS);
    let (title, expr) = panel.expect("the panel exists");
    prometheus.until(title, expr, 1).await;
}
