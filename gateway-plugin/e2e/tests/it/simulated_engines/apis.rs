//! The simulated worker's Messages and Responses APIs, behind a gateway.

use serde_json::{Value, json};

use crate::kit::*;

/// Returns the events of a stream, and checks that each is named after its type.
fn events(stream: &str) -> Vec<Value> {
    let parse = |event: &str| {
        let (name, data) = event.split_once("\ndata: ").unwrap();
        let data: Value = serde_json::from_str(data).unwrap();
        assert_eq!(name.strip_prefix("event: "), data["type"].as_str());
        data
    };
    stream.split_terminator("\n\n").map(parse).collect()
}

fn kinds(events: &[Value]) -> String {
    let mut kinds = Vec::from_iter(events.iter().map(|event| event["type"].as_str().unwrap()));
    kinds.dedup();
    kinds.join(" ")
}

async fn send(gateway: &TestGateway, path: &str, body: &Value) -> String {
    let (status, text) = text_of(gateway.post(path).json(body)).await;
    assert_eq!(status, 200, "{text}");
    gateway.until_placed().await;
    text
}

async fn fleet() -> (Vec<Served>, TestGateway) {
    let engines = Served::fleet(3, |_| "--model=demo".to_owned()).await;
    let urls = Vec::from_iter(engines.iter().map(|served| served.engine.url()));
    let gateway = gateway_at(&urls, &[NO_MODELS]).await;
    gateway.ready().await;
    (engines, gateway)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follow_up_in_the_messages_api_hits_the_cache() {
    let (_engines, gateway) = fleet().await;
    let question = "word ".repeat(800);
    let mut body = json!({"model": "demo", "max_tokens": 40, "system": "Be brief.",
        "messages": [{"role": "user", "content": question}]});
    let first: Value = serde_json::from_str(&send(&gateway, "/v1/messages", &body).await).unwrap();
    assert_eq!(
        (&first["stop_reason"], &first["usage"]["output_tokens"]),
        (&json!("max_tokens"), &json!(40))
    );
    let counted = send(&gateway, "/v1/messages/count_tokens", &body).await;
    assert_eq!(
        counted,
        json!({"input_tokens": first["usage"]["input_tokens"]}).to_string()
    );

    body["stream"] = true.into();
    body["covey_script"] = json!({"answer": "grün und blau"});
    body["messages"] = json!([
        {"role": "user", "content": [{"type": "text", "text": question, "cache_control": {"type": "ephemeral"}}]},
        {"role": "assistant", "content": first["content"]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": "ok"}]},
    ]);
    let events = events(&send(&gateway, "/v1/messages", &body).await);
    assert_eq!(
        kinds(&events),
        "message_start content_block_start content_block_delta content_block_stop message_delta message_stop"
    );
    let text = String::from_iter(
        events
            .iter()
            .filter_map(|event| event["delta"]["text"].as_str()),
    );
    let last = &events[events.len() - 2];
    assert_eq!(
        (&*text, &last["delta"]["stop_reason"]),
        ("grün und blau", &json!("end_turn"))
    );
    assert!(
        last["usage"]["cache_read_input_tokens"].as_u64() > first["usage"]["input_tokens"].as_u64(),
        "{last}"
    );

    let (status, error) =
        text_of(gateway.post("/v1/messages").json(&json!({"messages": []}))).await;
    assert_eq!(
        (
            status,
            &serde_json::from_str::<Value>(&error).unwrap()["type"]
        ),
        (400, &json!("error"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follow_up_in_the_responses_api_hits_the_cache() {
    let (_engines, gateway) = fleet().await;
    let question = "word ".repeat(800);
    let mut body = json!({"model": "demo", "max_output_tokens": 40, "instructions": "Be brief.", "input": question});
    let first: Value = serde_json::from_str(&send(&gateway, "/v1/responses", &body).await).unwrap();
    assert_eq!(
        (&first["status"], &first["usage"]["output_tokens"]),
        (&json!("incomplete"), &json!(40))
    );

    body["stream"] = true.into();
    body["max_output_tokens"] = Value::Null;
    body["input"] = json!([
        {"role": "user", "content": [{"type": "input_text", "text": question}]},
        first["output"][0],
        {"type": "function_call_output", "call_id": "1", "output": "ok"},
    ]);
    let events = events(&send(&gateway, "/v1/responses", &body).await);
    assert_eq!(
        kinds(&events).replace("response.", ""),
        "created in_progress output_item.added content_part.added output_text.delta output_text.done \
         content_part.done output_item.done completed"
    );
    assert!(
        events
            .iter()
            .enumerate()
            .all(|(number, event)| event["sequence_number"] == number)
    );

    let last = &events[events.len() - 1]["response"];
    let text = String::from_iter(events.iter().filter_map(|event| event["delta"].as_str()));
    assert_eq!(last["output"][0]["content"][0]["text"], text);
    let cached = last["usage"]["input_tokens_details"]["cached_tokens"].as_u64();
    assert!(cached > first["usage"]["input_tokens"].as_u64(), "{last}");
}
