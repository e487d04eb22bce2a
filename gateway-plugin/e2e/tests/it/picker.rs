//! Endpoint pickers, called as Envoy calls them. Some cases are those of the hermetic tests of llm-d's picker, with
//! their numbers.

mod endpoints_max;
mod envoy;
mod hostile;
mod prefill;
mod zones;

use covey::WorkerSpec;
use covey_gateway::picker::messages::{BodyMode, HttpTrailers, Part, Reply, ServingStatus};
use tonic::Code;

use self::envoy::{Envoy, SUBSET, changed_headers, head, headers, health, piece, selected};
use crate::kit::*;
use crate::trace::Recording;

async fn workers(count: usize) -> Vec<FakeWorker> {
    let mut workers = Vec::new();
    for _ in 0..count {
        workers.push(FakeWorker::start(|_| vec![chat_json("unused")]).await);
    }
    workers
}

async fn picker(workers: &[FakeWorker], extra: &[&str]) -> TestGateway {
    let urls: Vec<String> = workers.iter().map(FakeWorker::url).collect();
    let extra: Vec<&str> = ["--secure-serving=false"]
        .iter()
        .chain(extra)
        .copied()
        .collect();
    let picker = picker_at(&urls, &extra).await;
    picker.ready().await;
    picker
}

fn long_chat(word: &str) -> Vec<u8> {
    chat_body(&format!("{word} ").repeat(1_000), true)
        .to_string()
        .into_bytes()
}

#[tokio::test]
async fn a_subset_limits_the_endpoints_and_an_empty_one_is_an_error() {
    let workers = workers(3).await;
    let picker = picker(&workers, &[]).await;
    let [_, _, third] = [0, 1, 2].map(|nth: usize| workers[nth].address.to_string());
    let body = long_chat("subset");
    let all = Envoy::new(&picker)
        .await
        .request(&body, None)
        .await
        .expect("workers");
    assert!(all.len() > 1, "no fallbacks: {all:?}");
    // Cases 11 and 12.
    assert_eq!(
        Envoy::new(&picker).await.request(&body, Some(&third)).await,
        Ok(vec![third])
    );
    assert_eq!(
        Envoy::new(&picker)
            .await
            .request(&body, Some("192.168.1.99:8000"))
            .await,
        Err(503)
    );
    // Case 15: a request without a body.
    assert!(Envoy::new(&picker).await.request(b"", None).await.is_ok());
}

/// Hazard: a healthy worker outside the subset causes 503 for a subset whose workers are ready, but fail their health
/// checks.
#[tokio::test]
async fn health_is_ignored_if_the_subset_has_no_healthy_worker() {
    let workers = workers(3).await;
    let picker = picker(&workers, &[]).await;
    workers[0].state().health = 503;
    until("the worker is down", || {
        picker
            .router()
            .fleet_snapshot()
            .workers()
            .filter(|worker| worker.health().is_down())
            .count()
            == 1
    })
    .await;
    let [down, up] = [0, 1].map(|nth: usize| workers[nth].address.to_string());
    let body = long_chat("down");
    assert_eq!(
        Envoy::new(&picker)
            .await
            .request(&body, Some(&format!("{down},{up}")))
            .await,
        Ok(vec![up])
    );
    assert_eq!(
        Envoy::new(&picker).await.request(&body, Some(&down)).await,
        Ok(vec![down])
    );
}

#[tokio::test]
async fn follow_ups_go_to_the_endpoint_that_served_the_conversation() {
    let workers = workers(3).await;
    let picker = picker(&workers, &[]).await;
    let body = long_chat("served");
    let mut envoy = Envoy::new(&picker).await;
    let endpoints = envoy.request(&body, None).await.expect("workers");
    assert_eq!(
        picker.placements(),
        0,
        "a placement before a worker has the request"
    );
    // Envoy could not reach the first endpoint.
    envoy.respond("200", Some(&endpoints[1])).await;
    for _ in 0..5 {
        let mut envoy = Envoy::new(&picker).await;
        assert_eq!(
            envoy.request(&body, None).await.expect("workers")[0],
            endpoints[1]
        );
        envoy.respond("200", None).await;
    }
}

