//! Deeply nested JSON never overflows the gateway's stack, whether it comes in a request, inside a string, or echoed in
//! a response. The gateways are processes, because an overflow aborts the whole program.

use serde_json::json;

use crate::kit::*;

/// The deepest nesting that leaves room for an enclosing request within serde_json's limit of 128.
const PARSABLE_DEPTH: usize = 115;
/// Stands for the nested value in a request or response.
const PLACEHOLDER: &str = r#""NESTED""#;

fn in_arrays(inner: &str, depth: usize) -> String {
    "[".repeat(depth) + inner + &"]".repeat(depth)
}

/// Returns an object whose string serde_json parses again, with a new depth limit. Before version 1.0.157, the string
/// could hold another such object, without end ([RUSTSEC-2026-0650](https://rustsec.org/advisories/RUSTSEC-2026-0650)).
fn reparsed(layers: usize) -> String {
    (0..layers).fold("0".to_owned(), |inner, _| {
        // With the usual escapes, each layer would double the number of backslashes.
        let mut escaped = String::new();
        for character in in_arrays(&inner, PARSABLE_DEPTH).chars() {
            match character {
                '"' | '\\' => escaped += &format!("\\u{:04x}", u32::from(character)),
                _ => escaped.push(character),
            }
        }
        format!(r#"{{"$serde_json::private::RawValue":"{escaped}"}}"#)
    })
}

/// Returns values that are too deep to parse, and the deepest ones that are not.
fn nested_values() -> [String; 5] {
    [
        reparsed(150),
        in_arrays("0", 40_000),
        r#"{"a":"#.repeat(40_000) + "0" + &"}".repeat(40_000),
        in_arrays("0", PARSABLE_DEPTH),
        in_arrays(&reparsed(1), PARSABLE_DEPTH),
    ]
}

/// Returns a response of the Responses API that echoes `metadata`, as an event stream or as one object.
fn echo(metadata: &str, is_stream: bool) -> String {
    let message = json!({"type": "message", "content": [{"type": "output_text", "text": "hi"}]});
    let response = json!({"id": "resp_1", "status": "completed", "metadata": "NESTED", "output": [message],
        "usage": {"input_tokens": 9, "output_tokens": 1}});

    let body = if is_stream {
        let events = [
            json!({"type": "response.created", "response": {"id": "resp_1", "metadata": "NESTED"}}),
            json!({"type": "response.output_text.delta", "delta": "hi"}),
            json!({"type": "response.completed", "response": response}),
        ];
        events.map(|event| format!("data: {event}\n\n")).concat()
    } else {
        response.to_string()
    };
    body.replace(PLACEHOLDER, metadata)
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_that_the_engine_echoes_is_relayed_at_any_depth() {
    let worker = FakeWorker::start(|request| {
        let body = String::from_utf8_lossy(&request.body);
        let (start, metadata) = body.split_once(r#""metadata":"#).expect("metadata");
        let metadata = metadata.strip_suffix('}').expect("the last member");

        if start.contains(r#""stream":true"#) {
            vec![sse_head(), raw(&echo(metadata, true))]
        } else {
            vec![reply("200 OK", "application/json", &echo(metadata, false))]
        }
    })
    .await;
    let gateway = Process::start(&worker, &[]).await;

    for (index, metadata) in nested_values().iter().enumerate() {
        for is_stream in [false, true] {
            let body =
                json!({"model": MODEL, "input": "x", "stream": is_stream, "metadata": "NESTED"});
            let body = body.to_string().replace(PLACEHOLDER, metadata);
            let (status, text) = text_of(gateway.post("/v1/responses").body(body)).await;
            assert!(
                status == 200 && text == echo(metadata, is_stream),
                "value {index}, stream {is_stream}: {status} {text:.300}"
            );
        }
    }
    gateway.stop().await;
}

/// Returns the path and body of requests that have a nested value in a tool's schema, or in a call's `arguments`.
fn tool_requests(arguments: &str) -> [(&'static str, serde_json::Value); 4] {
    let user = json!({"role": "user", "content": "x"});
    let schema =
        json!({"type": "object", "properties": {"a": {"type": "string", "default": "NESTED"}}});
    let tool = json!({"type": "function", "function": {"name": "f", "parameters": schema}});
    let call =
        json!({"id": "c", "type": "function", "function": {"name": "f", "arguments": arguments}});
    let item =
        json!({"type": "function_call", "call_id": "c", "name": "f", "arguments": arguments});
    let block = json!({"type": "tool_use", "id": "c", "name": "f", "input": {"a": "NESTED"}});

    [
        (CHAT, json!({"messages": [user], "tools": [tool]})),
        (
            CHAT,
            json!({"messages": [user, {"role": "assistant", "content": "", "tool_calls": [call]}]}),
        ),
        ("/v1/responses", json!({"input": [user, item]})),
        (
            "/v1/messages",
            json!({"max_tokens": 9, "messages": [user, {"role": "assistant", "content": [block]}]}),
        ),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_and_their_arguments_pass_the_chat_template_at_any_depth() {
    let model = model_dir("chatml");
    let worker = FakeWorker::start(|_| Vec::new()).await;
    let tokenizer = format!("--tokenizer={}", model.path().display());
    let gateway = Process::start(&worker, &[&tokenizer, "tokens.block_tokens = 16"]).await;

    for (index, value) in nested_values().iter().enumerate() {
        let arguments = format!(r#"{{"a":{value}}}"#);

        // The gateway parses the generated call too, in order to predict the next turn.
        let events = [
            json!({"type": "content_block_start", "content_block": {"type": "tool_use", "id": "c", "name": "f"}}),
            json!({"type": "content_block_delta", "delta": {"type": "input_json_delta", "partial_json": arguments}}),
            json!({"type": "message_delta", "delta": {"stop_reason": "tool_use"}}),
            json!({"type": "message_stop"}),
        ];
        let stream = events.map(|event| format!("data: {event}\n\n")).concat();
        worker.set_script(move |request| match request.path() {
            "/v1/messages" => vec![sse_head(), raw(&stream)],
            _ => vec![chat_json("hi")],
        });

        for (path, mut body) in tool_requests(&arguments) {
            body["model"] = json!(MODEL);
            let body = body.to_string().replace(PLACEHOLDER, value);
            let (status, text) = text_of(gateway.post(path).body(body)).await;
            assert_eq!(status, 200, "value {index} at {path}: {text:.300}");
        }
    }
    gateway.stop().await;
}
