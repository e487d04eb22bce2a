//! Problems that look like a lack of capacity, or like no problem at all, are named by their real cause.

use std::time::Duration;

use covey_status::Incident;
use serde_json::json;

use crate::kit::*;

fn doctor(gateway: &Process) -> String {
    output_of(&mut covey(&["doctor", "--admin", &gateway.admin])).1
}

async fn incidents(gateway: &Process) -> Vec<Incident> {
    let mut report = gateway.json("/doctor").await;
    serde_json::from_value(report["incidents"].take()).expect("incidents")
}

fn find<'a>(incidents: &'a [Incident], kind: &str) -> Option<&'a Incident> {
    incidents.iter().find(|incident| incident.kind == kind)
}

/// Sends one chat request after another, until the gateway's incidents satisfy `holds`. Returns those incidents.
async fn chat_until(
    gateway: &Process,
    prompt: impl Fn(usize) -> String,
    holds: impl FnMut(&Vec<Incident>) -> bool,
) -> Vec<Incident> {
    let mut sent = 0;
    let send_and_read = async || {
        sent += 1;
        let body = chat_body(&prompt(sent), false);
        text_of(gateway.post(CHAT).json(&body)).await;
        incidents(gateway).await
    };
    until_read("the incidents", send_and_read, holds).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ranks_that_are_not_addressed_are_named_in_the_log_and_by_doctor() {
    let engines = Served::fleet(3, |_| "--data-parallel-size=4".to_owned()).await;
    let settings = Served::settings("gateway", &engines)
        .with(&["w1.data_parallel = 2", "w2.data_parallel = 4"]);

    // With three gateways, one does not scrape the engine itself.
    let mesh = Mesh::new().unwrap();
    for gateway in Process::members(&mesh, 3, &settings).await {
        let names_both = |text: &String| {
            text.contains("4 data-parallel ranks, which Covey does not address")
                && text.contains("4 data-parallel ranks, of which Covey addresses only 2")
        };
        let report = until_read("the warnings", async || doctor(&gateway), names_both).await;
        let log = until_read("the log", async || gateway.child.log(), names_both).await;

        for text in [report, log] {
            assert_eq!(text.matches("`data_parallel = 4`").count(), 2, "{text}");
        }
    }
}

/// Hazard: a chat template inserts the time after the system prompt, and the operator is told to buy more GPUs.
#[tokio::test(flavor = "multi_thread")]
async fn histories_that_are_never_cached_are_not_blamed_on_capacity() {
    // Only the system prompt is ever cached, and every response is too slow for the SLO.
    let usage = json!({
        "prompt_tokens": 4_000,
        "completion_tokens": 1,
        "prompt_tokens_details": {"cached_tokens": 512},
    });
    let body = json!({"choices": [{"message": {"content": "hi"}}], "usage": usage}).to_string();
    let worker = FakeWorker::start(move |_| {
        let pause = Step::Pause(Duration::from_millis(30));
        vec![pause, reply("200 OK", "application/json", &body)]
    })
    .await;
    let slo = "slo = { ttft = '1ms', tpot = '1ms' }";
    let gateway = Process::start(&worker, &[slo]).await;

    // Each conversation has three turns. Its first one hits the system prompt, as predicted.
    let prompt = |number: usize| {
        let history = format!("{:07} ", number / 3).repeat(1_744);
        format!("{}{history}", "rule".repeat(512))
    };
    let kinds = ["overload", "predictions_wrong"];
    let has_both = |all: &Vec<Incident>| kinds.iter().all(|kind| find(all, kind).is_some());
    let incidents = chat_until(&gateway, prompt, has_both).await;

    for kind in kinds {
        let action = &find(&incidents, kind).unwrap().action;
        let causes = ["room", "chat template", "`data_parallel`"];
        assert!(causes.iter().all(|it| action.contains(it)), "{action}");
    }
    for incident in &incidents {
        let action = incident.action.to_lowercase();
        assert!(!action.contains("add workers") && !action.contains("admission"));
    }

    let snapshot = gateway.json("/api/snapshot").await;
    let causes = &snapshot["results"]["miss_causes"];
    assert_eq!(causes["evicted"], 0.0, "{causes}");
    assert!(causes["unexpected"].as_f64() > Some(0.5), "{causes}");
}

/// These clients never pause, so their prompts are still cached when they are routed, and evicted while they wait.
#[tokio::test(flavor = "multi_thread")]
async fn thrashing_caches_get_the_advice_to_turn_on_admission_control() {
    let thrash = async |flag: &str, kind: &str| {
        let engine = Served::start(&["--cache-tokens=8000", flag, "--decode-step-ms=10"]).await;
        let engines = [engine];
        let gateway = Process::launch(covey(&[]), &Served::settings("gateway", &engines)).await;
        let _agents = Agents::start(&[gateway.url("")], "demo", 24, 4_000);

        let has_incident = |all: &Vec<Incident>| find(all, kind).is_some();
        let incidents = until_read(kind, async || incidents(&gateway).await, has_incident).await;
        let action = &find(&incidents, kind).unwrap().action;
        assert!(action.contains("`admission_control`"), "{action}");
        assert!(!format!("{incidents:?}").contains("chat template"));
    };

    tokio::join!(
        thrash("--id=w0", "cache_misses"),
        thrash("--omit-cached-tokens", "cache_hits_lost"),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_majority_is_named_by_an_incident_and_by_doctor() {
    let workers = FakeWorker::fleet(&[MODEL; 5]).await;
    for worker in &workers[..3] {
        let error = reply("500 Internal Server Error", "text/plain", "broken");
        worker.state().response = Some(vec![error]);
    }
    let gateway = Process::for_workers(&Vec::from_iter(&workers), &[]).await;

    let names_all = |all: &Vec<Incident>| {
        find(all, "worker_failing").is_some_and(|it| it.summary.starts_with("3 workers "))
    };
    let incidents = chat_until(&gateway, |number| format!("question {number}"), names_all).await;
    let location = &find(&incidents, "worker_failing").unwrap().location;
    assert!(location.starts_with("w0, w1, w2,"), "{location}");

    let report = doctor(&gateway);
    for number in 0..5 {
        let is_failing = report.contains(&format!("worker w{number}: fails requests"));
        assert_eq!(is_failing, number < 3, "{report}");
    }
}
