//! Requests with tools, items and parts that the gateway does not know.

use super::*;

/// Returns a text of about 450 tokens that occurs once.
fn long(name: &str) -> String {
    format!("{name}: {}", question(0))
}

/// Sends a conversation that grows by one element of `turns` at a time, with and without a tokenizer. Each element
/// contains one [`long`] text and at most one image, which the next turn must find.
async fn assert_turns_hit(path: &str, turns: &[Vec<Value>], request: impl Fn(Vec<Value>) -> Value) {
    let model = model_dir("chatml");
    let tokenizer = [
        "--tokenizer",
        model.path().to_str().expect("a path"),
        "tokens.block_tokens = 16",
    ];
    for flags in [&[][..], &tokenizer] {
        let worker = FakeWorker::start(|_| vec![chat_json_for(0, "hi")]).await;
        let gateway = gateway(&[&worker], flags).await;
        gateway.ready().await;
        let mut before = 0;
        for turn in 0..turns.len() {
            let predicted = send_to(&gateway, path, &request(turns[..=turn].concat())).await;
            let is_hit = turn == 0 || (before + 350..before + 800).contains(&predicted);
            assert!(
                is_hit,
                "turn {turn} with {flags:?}: {predicted} tokens after {before}"
            );
            before = predicted;
        }
    }
}

#[tokio::test]
async fn responses_with_unknown_tools_and_items_find_their_earlier_turns() {
    let tools = json!([{"type": "namespace", "name": "n", "tools": [{"type": "function", "name": "f"}]}, {"type": "web_search"}]);
    let reasoning =
        json!({"type": "reasoning", "summary": [{"type": "summary_text", "text": "hm"}]});
    let turns = [
        vec![json!({"role": "user", "content": long("a")})],
        vec![
            json!({"type": "custom_tool_call", "call_id": "c1", "name": "patch", "input": "x"}),
            json!({"type": "custom_tool_call_output", "call_id": "c1", "output": long("b")}),
        ],
        vec![
            reasoning,
            json!({"type": "local_shell_call", "action": {"command": ["echo", long("c")]}}),
        ],
        vec![
            json!({"type": "compaction", "encrypted_content": "QUJD".repeat(5_000)}),
            json!({"type": "function_call_output", "call_id": "c2", "output": {"result": long("d")}}),
        ],
        vec![json!({"role": "user", "content": "And?"})],
    ];
    assert_turns_hit(
        "/v1/responses",
        &turns,
        |input| json!({"model": MODEL, "tools": tools, "input": input}),
    )
    .await;
}

/// Marks the last part for caching, and replaces the other lists of one text by strings, as Claude Code does.
fn with_cache_control(mut messages: Vec<Value>) -> Vec<Value> {
    let (last, earlier) = messages.split_last_mut().expect("a message");
    last["content"][0]["cache_control"] = json!({"type": "ephemeral"});
    for message in earlier
        .iter_mut()
        .filter(|message| message["content"][0]["type"] == "text")
    {
        message["content"] = message["content"][0]["text"].take();
    }
    messages
}

#[tokio::test]
async fn messages_with_images_and_unknown_blocks_find_their_earlier_turns() {
    let user = |block: Value| json!({"role": "user", "content": [block]});
    let text = |name: &str| json!({"type": "text", "text": long(name)});
    let image =
        json!({"type": "image", "source": {"type": "base64", "data": "QUJD".repeat(5_000)}});
    let turns = [
        vec![user(
            json!({"type": "tool_result", "tool_use_id": "t1", "content": [image, text("a")]}),
        )],
        vec![
            user(json!({"type": "document", "source": {"type": "text", "data": long("b")}})),
            user(json!({"type": "x"})),
        ],
        vec![user(text("c"))],
        vec![user(
            json!({"type": "search_result", "content": [text("d")]}),
        )],
        vec![user(text("e"))],
    ];
    let request = |messages| json!({"model": MODEL, "messages": with_cache_control(messages)});
    assert_turns_hit("/v1/messages", &turns, request).await;
}

#[tokio::test]
async fn chats_with_unknown_tools_messages_and_parts_find_their_earlier_turns() {
    let user = |part: Value| json!({"role": "user", "content": [part]});
    let turns = [
        vec![user(json!({"type": "event", "body": long("a")}))],
        vec![
            json!({"role": "assistant", "reasoning": {"steps": []}}),
            user(json!({"type": "text", "text": long("b")})),
        ],
        vec![user(json!({"type": "text", "text": "And?"}))],
    ];
    let request = |messages: Vec<Value>| {
        let mut tool = json!({"type": "web_search"});
        if messages.len() == 1 {
            tool["cache_control"] = json!({"type": "ephemeral"});
        }
        json!({"model": MODEL, "tools": [tool], "messages": with_cache_control(messages)})
    };
    assert_turns_hit("/v1/chat/completions", &turns, request).await;
}
