//! Requests of real clients: their chains, kinds and routing properties.

use covey_crdt::scope::Scope;
use serde_json::json;

use super::*;
use crate::response::Output;

/// Returns a text of some blocks.
fn long(word: &str) -> String {
    word.repeat(4 * BLOCK_BYTES as usize / word.len())
}

fn shared_blocks(one: &Request, other: &Request) -> usize {
    let pairs = one
        .prompt
        .key
        .chain()
        .iter()
        .zip(other.prompt.key.chain().iter());
    pairs.take_while(|(one, other)| one == other).count()
}

fn assert_continues(earlier: &Request, later: &Request) {
    let blocks = earlier.prompt.key.chain().len();
    assert!(earlier.prompt.is_scorable && blocks > 0);
    assert_eq!(shared_blocks(earlier, later), blocks);
}

fn with(mut body: Value, field: &str, value: Value) -> Value {
    body[field] = value;
    body
}

#[test]
fn the_tools_of_codex_are_part_of_the_view() {
    let tools = |name: &str| json!([{"type": "namespace", "name": name, "tools": [{"type": "function", "name": "f"}]}, {"type": "web_search"}]);
    let mut input = vec![
        json!({"type": "message", "role": "developer", "content": [{"type": "input_text", "text": long("rules")}]}),
    ];
    let codex = |input: &[Value], name| {
        read(
            Api::Responses,
            &json!({"instructions": "code", "input": input, "tools": tools(name), "prompt_cache_key": "s"}),
        )
    };
    let first = codex(&input, "n");
    input.push(
        json!({"type": "custom_tool_call", "call_id": "c", "name": "apply_patch", "input": "p"}),
    );
    input.push(json!({"type": "custom_tool_call_output", "call_id": "c", "output": long("done")}));
    assert_continues(&first, &codex(&input, "n"));
    assert_eq!(shared_blocks(&first, &codex(&input, "other")), 0);
    assert_eq!(
        (first.prompt.kind, first.session),
        (RequestKind::ResponsesTools, Some(xxh3_64(b"s")))
    );
    let without = read(Api::Responses, &json!({"input": "a", "tools": []}));
    assert_eq!(
        (without.prompt.kind, without.session),
        (RequestKind::Responses, None)
    );
}

#[test]
fn claude_code_keeps_its_chain_after_an_image_in_a_tool_result() {
    let claude = |messages: &[Value]| {
        let billing = format!("x-anthropic-billing-header: cch={}", messages.len());
        let system =
            json!([{"type": "text", "text": billing}, {"type": "text", "text": long("system")}]);
        read(
            Api::Messages,
            &json!({"messages": messages, "system": system}),
        )
    };
    let image =
        json!({"type": "image", "source": {"type": "base64", "data": "iVBO".repeat(64_000)}});
    let messages = [
        json!({"role": "user", "content": long("look")}),
        json!({"role": "assistant", "content": [{"type": "tool_use", "id": "c", "name": "Read", "input": {}}]}),
        json!({"role": "user", "content": [{"tool_use_id": "c", "type": "tool_result", "content": [image]}]}),
        json!({"role": "assistant", "content": "a cat"}),
        json!({"role": "user", "content": long("more")}),
    ];
    let turns = [1, 3, 5].map(|count| claude(&messages[..count]));
    assert_continues(&turns[0], &turns[1]);
    assert_continues(&turns[1], &turns[2]);
    assert_eq!(turns.map(|turn| turn.prompt.media_bytes), [0, 4_000, 4_000]);
}

#[test]
fn media_count_as_their_tokens() {
    let ask = |part: Value, question: &str| {
        read(
            Api::Chat,
            &json!({"messages": [{"role": "user", "content": [part, {"type": "text", "text": question}]}]}),
        )
    };
    let image = |url: &str| json!({"type": "image_url", "image_url": {"url": url}});
    let first = ask(image("https://example.org/cat.png"), "what?");
    assert_eq!(
        shared_blocks(&first, &ask(image("https://example.org/cat.png"), "why?")),
        4
    );
    assert_eq!(
        shared_blocks(&first, &ask(image("https://example.org/dog.png"), "what?")),
        0
    );
    let data = |bytes: usize| format!("data:;base64,{}", "A".repeat(bytes));
    for (part, tokens) in [
        (image("https://example.org/cat.png"), 256),
        (image(&data(256_000)), 1_000),
        (image(&data(2_000_000)), 4_096),
        (
            json!({"type": "input_audio", "input_audio": {"data": "UklG"}}),
            256,
        ),
        (
            json!({"type": "file", "file": {"file_data": data(256_000)}}),
            1_000,
        ),
        (json!({"type": "new", "screenshot": data(256_000)}), 1_000),
        (json!({"type": "new", "encrypted": "A".repeat(256_000)}), 0),
        (
            json!({"type": "document", "source": {"type": "text", "data": "short"}}),
            0,
        ),
    ] {
        let prompt = ask(part, "what?").prompt;
        assert_eq!(prompt.media_bytes, tokens * BYTES_PER_TOKEN);
        assert!((tokens..tokens + 40).contains(&prompt.tokens()), "{tokens}");
    }
}

