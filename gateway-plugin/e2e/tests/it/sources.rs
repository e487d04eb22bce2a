//! The three sources of coverage through real gateways: what requests add to them, and what they must not add.

use serde_json::{Value, json};

use crate::kit::*;

/// Starts gateways in one mesh, and waits until they have converged.
async fn members(
    count: usize,
    workers: &[&FakeWorker],
    mesh: &Mesh,
    extra: &[&str],
) -> Vec<TestGateway> {
    let mut gateways: Vec<TestGateway> = Vec::new();
    for nth in 0..count {
        let member = mesh.add_member(&format!("g{nth}"));
        gateways.push(gateway(workers, &[&[&*member], extra].concat()).await);
    }
    for gateway in &gateways {
        gateway.ready().await;
        let link = gateway.router().link();
        until("all gateways and workers are known", || {
            let has_peers = link.view().gateways() as usize == count;
            has_peers && !link.is_stale() && link.records().len() == workers.len()
        })
        .await;
    }
    gateways
}

fn blocks(gateway: &TestGateway) -> u64 {
    gateway.mesh().status().blocks
}

/// I14.
#[tokio::test(flavor = "multi_thread")]
async fn prompts_that_the_engine_rejects_or_fails_change_no_coverage_on_any_gateway() {
    let (mesh, worker) = (
        Mesh::new().unwrap(),
        FakeWorker::start(|_| vec![chat_json_for(500, "hi")]).await,
    );
    let capacity = ["engines.capacity_tokens = 12000"];
    let gateways = members(2, &[&worker], &mesh, &capacity).await;
    let conversation = |nth| chat(MODEL, nth, 500);
    for nth in 0..20 {
        worker_of(&gateways[0], &conversation(nth)).await;
    }
    let has_all = |gateway: &TestGateway| blocks(gateway) >= 20 * 7;
    until("all have the placements", || gateways.iter().all(has_all)).await;
    let error = r#"{"error":{"message":"the prompt is too long"}}"#;
    worker.set_script(move |request| {
        let body: Value = serde_json::from_slice(&request.body).expect("JSON");
        let failed = Step::Send(format!("data: {error}\n\n{DONE}").into());
        match body["stream"].as_bool() {
            Some(true) => vec![sse_head(), failed],
            Some(false) | None => vec![
                Step::Await,
                reply("400 Bad Request", "application/json", error),
            ],
        }
    });
    for nth in 0..120 {
        let (gateway, large) = (&gateways[nth % 2], chat(MODEL, 100 + nth, 13_000));
        if nth >= 100 {
            let response = gateway.chat(&streamed(large)).await;
            response.bytes().await.expect("a stream");
            continue;
        }
        let reject = async {
            until("the worker has it", || worker.requests().len() > 20 + nth).await;
            assert_eq!(gateways[0].placements() + gateways[1].placements(), 20);
            worker.release(1);
        };
        let (response, ()) = tokio::join!(gateway.chat(&large), reject);
        assert_eq!(response.status(), 400);
    }
    assert_eq!(gateways[0].placements() + gateways[1].placements(), 20);
    worker.set_script(|_| vec![chat_json_for(500, "hi")]);
    for (nth, gateway) in (0..20).zip(gateways.iter().cycle()) {
        let response = gateway.chat(&conversation(nth)).await;
        assert_eq!(header(&response, "x-covey-outcome"), "hit", "{nth}");
    }
}

/// The follow-up is sent before the first response, so only the pending prompt can show its worker.
#[tokio::test(flavor = "multi_thread")]
async fn another_gateway_finds_a_prompt_that_has_no_response_yet() {
    let mesh = Mesh::new().unwrap();
    let start = || FakeWorker::start(|_| vec![Step::Await, chat_json_for(0, "hi")]);
    let workers = [start().await, start().await, start().await, start().await];
    let gateways = members(2, &workers.each_ref(), &mesh, &[]).await;
    let first = chat(MODEL, 1, 4_000);
    let mut next = first.clone();
    let messages = next["messages"].as_array_mut().expect("messages");
    messages.push(json!({"role": "user", "content": "And?"}));
    let received = || workers.each_ref().map(|worker| worker.requests().len());
    let release = async {
        until("both were sent", || received().iter().sum::<usize>() == 2).await;
        workers.iter().for_each(|worker| worker.release(2));
    };
    let follow_up = async {
        let link = gateways[1].router().link();
        until("it has arrived", || link.index_snapshot().has_pending()).await;
        worker_of(&gateways[1], &next).await
    };
    let (first, next, ()) = tokio::join!(worker_of(&gateways[0], &first), follow_up, release);
    assert_eq!(first, next);
    for gateway in &gateways {
        let link = gateway.router().link();
        until("it has ended", || !link.index_snapshot().has_pending()).await;
    }
}
