//! The gateway's own errors, in the form that the SDKs of OpenAI and Anthropic expect.

use std::time::Duration;

use serde_json::{Value, json};

use crate::kit::*;

#[tokio::test]
async fn errors_on_the_messages_api_have_the_format_of_anthropic() {
    let (worker, key) = (FakeWorker::serving(MODEL).await, secret());
    let keys = format!("keys = [{{ name = 'a', file = {:?} }}]", key.path);
    let gateway = gateway(&[&worker], &[&keys]).await;

    for path in ["/v1/messages", "/v1/messages/count_tokens?beta=true"] {
        for (key, status, kind, code) in [
            (
                "wrong".to_owned(),
                401,
                "authentication_error",
                "invalid_api_key",
            ),
            ("s".repeat(48), 404, "not_found_error", "model_not_found"),
        ] {
            let request = gateway.post(path).header("x-api-key", key);
            let response = response_of(request.json(&chat("other", 0, 9))).await;
            assert_eq!(response.status(), status);
            let id = header(&response, "request-id").to_owned();
            assert_eq!(id, header(&response, "x-request-id"));

            let body: Value = response.json().await.unwrap();
            let error = json!({"type": kind, "code": code, "message": body["error"]["message"].as_str().unwrap()});
            assert_eq!(
                body,
                json!({"type": "error", "error": error, "request_id": id})
            );
        }
    }

    let served = gateway
        .post("/v1/messages")
        .header("x-api-key", "s".repeat(48));
    let served = response_of(served.json(&chat(MODEL, 0, 9))).await;
    assert!(served.status() == 200 && !header(&served, "request-id").is_empty());
}

#[tokio::test]
async fn status_401_has_a_challenge_on_both_ports() {
    let (worker, key, token) = (FakeWorker::serving(MODEL).await, secret(), secret_of(b't'));
    let keys = format!("keys = [{{ name = 'a', file = {:?} }}]", key.path);
    let gateway = gateway(
        &[&worker],
        &[&keys, &format!("admin.token_file = {:?}", token.path)],
    )
    .await;

    for request in [gateway.post(CHAT), gateway.admin_post("/workers")] {
        let response = response_of(request).await;
        assert_eq!(response.status(), 401);
        assert!(header(&response, "www-authenticate").starts_with("Bearer "));
    }
}

#[test]
fn a_queued_request_is_rejected_before_the_sdks_time_out() {
    let timeouts = [
        covey::Config::new(Vec::new()).queue_timeout,
        covey_gateway::config::Settings::default()
            .limits
            .queue_timeout,
    ];
    assert!(
        timeouts
            .iter()
            .all(|timeout| *timeout <= Duration::from_secs(570))
    );
}
