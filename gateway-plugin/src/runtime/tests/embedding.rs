//! The calls of a gateway that embeds the router.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};

use super::*;
use crate::{Api, Failure, Policy};

#[tokio::test]
async fn a_setting_that_needs_a_restart_is_refused_by_its_name() {
    let engine = FakeEngine::start().await;
    let (covey, _) = start(config(&engine)).await;
    let mut new = config(&engine);
    (new.policy, new.waiting_max) = (Policy::Sticky, 1);
    let error = covey
        .reconfigure(new.clone())
        .expect_err("the policy differs");
    assert!(error.to_string().contains("policy cannot change"));
    assert_ne!(covey.router().config().waiting_max, 1);
    new.keep_fixed(&config(&engine));
    covey.reconfigure(new).expect("only a limit differs");
    assert_eq!(covey.router().config().waiting_max, 1);
    covey.leave().await;
}

#[tokio::test]
async fn a_large_request_has_its_session_and_one_call_reports_its_failure() {
    let engine = FakeEngine::start().await;
    let (covey, worker) = start(config(&engine)).await;
    let mut headers = HeaderMap::new();
    headers.insert("session-id", HeaderValue::from_static("s"));
    let body = Bytes::from(format!(r#"{{"prompt":"{}"}}"#, "a".repeat(1 << 20)));
    let request = covey.read(Some(Api::Completions), &headers, &body).await;
    assert!(request.session.is_some() && request.prompt.is_scorable);
    let mut dispatch = covey.dispatch(request);
    let lease = dispatch.lease().await.expect("a worker");
    assert_eq!(lease.target().url, engine.url);
    assert!(dispatch.retry(lease, Failure::Unreachable));
    assert!(worker.health().is_down() && worker.local_load().requests == 0);
}