#[tokio::test]
async fn a_trace_has_the_requests_of_a_picker() {
    let workers = workers(1).await;
    let picker = picker(&workers, &[]).await;
    let recording = Recording::start(&[&picker.running.admin_listen().to_string()], &[]).await;
    let mut envoy = Envoy::new(&picker).await;
    let body = long_chat("traced");
    envoy.request(&body, None).await.expect("workers");
    envoy.respond("200", None).await;
    drop(envoy);
    recording.interrupt();
    let requests = recording.finish().await.requests;
    assert_eq!((requests.len(), requests[0].status), (1, 200));
    assert!(requests[0].blocks.len() > 20 && requests[0].ttft_us.is_some());
}

#[tokio::test]
async fn a_failed_request_leaves_no_placement() {
    let workers = workers(2).await;
    let picker = picker(&workers, &[]).await;
    let mut envoy = Envoy::new(&picker).await;
    envoy
        .request(&long_chat("failed"), None)
        .await
        .expect("workers");
    envoy.respond("500", None).await;
    // The client disconnects before the response.
    let mut gone = Envoy::new(&picker).await;
    gone.request(&long_chat("gone"), None)
        .await
        .expect("workers");
    drop(gone);
    until("the requests end", || {
        picker.running.gateway().counters().in_flight() == 0
    })
    .await;
    assert_eq!(picker.placements(), 0);
}

/// Envoy buffers 1 MiB by default, and gRPC libraries accept 4 MiB.
#[tokio::test]
async fn a_prompt_of_20_mb_passes_in_both_modes() {
    let workers = workers(2).await;
    let picker = picker(&workers, &[]).await;
    let body = chat_body(&"long ".repeat(4_000_000), true)
        .to_string()
        .into_bytes();
    assert!(Envoy::new(&picker).await.request(&body, None).await.is_ok());
    let mut envoy = Envoy::new(&picker).await;
    envoy
        .send_with(head(false), None, Some(BodyMode::Buffered))
        .await;
    let Some(Reply::RequestHeaders(reply)) = envoy.reply().await.reply else {
        panic!("not a head")
    };
    assert_eq!(
        reply.response, None,
        "Envoy sends the body after this reply"
    );
    envoy.send(Part::RequestBody(piece(&body, true))).await;
    let reply = envoy.reply().await;
    assert!(selected(&reply).is_ok());
    let Some(Reply::RequestBody(reply)) = reply.reply else {
        panic!("not a body")
    };
    assert_eq!(
        reply.response.expect("changes").body_mutation,
        None,
        "the body stays in Envoy"
    );
}

#[tokio::test]
async fn a_body_that_ends_with_trailers_is_complete() {
    let workers = workers(1).await;
    let picker = picker(&workers, &[]).await;
    let mut envoy = Envoy::new(&picker).await;
    envoy.send(head(false)).await;
    envoy.send(Part::RequestBody(piece(b"{}", false))).await;
    envoy.send(Part::RequestTrailers(HttpTrailers {})).await;
    assert_eq!(
        selected(&envoy.reply().await),
        Ok(vec![workers[0].address.to_string()])
    );
    let Some(Reply::RequestBody(_)) = envoy.reply().await.reply else {
        panic!("not a body")
    };
    let Some(Reply::RequestTrailers(_)) = envoy.reply().await.reply else {
        panic!("not trailers")
    };
}

#[tokio::test]
async fn a_full_picker_answers_429_and_one_without_workers_503() {
    let workers = workers(1).await;
    let picker = picker(&workers, &["limits.requests = 1"]).await;
    let mut first = Envoy::new(&picker).await;
    assert!(first.request(&long_chat("first"), None).await.is_ok());
    assert_eq!(
        Envoy::new(&picker)
            .await
            .request(&long_chat("second"), None)
            .await,
        Err(429)
    );
    drop(first);
    until("the first request ends", || {
        picker.running.gateway().counters().in_flight() == 0
    })
    .await;
    assert!(
        Envoy::new(&picker)
            .await
            .request(&long_chat("third"), None)
            .await
            .is_ok()
    );
    let gateway = picker.running.gateway();
    until("the third request ends", || {
        gateway.counters().in_flight() == 0
    })
    .await;
    let mut config = covey::Config::clone(&gateway.router().config());
    config.workers[0].is_drained = true;
    gateway
        .covey()
        .reconfigure(config)
        .expect("a valid configuration");
    assert_eq!(
        Envoy::new(&picker)
            .await
            .request(&long_chat("not ready"), None)
            .await,
        Err(503)
    );
}

