//! Requests that the gateway answers itself, and requests without a model.

use covey_gateway::http::Fault;
use serde_json::json;

use crate::kit::*;

#[tokio::test]
async fn a_request_without_a_model_uses_the_first_one() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    assert_eq!(gateway.chat(&json!({"messages": []})).await.status(), 200);
}

#[tokio::test]
async fn without_a_reachable_worker_the_error_is_temporary_and_contains_no_address() {
    let gateway = gateway_at(&["http://127.0.0.1:1".to_owned()], &[]).await;
    until("the worker is down", || {
        gateway
            .router()
            .fleet_snapshot()
            .workers()
            .all(|worker| worker.health().is_down())
    })
    .await;
    let (status, error) = error_of(gateway.chat(&chat_body("x", false)).await).await;
    assert_eq!((status, error["code"].as_str()), (503, Some("no_worker")));
    assert!(!error.to_string().contains("127.0.0.1"), "{error}");
    assert!(gateway.faults(Fault::NoWorker) >= 1);
}

#[tokio::test]
async fn requests_beyond_the_limit_are_rejected_with_the_time_for_a_retry() {
    let worker = FakeWorker::start(|_| vec![Step::Await, chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &["limits.requests = 1"]).await;
    let (first, second) = (chat_body("x", false), chat_body("y", false));
    let refused = async {
        until("the first is in flight", || worker.requests().len() == 1).await;
        let response = gateway.chat(&second).await;
        assert_eq!(header(&response, "retry-after"), "1");
        assert_eq!(error_of(response).await.0, 429);
        worker.release(1);
    };
    let (response, ()) = tokio::join!(gateway.chat(&first), refused);
    assert_eq!(response.status(), 200);
}
