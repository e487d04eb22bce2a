//! Data-parallel ranks with one address: the header that selects a rank, and the health that all ranks share.

use covey_gateway::http::Fault;

use crate::kit::*;

#[tokio::test]
async fn the_gateway_replaces_the_clients_header_for_the_rank() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(
        &[&worker],
        &["w0.data_parallel = 3", "policy = 'round-robin'"],
    )
    .await;
    let mut seen = Vec::new();
    for _ in 0..6 {
        let request = gateway.post(CHAT).header(RANK, "7");
        let response = response_of(request.body(chat_body("x", false).to_string())).await;
        seen.push(header(&response, "x-covey-worker").to_owned());
    }
    let sent: Vec<_> = worker
        .requests()
        .iter()
        .map(|request| request.header(RANK).map(str::to_owned))
        .collect();
    let named = |name: &String| {
        if name == "w0" {
            "0".to_owned()
        } else {
            name.replace("w0#", "")
        }
    };
    assert_eq!(
        sent,
        seen.iter()
            .map(|name| Some(named(name)))
            .collect::<Vec<_>>()
    );
    for name in ["w0", "w0#1", "w0#2"] {
        assert_eq!(
            seen.iter().filter(|seen| *seen == name).count(),
            2,
            "{seen:?}"
        );
    }
    assert!(
        worker
            .requests()
            .iter()
            .all(|request| request.head.to_lowercase().matches(RANK).count() == 1)
    );
}

#[tokio::test]
async fn an_engine_with_one_rank_gets_no_header_for_it() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    for flags in [&[][..], &["w0.data_parallel = 1"]] {
        let gateway = gateway(&[&worker], flags).await;
        let response = gateway.chat(&chat_body("x", false)).await;
        assert_eq!(header(&response, "x-covey-worker"), "w0");
        let last = worker.requests().pop().expect("a request");
        assert_eq!(last.header(RANK), None);
        // The client's header is forwarded like any other.
        let request = gateway.post(CHAT).header(RANK, "7");
        assert_eq!(
            status_of(request.body(chat_body("x", false).to_string())).await,
            200
        );
        assert_eq!(
            worker.requests().pop().expect("a request").header(RANK),
            Some("7")
        );
    }
}

#[tokio::test]
async fn all_ranks_of_a_dead_address_are_unhealthy_and_no_request_fails() {
    let alive = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let urls = ["http://127.0.0.1:1".to_owned(), alive.url()];
    let flags = [
        "w0.data_parallel = 4",
        "policy = 'round-robin'",
        "limits.health_interval = '1h'",
        // Without known models, the dead ranks would get no request at all.
        "w0.models = ['test-model']",
    ];
    let gateway = gateway_at(&urls, &flags).await;
    for _ in 0..6 {
        let response = gateway.chat(&chat_body(&"x".repeat(2_000), false)).await;
        assert_eq!(
            (
                response.status().as_u16(),
                header(&response, "x-covey-worker")
            ),
            (200, "w1")
        );
    }
    assert!(
        gateway.faults(Fault::Connect) <= 1,
        "unhealthy after the first failure"
    );
    let workers = gateway.workers();
    assert_eq!(
        workers
            .iter()
            .map(|worker| worker.health().is_up() == Some(false))
            .collect::<Vec<_>>(),
        [true, true, true, true, false]
    );
}

#[tokio::test]
async fn a_cache_size_without_a_rank_applies_to_each_rank() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &["w0.data_parallel = 2"]).await;
    let workers = gateway.workers();
    let probed = || workers.iter().all(|worker| worker.last_report().is_some());
    until("both are probed", probed).await;
    let capacities: Vec<_> = workers
        .iter()
        .map(|worker| {
            worker
                .last_report()
                .and_then(|probed| probed.capacity_tokens)
        })
        .collect();
    assert_eq!(capacities, [Some(120_000), Some(120_000)]);
    let page = gateway.page("/metrics").await;
    for name in ["w0", "w0#1"] {
        assert!(
            page.contains(&format!("covey_worker_up{{worker=\"{name}\"}} 1")),
            "{name}: {page}"
        );
    }
}