/// Hazard: a worker that was added on a gateway has a host name. Envoy uses another worker than the one that gets the
/// placement.
#[tokio::test]
async fn a_worker_without_an_address_is_never_selected() {
    let workers = workers(2).await;
    let picker = picker(&workers[..1], &["engines.allowed_networks = ['127.0.0.1']"]).await;
    let covey = picker.running.gateway().covey();
    let spec = WorkerSpec::parse(&format!(
        "named=http://localhost:{}",
        workers[1].address.port()
    ))
    .expect("a worker");
    let named = spec.id.clone();
    covey.add_worker(spec).expect("no conflict");
    let mut in_flight = Vec::new();
    for nth in 0..8 {
        let mut envoy = Envoy::new(&picker).await;
        assert_eq!(
            envoy.request(&long_chat(&nth.to_string()), None).await,
            Ok(vec![workers[0].address.to_string()])
        );
        in_flight.push(envoy);
    }
    assert_eq!(
        covey
            .router()
            .worker(&named)
            .expect("it was added")
            .local_load()
            .requests,
        0
    );
}

/// Case 13.
#[tokio::test]
async fn a_request_for_an_unknown_model_gets_404() {
    let workers = workers(1).await;
    let picker = picker(&workers, &[]).await;
    let body = br#"{"max_tokens":100,"model":"unknown","prompt":"text","temperature":0}"#;
    assert_eq!(
        Envoy::new(&picker).await.request(body, None).await,
        Err(404)
    );
}

/// Hazard: a client uses the test header to reach a worker that Envoy does not allow.
#[tokio::test]
async fn the_test_header_limits_the_endpoints_unless_envoy_sends_a_subset() {
    let workers = workers(3).await;
    let picker = picker(&workers, &["--conformance-testing"]).await;
    let [named, allowed] = [0, 1].map(|nth: usize| workers[nth].address.to_string());
    for (key, expected) in [
        (None, &named),
        (Some("other-key"), &named),
        (Some(SUBSET), &allowed),
    ] {
        let mut envoy = Envoy::new(&picker).await;
        let head = Part::RequestHeaders(headers(&[("test-epp-endpoint-selection", &named)], true));
        envoy
            .send_with(
                head,
                key.map(|key| ("envoy.lb.subset_hint", key, allowed.as_str())),
                None,
            )
            .await;
        assert_eq!(
            selected(&envoy.reply().await),
            Ok(vec![expected.clone()]),
            "{key:?}"
        );
    }
}

/// Case 17.
#[tokio::test]
async fn a_response_that_cannot_be_read_is_passed_on_unchanged() {
    let workers = workers(1).await;
    let picker = picker(&workers, &[]).await;
    let mut envoy = Envoy::new(&picker).await;
    envoy
        .request(&long_chat("unreadable"), None)
        .await
        .expect("workers");
    let head = headers(
        &[(":status", "200"), ("content-type", "application/json")],
        false,
    );
    envoy.send(Part::ResponseHeaders(head)).await;
    let Some(Reply::ResponseHeaders(_)) = envoy.reply().await.reply else {
        panic!("not a head")
    };
    envoy
        .send(Part::ResponseBody(piece(b"no JSON {", true)))
        .await;
    let Some(Reply::ResponseBody(reply)) = envoy.reply().await.reply else {
        panic!("not a body")
    };
    let mutation = reply
        .response
        .and_then(|response| response.body_mutation)
        .expect("a piece");
    assert_eq!(mutation.streamed_response, Some(piece(b"no JSON {", true)));
}

#[tokio::test]
async fn health_is_reported_under_the_names_of_the_extension() {
    let workers = workers(1).await;
    let picker = picker(&workers, &[]).await;
    for service in [
        "",
        "inference-extension",
        "envoy.service.ext_proc.v3.ExternalProcessor",
        "liveness",
        "readiness",
    ] {
        assert_eq!(
            health(picker.running.listen(), service).await,
            Ok(ServingStatus::Serving),
            "{service}"
        );
    }
    assert_eq!(
        health(picker.running.listen(), "other").await,
        Err(Code::NotFound)
    );
    workers[0].state().health = 503;
    until("the worker is down", || {
        picker
            .router()
            .fleet_snapshot()
            .workers()
            .filter(|worker| worker.health().is_down())
            .count()
            == 1
    })
    .await;
    assert_eq!(
        health(picker.running.listen(), "readiness").await,
        Ok(ServingStatus::NotServing)
    );
    assert_eq!(
        health(picker.running.listen(), "liveness").await,
        Ok(ServingStatus::Serving)
    );
}

