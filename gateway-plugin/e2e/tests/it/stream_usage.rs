//! A token quota uses the engine's counts, even if the client streams without asking for them.

use serde_json::{Value, json};

use crate::kit::*;

const KEY: &str = "key-0123456789abcdef";
const USAGE: &str =
    r#"data: {"choices":[],"usage":{"prompt_tokens":5000,"completion_tokens":3000}}"#;

fn script(request: &Recorded) -> Vec<Step> {
    let body: Value = serde_json::from_slice(&request.body).unwrap();
    let mut events = delta("hi") + &finish("stop");
    if body["stream_options"]["include_usage"] == true {
        events += &format!("{USAGE}\n\n");
    }
    events += "data: [DONE]\n\n";

    // The cut lies within the usage chunk.
    let (first, rest) = events.split_at(events.len() - 30);
    vec![
        sse_head_chunked(),
        chunk(first),
        chunk(rest),
        raw("0\r\n\r\n"),
    ]
}

/// Streams one chat. Returns the options that the engine got, and whether the client got the usage.
async fn stream(dialect: Dialect, key_settings: &str, options: Value) -> (Value, bool) {
    let worker = FakeWorker::start(script).await;
    worker.state().dialect = dialect;
    worker.state().names = vec![MODEL];
    let key = secret();
    replace_file(&key.path, KEY);
    let keys = format!(
        "keys = [{{ name = 'a', file = {:?}{key_settings} }}]",
        key.path
    );
    let gateway = gateway(&[&worker], &[&keys]).await;
    until_described(&worker).await;

    let mut body = chat_body("hi", true);
    if !options.is_null() {
        body["stream_options"] = options;
    }
    let (status, text) = text_of(gateway.post(CHAT).bearer_auth(KEY).json(&body)).await;
    let without_usage = text.replace(&format!("{USAGE}\n\n"), "");
    assert_eq!(
        (status, without_usage),
        (200, delta("hi") + &finish("stop") + "data: [DONE]\n\n")
    );

    let mut sent: Value = serde_json::from_slice(&worker.requests().last().unwrap().body).unwrap();
    if sent["stream_options"]["include_usage"] == true {
        let labels = [("tenant", "a"), ("source", "reported")];
        until_metric(
            &gateway,
            "covey_gateway_tenant_output_tokens_total",
            &labels,
            3_000.0,
        )
        .await;
    }
    (sent["stream_options"].take(), text.contains(USAGE))
}

#[tokio::test]
async fn the_engine_is_asked_for_the_usage_which_only_a_client_that_asked_gets() {
    let asked = json!({"include_usage": true});
    for quota in [
        ", tokens_per_minute = 100000",
        ", tokens_per_minute = 100000, isolate = true",
    ] {
        for options in [
            Value::Null,
            json!({}),
            json!({"include_usage": false}),
            json!({"include_usage": "no"}),
        ] {
            assert_eq!(
                stream(Dialect::Vllm, quota, options).await,
                (asked.clone(), false)
            );
        }
        assert_eq!(
            stream(Dialect::Vllm, quota, asked.clone()).await,
            (asked.clone(), true)
        );
    }
}

#[tokio::test]
async fn other_keys_and_other_engines_get_the_request_as_it_is() {
    assert_eq!(
        stream(Dialect::Vllm, "", Value::Null).await,
        (Value::Null, false)
    );
    let quota = ", tokens_per_minute = 100000";
    assert_eq!(
        stream(Dialect::Plain, quota, Value::Null).await,
        (Value::Null, false)
    );
}
