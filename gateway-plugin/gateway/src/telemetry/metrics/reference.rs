//! Generates `docs/metrics.md` from a scrape that includes every optional metric. `make reference` writes the page.

#[path = "../../../../e2e/tests/it/reference/page.rs"]
mod markdown;

use std::collections::BTreeMap;
use std::path::Path;

use covey_status::{
    GatewayView, Headroom, ListedWorker, ModelView, ResultsView, TenantView, Verdict,
};

use super::*;
use crate::client_gate::ClientGate;
use crate::config::{Config, Settings};

/// Returns a snapshot in which every optional value is present.
fn snapshot() -> MeshSnapshot {
    let known = Some(1.0);
    let results = ResultsView {
        failed_ratio: known,
        goodput_ratio: known,
        cache_hit_ratio: known,
        ttft_p50_ms: known,
        ttft_p99_ms: known,
        tpot_ms: known,
        miss_causes: Some(Default::default()),
        time_ms: Some(Default::default()),
        ..Default::default()
    };
    let headroom = Some(Headroom {
        cheapest_worker: Some("w".to_owned()),
        ..Default::default()
    });

    let mut snapshot = MeshSnapshot {
        // A timestamp in the future keeps the snapshot from going stale.
        t_ms: u64::MAX,
        spillover_ratio: known,
        gateways: vec![GatewayView {
            group: Some(0),
            ..Default::default()
        }],
        models: vec![ModelView {
            results: results.clone(),
            headroom,
            ..Default::default()
        }],
        tenants: vec![TenantView {
            results: results.clone(),
            ..Default::default()
        }],
        workers: vec![ListedWorker {
            results: Some(results),
            ..Default::default()
        }],
        ..Default::default()
    };
    snapshot.verdict.state = Verdict::Converged;
    snapshot.network.last_recovery = Some(Default::default());
    snapshot
}

/// Starts a minimal gateway and returns its metrics in the Prometheus text format.
async fn scrape(state_dir: &Path) -> String {
    let file = format!(
        "state_dir = {state_dir:?}\nworkers = [{{ url = 'http://127.0.0.1:1', models = ['m'] }}]"
    );
    let config = Config::new(&Settings::parse(&file).expect("the example settings should parse"))
        .expect("the example settings should be valid");
    let covey = Arc::new(Covey::start(config.covey.clone()).expect("Covey should start"));

    let mut status = Status::clone(&*covey.mesh().fresh_status().await);
    status.clock_ahead_ms = Some(0);
    let telemetry = Telemetry::new(&config);
    telemetry.counters.count_spillovers("us", 1);
    let gate = ClientGate::new(&config, Arc::clone(&covey), Arc::default());

    to_prometheus_text(&text(Scrape {
        needs_restart: 0,
        telemetry: Arc::new(telemetry),
        lifecycle: Arc::new(Lifecycle::new(Arc::clone(&covey), Arc::new(gate))),
        budgets: Arc::new(Budgets::new(&config)),
        keys: vec![Arc::new(KeyUsage {
            name: "k".into(),
            counters: KeyCounters::default(),
        })],
        status: Arc::new(status),
        snapshot: Some(Arc::new(snapshot())),
        covey,
    }))
}

/// Returns a metric's label names, as recorded by the encoder or else parsed from its first sample.
fn labels(scrape: &str, name: &str) -> Vec<String> {
    let declared =
        page::LABELS.with_borrow(|all| all.get(name.trim_end_matches("_total")).cloned());
    declared.unwrap_or_else(|| {
        let mut samples = scrape
            .lines()
            .filter_map(|line| Some(line.strip_prefix(name)?.trim_start_matches("_sum")));
        let sample = samples.find(|rest| rest.starts_with(['{', ' ']));
        let pairs = sample
            .unwrap_or_else(|| panic!("the scrape needs a sample of {name}"))
            .split(['{', ',']);
        pairs
            .filter_map(|pair| Some(pair.split_once('=')?.0.to_owned()))
            .collect()
    })
}

/// Asserts that the scrape includes every metric name in the source files under `dir`, so that conditional metrics
/// cannot go undocumented.
fn assert_complete(scrape: &str, dir: &Path) {
    for entry in dir
        .read_dir()
        .expect("the source directory should be readable")
    {
        let path = entry
            .expect("the directory entry should be readable")
            .path();
        if path.is_dir() {
            assert_complete(scrape, &path);
            continue;
        }

        let source = std::fs::read_to_string(&path).expect("the source file should be readable");
        let code = source.split("mod tests {").next().unwrap_or_default();
        for name in code
            .split('"')
            .filter(|literal| matches!(literal.split_once('_'), Some(("covey" | "process", _))))
        {
            let name = name
                .replace("{subject}", "model")
                .replace("{name}", "failed_ratio");
            let has = |end| scrape.contains(&format!("# TYPE {name}{end} "));
            assert!(
                has("") || has("_total"),
                "the scrape lacks {name} of {path:?}"
            );
        }
    }
}

#[tokio::test]
async fn metrics() {
    let dir = tempfile::tempdir().expect("creating a temporary directory should succeed");
    let scrape = scrape(dir.path()).await;
    assert_complete(
        &scrape,
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("src/telemetry"),
    );

    let comments = |start| {
        scrape
            .lines()
            .filter_map(move |line| line.strip_prefix(start)?.split_once(' '))
    };
    let mut helps: BTreeMap<_, _> = comments("# HELP ").collect();
    let types: BTreeMap<_, _> = comments("# TYPE ").collect();

    markdown::check("metrics.md", |prefixes| {
        let section = helps.extract_if(.., |name, _| {
            prefixes.split(' ').any(|prefix| name.starts_with(prefix))
        });
        let rows = section.map(|(name, help)| {
            [
                format!("`{name}`"),
                types[name].to_owned(),
                labels(&scrape, name).join(", "),
                help.to_owned(),
            ]
        });
        markdown::table(["metric", "type", "labels", "meaning"], rows)
    });
    assert!(helps.is_empty(), "metrics.md has no section for {helps:?}");
}