/// Hazard: the port without TLS accepts the calls of Envoy.
#[tokio::test]
async fn the_health_port_serves_only_health_checks() {
    let workers = workers(1).await;
    let picker = picker_at(&[workers[0].url()], &[]).await;
    let address = picker.running.health_listen().expect("a picker");
    assert_eq!(
        health(address, "liveness").await,
        Ok(ServingStatus::Serving)
    );
    assert_eq!(Envoy::at(address).await.err(), Some(Code::Unimplemented));
}

#[tokio::test]
async fn endpoints_and_their_fallbacks_have_the_model_and_room_for_the_prompt() {
    let engines = FakeWorker::fleet(&["a", "a", "b", "b"]).await;
    engines[0].state().context_tokens = 2_048;
    engines[3].state().adapters = vec!["sql"];
    let picker = picker_at(&urls(&engines), &["--secure-serving=false", NO_MODELS]).await;
    picker.ready().await;
    futures_util::future::join_all(engines.iter().map(until_described)).await;
    let address = |nth: &usize| engines[*nth].address.to_string();
    let cases: [(_, _, &[usize]); 4] = [
        ("a", 200, &[0, 1]),
        ("a", 3_000, &[1]),
        ("b", 200, &[2, 3]),
        ("sql", 200, &[3]),
    ];
    for (model, tokens, eligible) in cases {
        let eligible: Vec<String> = eligible.iter().map(address).collect();
        for number in 0..10 {
            let body = chat(model, number, tokens).to_string();
            let mut envoy = Envoy::new(&picker).await;
            let endpoints = envoy.request(body.as_bytes(), None).await.expect("workers");
            assert!(
                endpoints.iter().all(|one| eligible.contains(one)),
                "{model}, {tokens} tokens: {endpoints:?}"
            );
            envoy.respond("200", None).await;
        }
    }
    let unknown = chat("c", 0, 200).to_string();
    assert_eq!(
        Envoy::new(&picker)
            .await
            .request(unknown.as_bytes(), None)
            .await,
        Err(404)
    );
}

#[tokio::test]
async fn each_request_counts_once_by_its_model_however_it_ends() {
    let workers = workers(2).await;
    let picker = picker(&workers, &[]).await;
    let body = long_chat("counted");
    let mut retried = Envoy::new(&picker).await;
    let endpoints = retried.request(&body, None).await.expect("workers");
    retried.respond("200", Some(&endpoints[1])).await;
    let mut aborted = Envoy::new(&picker).await;
    aborted.request(&body, None).await.expect("workers");
    let mut rejected = Envoy::new(&picker).await;
    assert_eq!(
        rejected.request(&body, Some("192.168.1.99:8000")).await,
        Err(503)
    );
    drop((retried, aborted, rejected));
    for status in ["200", "499", "503"] {
        let labels = [("model", MODEL), ("status", status)];
        until_metric(&picker, "covey_model_requests_total", &labels, 1.0).await;
    }
}

#[tokio::test]
async fn the_query_of_a_websocket_selects_the_pool() {
    let workers = workers(2).await;
    let picker = picker(
        &workers,
        &[NO_MODELS, "w0.models = ['a']", "w1.models = ['org/b']"],
    )
    .await;
    let [a, b] = [0, 1].map(|nth: usize| Ok(vec![workers[nth].address.to_string()]));
    for (model, expected) in [("a", a), ("org%2Fb", b), ("c", Err(404))] {
        let path = format!("/v1/realtime?model={model}");
        let pairs = [
            (":method", "GET"),
            (":path", &path),
            ("connection", "Upgrade"),
            ("upgrade", "websocket"),
        ];
        let mut envoy = Envoy::new(&picker).await;
        envoy
            .send(Part::RequestHeaders(headers(&pairs, true)))
            .await;
        assert_eq!(selected(&envoy.reply().await), expected);
    }
}