#[test]
fn salts_and_adapters_separate_chains() {
    let scopes = [
        json!({}),
        json!({"cache_salt": "a"}),
        json!({"cache_salt": "b"}),
        json!({"extra_key": "c"}),
        json!({"extra_key": "d"}),
        json!({"lora_path": "a"}),
        json!({"cache_salt": "a", "extra_key": "c"}),
    ];
    let ids = json!(vec![7; 200]);
    for (block_tokens, field, prompt, count) in [
        (None, "text", json!(long("a")), 7),
        (None, "input_ids", ids.clone(), 7),
        // Engines' events have only one salt.
        (Some(16), "input_ids", ids, 6),
    ] {
        let (format, mut first_blocks) = (format(block_tokens), Vec::new());
        for scope in &scopes[..count] {
            let body = with(scope.clone(), field, prompt.clone()).to_string();
            let prompt = read_as(&format, Some(Api::SglangGenerate), body.as_bytes()).prompt;
            assert_eq!(prompt.kind == RequestKind::Salted, !first_blocks.is_empty());
            assert!(!first_blocks.contains(&prompt.key.chain()[0]), "{scope}");
            first_blocks.push(prompt.key.chain()[0]);
        }
    }
    let salted = |salt: Value| {
        read(
            Api::Completions,
            &json!({"prompt": long("a"), "cache_salt": salt}),
        )
    };
    assert_continues(&salted(json!("")), &salted(Value::Null));
}

#[test]
fn native_prompts_have_the_chains_of_completions() {
    let completion = read(Api::Completions, &json!({"prompt": long("a\n")}));
    let body = json!({"text": long("a\n"), "sampling_params": {"n": 3, "max_new_tokens": 9}, "stream": true});
    let native = read(Api::SglangGenerate, &body);
    assert_continues(&completion, &native);
    assert_eq!(
        (native.sequences, native.output_tokens, native.is_stream),
        (3, 9, true)
    );

    let (format, ids) = (format(Some(16)), Vec::from_iter(0..1_000_u32));
    let keyspace = format.token_keyspace.as_ref().expect("a block size");
    let scope = Scope {
        adapter: None,
        salt: Some("s"),
    };
    let expected = RequestKey::from_tokens(keyspace, &HashKey::ZERO, scope, &ids);
    for (api, body) in [
        (
            Api::Completions,
            json!({"prompt": [ids], "cache_salt": "s"}),
        ),
        (
            Api::SglangGenerate,
            json!({"input_ids": ids, "cache_salt": "s"}),
        ),
        (
            Api::VllmGenerate,
            json!({"token_ids": ids, "cache_salt": "s"}),
        ),
    ] {
        let request = read_as(&format, Some(api), format!("{body:#}").as_bytes());
        assert_eq!(
            request.prompt.engine_key().map(RequestKey::chain),
            Some(expected.chain())
        );
        assert_eq!(request.exact_tokens(), Some(1_000));
    }

    // SGLang separates these prompts, but its events do not.
    let [a, b] = ["a", "b"].map(|key| {
        let body = json!({"input_ids": ids, "cache_salt": "s", "extra_key": key}).to_string();
        read_as(&format, Some(Api::SglangGenerate), body.as_bytes()).prompt
    });
    assert!(a.engine_key().is_none());
    assert_ne!(a.key.chain()[0], b.key.chain()[0]);
    assert_ne!(a.key.chain()[0], expected.chain()[0]);
}

