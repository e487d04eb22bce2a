//! What operators change on a running mesh, and how they find out what is wrong with it.

use std::fs::{self, File};

use covey_status::IncidentKind;
use serde_json::json;

use crate::kit::*;

/// Waits for an incident of this kind, and returns the summaries of all such incidents.
async fn until_incidents(gateway: &Process, kind: IncidentKind, count: usize) -> Vec<String> {
    let summaries = async || {
        let incidents = report(gateway).1.assessment.incidents.into_iter();
        let matching = incidents.filter(|incident| incident.kind == kind.name());
        matching
            .map(|incident| incident.summary)
            .collect::<Vec<_>>()
    };
    until_read(kind.name(), summaries, |found| found.len() >= count).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_replaces_a_dead_seed() {
    let workers = FakeWorker::fleet(&[MODEL]).await;
    let mesh = Mesh::new().unwrap();
    let base = Process::settings("gateway", &urls(&workers));
    let [seed, survivor, replacement] =
        ["seed", "survivor", "replacement"].map(|name| mesh.add_member(name));
    let dead = Process::launch(covey(&[]), &base.clone().with(&[&seed])).await;
    let survivor_settings = base.clone().with(&[&survivor]);
    let survivor = Process::launch(covey(&[]), &survivor_settings).await;
    until_converged(&[&dead, &survivor]).await;

    // The replacement knows no peer, so only the survivor's new seed can bring the two together.
    drop(dead);
    let new_seeds = Mesh::seeds(&mesh.addresses()[2..]);
    let replacement = Process::launch(covey(&[]), &base.with(&[&replacement, &new_seeds])).await;
    let reply = survivor
        .reload_with(&survivor_settings.with(&[&new_seeds]))
        .await;
    assert_eq!(reply, r#"{"needs_restart":[]}"#);
    until_converged(&[&survivor, &replacement]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_changes_the_log_and_shows_what_waits_for_a_restart() {
    let workers = FakeWorker::fleet(&[MODEL]).await;
    let settings = Process::settings("gateway", &urls(&workers));
    let gateway = Process::launch(covey(&[]), &settings).await;

    let changes = "log.access = true\nlog.format = 'json'\nlog.filter = 'info,covey::decision=debug'\nlimits.connect_timeout = '9s'";
    let reply = gateway
        .reload_with(&settings.clone().with(&[changes, "decisions = 1"]))
        .await;
    assert_eq!(reply, r#"{"needs_restart":["decisions"]}"#);
    gateway.ask("hi").await;
    for target in [
        r#""target":"covey::access""#,
        r#""target":"covey::decision""#,
    ] {
        until(target, || gateway.child.log().contains(target)).await;
    }

    let is_shown = |command| {
        output_of(&mut covey(&[command, "--admin", &gateway.admin]))
            .1
            .contains("need a restart")
    };
    assert!(is_shown("status") && is_shown("doctor"));
    assert_eq!(
        gateway
            .metric("covey_gateway_settings_awaiting_restart")
            .await,
        1.0
    );

    gateway.reload_with(&settings).await;
    assert!(!is_shown("status"));
    assert_eq!(
        gateway
            .metric("covey_gateway_settings_awaiting_restart")
            .await,
        0.0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_differs_is_reported_within_a_zone() {
    let workers = FakeWorker::fleet(&[MODEL, MODEL]).await;
    let mesh = Mesh::new().unwrap();
    let odd = format!("aliases.fast = '{MODEL}'\nengines.allowed_networks = ['127.0.0.0/8']");
    let mut gateways = Vec::new();
    for (name, zone, extra) in [
        ("odd", "eu", &*odd),
        ("b", "eu", ""),
        ("c", "eu", "log.access = true"),
        ("far", "us", "decisions = 9"),
    ] {
        let settings = [&*mesh.add_member(name), &format!("zone = '{zone}'"), extra];
        gateways.push(Process::at(&urls(&workers[..1]), &settings).await);
    }

    let mut summaries = until_incidents(&gateways[3], IncidentKind::SettingsDiffer, 2).await;
    summaries.sort();
    assert_eq!(summaries.len(), 2, "{summaries:?}");
    for (summary, setting) in summaries
        .iter()
        .zip(["aliases", "engines.allowed_networks"])
    {
        let start =
            format!("The setting `{setting}` differs between gateways in zone eu: odd has 1 entry");
        assert!(summary.starts_with(&start), "{summary}");
    }

    let reply = workers_command(&gateways[0], &["add", &workers[1].url(), "--zone=eu"]);
    assert!(
        reply.contains("outside engines.allowed_networks on ") && !reply.contains("will use it"),
        "{reply}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_cold_start_the_model_whose_workers_stay_down_is_named_without_traffic() {
    let mut workers = FakeWorker::fleet(&["healthy", "missing"]).await;
    let mut gateway = Process::at(&urls(&workers), &[NO_MODELS, "state_dir = 'state'"]).await;
    let file = gateway.child.path("state/models.json");
    // Later releases must be able to read this format.
    let expected = r#"{"w0":["healthy"],"w1":["missing"]}"#;
    until("the models are saved", || {
        fs::read_to_string(&file).is_ok_and(|text| text == expected)
    })
    .await;

    gateway.child.kill();
    workers.pop().unwrap().state().is_stopped = true;
    gateway.child.restart().unwrap();
    gateway.listening().await;
    let summaries = until_incidents(&gateway, IncidentKind::NoWorker, 1).await;
    assert!(
        summaries.len() == 1 && summaries[0].contains("missing"),
        "{summaries:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_counts_under_the_requested_model_and_made_up_names_are_bounded() {
    let healthy = FakeWorker::serving("healthy").await;
    let dead = format!("http://{}", free_address().unwrap());
    let gateway = Process::at(&[healthy.url(), dead], &[NO_MODELS]).await;

    let is_reported = async || {
        for (model, status) in [("healthy", 200), ("missing", 503)] {
            assert_eq!(gateway.chat(&chat(model, 0, 10)).await.status(), status);
        }
        report(&gateway).1.assessment.incidents
    };
    let incidents = until_read("an incident", is_reported, |incidents| {
        !incidents.is_empty()
    })
    .await;
    let blames_missing =
        |incident: &covey_status::Incident| incident.summary.contains("requests for model missing");
    assert!(incidents.iter().all(blames_missing), "{incidents:?}");

    for number in 0..100 {
        gateway
            .chat(&chat(&format!("made-up-{number}"), 0, 10))
            .await;
    }
    let has_rest = |report: &covey_gateway::admin::MeshReport| {
        report
            .assessment
            .models
            .iter()
            .any(|model| model.name == "*")
    };
    let report = until_read("the counts", async || report(&gateway).1, has_rest).await;
    assert!(report.assessment.models.len() <= 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metrics_port_shows_no_requests_and_changes_nothing() {
    let worker = FakeWorker::serving(MODEL).await;
    let address = free_address().unwrap();
    let gateway = Process::start(&worker, &[&format!("metrics_listen = '{address}'")]).await;
    let url = |path| format!("http://{address}{path}");

    for path in ["/metrics", "/healthz", "/readyz"] {
        assert_eq!(
            status_of(client().get(url(path)).header("host", "gateway.internal")).await,
            200,
            "{path}"
        );
    }
    for path in [
        "/",
        "/mesh",
        "/doctor",
        "/decisions",
        "/api/requests",
        "/api/snapshot",
        "/mesh/state",
    ] {
        assert_eq!(status_of(client().get(url(path))).await, 404, "{path}");
    }
    for path in ["/reload", "/trace", "/workers/drain", "/workers/disable"] {
        assert_eq!(
            status_of(client().post(url(path)).json(&json!({"worker": "w0"}))).await,
            404,
            "{path}"
        );
    }
    workers_command(&gateway, &["drain", "w0"]);
}

#[test]
fn the_check_fails_for_what_would_stop_a_start() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    File::create(path("huge"))
        .unwrap()
        .set_len(4 << 30)
        .unwrap();
    let assert_refused = |mut command: std::process::Command, reason: &str| {
        let (code, _, err) = output_of(command.current_dir(dir.path()));
        assert!(
            code == Some(2) && err.contains(reason),
            "{reason}: {code:?} {err}"
        );
    };

    for (text, reason) in [
        ("", "the file is empty"),
        ("\u{feff}\r\n", "the file is empty"),
        (
            "keys = [{ name = 'a', file = 'huge' }]",
            "larger than 4 MiB",
        ),
        ("admin.token_file = '/dev/zero'", "larger than 4 MiB"),
        (
            "tls = { cert_file = 'huge', key_file = 'huge' }",
            "larger than 4 MiB",
        ),
        ("state_dir = 'huge/state'", "state_dir"),
        ("metrics_listen = '192.0.2.1:9180'", "cannot listen"),
    ] {
        fs::write(path("covey.toml"), text).unwrap();
        assert_refused(covey(&["gateway", "--check"]), reason);
        assert_refused(
            covey(&[
                "gateway",
                "--listen=127.0.0.1:0",
                "--admin-listen=127.0.0.1:0",
            ]),
            reason,
        );
    }

    assert_refused(covey(&["gateway", "--check", "huge"]), "larger than 64 MiB");
    assert_refused(
        covey(&["workers", "drain", "w0", "--token-file", "huge"]),
        "larger than 4 MiB",
    );
    assert_refused(covey_sim(&["run", "huge"]), "larger than 64 MiB");
}
