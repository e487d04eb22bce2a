//! Workers that fail, recover, or cannot be reached.

use covey_gateway::http::Fault;

use crate::kit::*;

#[tokio::test]
async fn a_dead_worker_fails_no_request_and_is_marked_unhealthy_immediately() {
    let alive = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let urls = ["http://127.0.0.1:1".to_owned(), alive.url()];
    let gateway = gateway_at(
        &urls,
        // Without known models, the dead worker would get no request at all.
        &[
            "policy = 'round-robin'",
            "limits.health_interval = '1h'",
            "w0.models = ['test-model']",
        ],
    )
    .await;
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
    let counters = gateway.running.gateway().counters();
    assert!(
        counters.retries.get() <= 1,
        "unhealthy after the first failure"
    );
    assert_eq!(counters.retries.get(), gateway.faults(Fault::Connect));
    assert_eq!(gateway.workers()[0].health().is_up(), Some(false));
    assert_eq!(gateway.placements(), 6, "only accepted requests are placed");
}

#[tokio::test]
async fn a_request_that_a_busy_worker_rejects_is_sent_to_another_one() {
    for status in ["429 Too Many Requests", "503 Service Unavailable"] {
        let busy =
            FakeWorker::start(move |_| vec![reply(status, "application/json", "{\"busy\":true}")])
                .await;
        let other = FakeWorker::start(|_| vec![chat_json("hi")]).await;
        let gateway = gateway(&[&busy, &other], &["policy = 'round-robin'"]).await;
        for _ in 0..4 {
            let response = gateway.chat(&chat_body(&"x".repeat(2_000), false)).await;
            assert_eq!(
                (
                    response.status().as_u16(),
                    header(&response, "x-covey-worker")
                ),
                (200, "w1"),
                "{status}"
            );
        }
        assert_eq!(
            gateway.placements(),
            4,
            "{status}: rejected requests are not placed"
        );
        let counters = gateway.running.gateway().counters();
        assert!(counters.retries.get() >= 1, "{status}");
        assert_eq!(counters.retries.get(), gateway.faults(Fault::Busy));
        assert_eq!(
            gateway.workers()[0].health().is_up(),
            Some(true),
            "busy is not down"
        );
    }
}

#[tokio::test]
async fn if_all_workers_are_busy_the_client_receives_the_last_response() {
    let busy = |_: &_| {
        vec![reply(
            "503 Service Unavailable",
            "application/json",
            "{\"busy\":true}",
        )]
    };
    let mut workers = Vec::new();
    for _ in 0..4 {
        workers.push(FakeWorker::start(busy).await);
    }
    let gateway = gateway(&workers.iter().collect::<Vec<_>>(), &[]).await;
    let response = gateway.chat(&chat_body("x", false)).await;
    assert_eq!(response.status(), 503);
    assert!(!header(&response, "x-covey-worker").is_empty());
    assert_eq!(response.text().await.expect("a body"), "{\"busy\":true}");
    assert_eq!(
        workers
            .iter()
            .map(|worker| worker.requests().len())
            .sum::<usize>(),
        3,
        "two more workers, and no others"
    );
    assert_eq!(gateway.placements(), 0);
}

#[tokio::test]
async fn a_gateway_without_live_workers_is_not_ready() {
    let workers = [
        FakeWorker::start(|_| vec![chat_json("hi")]).await,
        FakeWorker::start(|_| vec![chat_json("hi")]).await,
    ];
    let gateway = gateway(&[&workers[0], &workers[1]], &[]).await;
    gateway.ready().await;
    let down = |worker: usize| gateway.workers()[worker].health().is_up() == Some(false);
    let readyz = || async {
        let response = response_of(gateway.client.get(gateway.url("/readyz"))).await;
        (
            response.status().as_u16(),
            response.text().await.expect("a text"),
        )
    };
    workers[0].state().health = 503;
    until("the first is down", || down(0)).await;
    assert_eq!(
        readyz().await,
        (200, "ready\nwarning: 1 of 2 workers are down\n".to_owned())
    );
    workers[1].state().health = 503;
    until("the second is down", || down(1)).await;
    let (status, text) = readyz().await;
    assert!(
        status == 503 && text.starts_with("no worker can be used\n"),
        "{text}"
    );
}

#[tokio::test]
async fn a_probe_reads_start_time_and_capacity() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let probed = || gateway.workers()[0].last_report();
    until("it is probed", || probed().is_some()).await;
    let found = probed().expect("probed");
    assert_eq!(
        (found.boot_id.as_str(), found.capacity_tokens),
        ("1764400000.5", Some(120_000)),
        "{CAPACITY}"
    );
    worker.state().start_time = "1764499999.25";
    until("the restart is detected", || {
        probed().is_some_and(|found| found.boot_id == "1764499999.25")
    })
    .await;
}

/// Clients that bypass the gateways, and gateways without a connection, also send requests. Only the worker can report
/// them.
#[tokio::test]
async fn a_worker_that_is_busy_with_requests_of_others_gets_none() {
    let busy = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let other = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    busy.state().waiting = 40;
    // The gateway has a seed that does not reply.
    let mesh = Mesh::new().unwrap();
    let flags = [&mesh.add_member("a"), "--mesh-seeds=127.0.0.1:1"];
    let gateway = gateway(&[&busy, &other], &flags).await;
    let (router, worker) = (gateway.router(), &gateway.workers()[0]);
    until("its report is read", || {
        router.external_load(worker).requests == 40
    })
    .await;
    until("the gateway detects that it is alone", || {
        router.link().view().unreachable_share() > 0.0 && !router.link().is_stale()
    })
    .await;
    for nth in 0..8 {
        let prompt = format!("{nth} {}", "x".repeat(2_000));
        assert_eq!(
            header(
                &gateway.chat(&chat_body(&prompt, false)).await,
                "x-covey-worker"
            ),
            "w1"
        );
    }
    busy.state().waiting = 0;
    until("it is idle", || router.external_load(worker).requests == 0).await;
    let mut seen = false;
    for nth in 0..32 {
        let prompt = format!("later {nth} {}", "x".repeat(2_000));
        seen |= header(
            &gateway.chat(&chat_body(&prompt, false)).await,
            "x-covey-worker",
        ) == "w0";
    }
    assert!(seen, "it gets requests again");
}