#[test]
fn native_media_follow_their_placeholders() {
    let generate = |text: &str, images: Value| {
        read(
            Api::SglangGenerate,
            &json!({"text": text, "image_data": images}),
        )
    };
    let mut text = long("hello");
    let plain = generate(&text, Value::Null);
    text += "<|vision_start|><|image_pad|><|vision_end|>what?";
    let one = generate(&text, json!("cat.png"));
    assert_continues(&plain, &one);
    assert!(shared_blocks(&one, &generate(&text, json!("dog.png"))) < one.prompt.key.chain().len());
    text += "a cat <|image_pad|>";
    assert_continues(&one, &generate(&text, json!(["cat.png", "dog.png"])));

    let ids = |image: &str| {
        read(
            Api::VllmGenerate,
            &json!({"token_ids": vec![7; 99], "features": {"mm_hashes": {"image": [image]}}}),
        )
    };
    assert_continues(&ids("a"), &ids("a"));
    assert_eq!(
        (shared_blocks(&ids("a"), &ids("b")), ids("a").exact_tokens()),
        (0, None)
    );
}

#[test]
fn token_ids_are_compared_without_a_block_size() {
    let first = read(Api::VllmGenerate, &json!({"token_ids": vec![7; 100]}));
    assert_eq!(
        (first.prompt.kind, first.exact_tokens()),
        (RequestKind::TokenIds, Some(100))
    );
    assert!(first.prompt.engine_key().is_none());
    let mut output = Output::for_api(Api::VllmGenerate);
    let response =
        json!({"choices": [{"index": 0, "token_ids": vec![7; 101], "finish_reason": "stop"}]});
    output.read(response.to_string().as_bytes(), true);
    let next = read(Api::VllmGenerate, &json!({"token_ids": vec![7; 200]}));
    assert_eq!(
        first.prompt.extended(&output.into_completion()),
        *next.prompt.key.chain()
    );
}

#[test]
fn a_batch_starts_with_its_first_prompt_and_counts_all_sequences() {
    for prompt in [json!(long("a")), json!(vec![7; 256])] {
        let batch = read(
            Api::Completions,
            &json!({"prompt": [prompt, prompt, prompt], "n": 2}),
        );
        assert_continues(&read(Api::Completions, &json!({"prompt": prompt})), &batch);
        assert_eq!(
            (batch.sequences, batch.prompt.tokens(), batch.exact_tokens()),
            (6, 768, None)
        );
    }
    for (fields, sequences) in [
        (json!({}), 1),
        (json!({"n": 64}), 64),
        (json!({"n": "2", "best_of": 5}), 5),
        (json!({"n": -3}), 1),
        (json!({"n": 1e30}), 1_024),
    ] {
        let body = with(fields, "messages", json!([{"role": "user"}]));
        assert_eq!(read(Api::Chat, &body).sequences, sequences, "{body}");
    }
}

#[test]
fn bodies_are_read_as_engines_read_them() {
    let plain = br#"{"messages":[{"role":"user","content":"b"}]}"#;
    let odd = b"\xef\xbb\xbf {\"messages\":[],\"top_p\":NaN,\"model\":\"x\",\"stream\":\"yes\",\"priority\":-2,
        \"messages\":[{\"content\":\"a\",\"role\":\"tool\",\"content\":\"b\",\"role\":\"user\"}],\"m\\u006fdel\":\"a\\/b\"}";
    assert_eq!(
        view_of_bytes(Api::Chat, odd),
        view_of_bytes(Api::Chat, plain)
    );
    let request = read_as(&format(None), Some(Api::Chat), odd);
    assert_eq!(
        (
            request.model.as_deref(),
            request.is_stream,
            request.priority
        ),
        (Some("a/b"), true, -2)
    );
}

#[test]
fn the_start_of_a_body_has_the_start_of_its_chain() {
    let body = json!({"messages": [{"role": "user", "content": long("ab").repeat(2)}]});
    let start = read_as(
        &format(None),
        Some(Api::Chat),
        &body.to_string().as_bytes()[..1_200],
    );
    assert_continues(&start, &read(Api::Chat, &body));
}

#[test]
fn only_requests_without_a_whole_conversation_are_routed_by_load() {
    let stored = read(
        Api::Responses,
        &json!({"input": "a", "previous_response_id": "resp_1"}),
    );
    assert_eq!(
        (stored.stored_response.as_deref(), stored.prompt.is_scorable),
        (Some("resp_1"), false)
    );
    assert!(
        read(
            Api::Responses,
            &json!({"input": "a", "previous_response_id": null})
        )
        .prompt
        .is_scorable
    );
    for (prompt, is_scorable) in [
        (json!({"a": 1}), true),
        (json!([1]), true),
        (json!([]), false),
        (Value::Null, false),
    ] {
        assert_eq!(
            read(Api::Completions, &json!({"prompt": prompt}))
                .prompt
                .is_scorable,
            is_scorable,
            "{prompt}"
        );
    }
    assert!(!read(Api::Chat, &json!([1])).prompt.is_scorable);
}
