//! Conversations with several turns: lookups find the prompts and responses of earlier turns.

use serde_json::{Value, json};

use crate::kit::*;

/// A prompt of about 1,500 tokens.
fn long_prompt() -> String {
    (0..1_000).map(|i| format!("word{i} ")).collect()
}

/// Waits until the replica covers `blocks` blocks or more.
async fn covered(gateway: &TestGateway, blocks: u64) {
    until("the replica covers the chain", || {
        gateway.mesh().status().blocks >= blocks
    })
    .await;
}

async fn next_turn(gateway: &TestGateway, first: &str, answer: Value) -> (String, u64, String) {
    let messages = json!([{"role": "user", "content": first}, answer, {"role": "user", "content": "and then?"}]);
    let response = gateway
        .chat(&json!({"model": MODEL, "messages": messages}))
        .await;
    let worker = header(&response, "x-covey-worker").to_owned();
    let outcome = header(&response, "x-covey-outcome").to_owned();
    (worker, predicted(&response), outcome)
}

#[tokio::test]
async fn the_next_turn_reaches_the_worker_that_has_the_first_one_and_its_response() {
    let answer = "answer ".repeat(300);
    let (first, again) = (answer.clone(), answer.clone());
    let workers = [
        FakeWorker::start(move |_| vec![chat_json_for(0, &first)]).await,
        FakeWorker::start(move |_| vec![chat_json_for(0, &again)]).await,
    ];
    let gateway = gateway(&[&workers[0], &workers[1]], &[]).await;
    gateway.ready().await;

    let prompt = long_prompt();
    let response = gateway.chat(&chat_body(&prompt, false)).await;
    assert_eq!(
        (predicted(&response), header(&response, "x-covey-outcome")),
        (0, "none")
    );
    let worker = header(&response, "x-covey-worker").to_owned();
    response.bytes().await.expect("a body");
    let bytes = (prompt.len() + answer.len()) as u64;
    covered(&gateway, bytes / 256).await;
    let (next, tokens, outcome) = next_turn(
        &gateway,
        &prompt,
        json!({"role": "assistant", "content": answer}),
    )
    .await;
    assert_eq!((next, outcome.as_str()), (worker, "hit"));
    assert!(
        tokens * 4 > bytes - 300 && tokens * 4 <= bytes + 300,
        "{tokens} tokens predicted of {bytes} bytes"
    );
}

#[tokio::test]
async fn in_shadow_mode_the_choice_of_the_mesh_is_reported_and_not_used() {
    let workers = [
        FakeWorker::start(|_| vec![chat_json_for(0, "a")]).await,
        FakeWorker::start(|_| vec![chat_json_for(0, "b")]).await,
    ];
    let gateway = gateway(
        &[&workers[0], &workers[1]],
        &["routing_mode = { '*' = 'shadow' }"],
    )
    .await;
    gateway.ready().await;

    let (prompt, mut used) = (long_prompt(), std::collections::BTreeSet::new());
    let first = gateway.chat(&chat_body(&prompt, false)).await;
    let holder = header(&first, "x-covey-worker").to_owned();
    first.bytes().await.expect("a body");
    covered(&gateway, prompt.len() as u64 / 256).await;
    for nth in 0..30 {
        let id = format!("r{nth}");
        let request = gateway
            .post(CHAT)
            .header("x-request-id", &id)
            .header("x-session-id", &id);
        let response = response_of(request.body(chat_body(&prompt, false).to_string())).await;
        assert_eq!(header(&response, "x-covey-outcome"), "off");
        used.insert(header(&response, "x-covey-worker").to_owned());
        let decision = gateway.json(&format!("/decisions/{id}")).await;
        let shadow = &decision["decisions"][0]["shadow"];
        assert!(
            shadow["predicted_tokens"].as_u64() > Some(1_000),
            "{decision}"
        );
        if nth == 0 {
            assert_eq!(shadow["worker"], *holder);
        }
    }
    assert_eq!(used.len(), 2, "the sessions decide, and not the holder");
    let metrics = gateway.page("/metrics").await;
    assert!(
        metrics.contains("covey_gateway_shadow_requests_total{outcome=\"other\"}"),
        "{metrics}"
    );
    let page = gateway.json("/mesh").await;
    assert_eq!(page["config"]["routing_mode"], json!({"*": "shadow"}));
}

#[tokio::test]
async fn a_streamed_tool_call_is_part_of_the_next_turns_prefix() {
    let call = |delta: Value| {
        format!(
            "data: {}\n\n",
            json!({"choices": [{"index": 0, "delta": {"tool_calls": [delta]}}]})
        )
    };
    let arguments = format!("{{\"path\":\"{}\"}}", "a/".repeat(600));
    let (head, tail) = arguments.split_at(500);
    let events = [
        delta("Let me look."),
        call(
            json!({"index": 0, "id": "call_1", "type": "function", "function": {"name": "read", "arguments": ""}}),
        ),
        call(json!({"index": 0, "function": {"arguments": head}})),
        call(json!({"index": 0, "function": {"arguments": tail}})),
        finish("tool_calls"),
        DONE.to_owned(),
    ];
    let worker = FakeWorker::start(move |_| {
        let events = events.iter().map(|event| Step::Send(event.clone().into()));
        std::iter::once(sse_head()).chain(events).collect()
    })
    .await;
    let gateway = gateway(&[&worker], &[]).await;
    gateway.ready().await;

    let prompt = long_prompt();
    gateway
        .chat(&chat_body(&prompt, true))
        .await
        .bytes()
        .await
        .expect("a stream");
    covered(&gateway, (prompt.len() + arguments.len()) as u64 / 256).await;
    let function = json!({"name": "read", "arguments": arguments});
    let answer = json!({"role": "assistant", "content": "Let me look.",
        "tool_calls": [{"id": "call_1", "type": "function", "function": function}]});
    let (_, tokens, outcome) = next_turn(&gateway, &prompt, answer).await;
    let bytes = (prompt.len() + arguments.len()) as u64;
    assert_eq!(outcome, "hit");
    assert!(
        tokens * 4 > bytes - 256,
        "{tokens} tokens predicted of {bytes} bytes"
    );
}

#[tokio::test]
async fn a_completion_continues_its_text() {
    let text = " more".repeat(300);
    let body =
        json!({"choices": [{"index": 0, "text": text, "finish_reason": "stop"}]}).to_string();
    let worker = FakeWorker::start(move |_| vec![reply("200 OK", "application/json", &body)]).await;
    let gateway = gateway(&[&worker], &[]).await;
    gateway.ready().await;

    let prompt = long_prompt();
    let send = |prompt: String| {
        let request = gateway.post("/v1/completions");
        request
            .body(json!({"model": MODEL, "prompt": prompt}).to_string())
            .send()
    };
    send(prompt.clone())
        .await
        .expect("answered")
        .bytes()
        .await
        .expect("a body");
    let bytes = (prompt.len() + text.len()) as u64;
    covered(&gateway, bytes / 256).await;
    let response = send(format!("{prompt}{text} and on"))
        .await
        .expect("answered");
    assert!(predicted(&response) * 4 > bytes - 256);
}

#[tokio::test]
async fn coverage_is_separated_by_salt_and_model() {
    let worker = FakeWorker::start(|_| vec![chat_json_for(0, "hi")]).await;
    let gateway = gateway(&[&worker], &["--model", "test-model,adapter"]).await;
    gateway.ready().await;

    let prompt = long_prompt();
    let body = |model: &str, salt: &str| json!({"model": model, "cache_salt": salt, "messages": [{"role": "user", "content": prompt}]});
    gateway
        .chat(&body(MODEL, "a"))
        .await
        .bytes()
        .await
        .expect("a body");
    covered(&gateway, prompt.len() as u64 / 256).await;
    assert!(predicted(&gateway.chat(&body(MODEL, "a")).await) > 0);
    assert_eq!(predicted(&gateway.chat(&body(MODEL, "b")).await), 0);
    assert_eq!(predicted(&gateway.chat(&body("adapter", "a")).await), 0);
}

#[tokio::test]
async fn a_request_without_a_prompt_is_labelled_unscorable() {
    let body = json!({"choices": [{"index": 0, "text": "x", "finish_reason": "stop"}]}).to_string();
    let worker = FakeWorker::start(move |_| vec![reply("200 OK", "application/json", &body)]).await;
    let gateway = gateway(&[&worker], &[]).await;
    gateway.ready().await;
    let body = json!({"model": MODEL, "prompt_embeds": "AAAA"}).to_string();
    let response = response_of(gateway.post("/v1/completions").body(body)).await;
    assert_eq!(header(&response, "x-covey-outcome"), "unscorable");
    assert_eq!(gateway.placements(), 0);
}

#[tokio::test]
async fn a_restarted_worker_has_no_coverage() {
    let worker = FakeWorker::start(|_| chat_stream(&["hi"])).await;
    let gateway = gateway(&[&worker], &[]).await;
    gateway.ready().await;

    let prompt = long_prompt();
    gateway
        .chat(&chat_body(&prompt, true))
        .await
        .bytes()
        .await
        .expect("a stream");
    covered(&gateway, prompt.len() as u64 / 256).await;
    worker.state().start_time = "1764500000";
    until("its coverage is gone", || {
        gateway.mesh().status().blocks == 0
    })
    .await;
    let response = gateway.chat(&chat_body(&prompt, true)).await;
    assert_eq!(
        (predicted(&response), header(&response, "x-covey-outcome")),
        (0, "none")
    );
}

#[tokio::test]
async fn a_second_gateway_finds_the_placements_of_the_first_one() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| chat_stream(&["hi"])).await;
    let other = FakeWorker::start(|_| chat_stream(&["hi"])).await;
    let urls = [worker.url(), other.url()];
    let one = gateway_at(&urls, &[&mesh.add_member("one")]).await;
    let two = gateway_at(&urls, &[&mesh.add_member("two")]).await;
    one.ready().await;
    two.ready().await;
    until("both have records of both workers", || {
        [&one, &two]
            .iter()
            .all(|gateway| gateway.mesh().status().workers == 2)
    })
    .await;
    let prompt = long_prompt();
    let response = one.chat(&chat_body(&prompt, true)).await;
    let first = header(&response, "x-covey-worker").to_owned();
    response.bytes().await.expect("a stream");
    covered(&two, prompt.len() as u64 / 256).await;
    let response = two.chat(&chat_body(&prompt, true)).await;
    assert_eq!(header(&response, "x-covey-worker"), first);
    assert!(predicted(&response) > 1_000);
}

#[tokio::test]
async fn a_session_stays_with_its_worker_by_header_or_user() {
    let workers = [
        FakeWorker::start(|_| vec![chat_json("hi")]).await,
        FakeWorker::start(|_| vec![chat_json("hi")]).await,
    ];
    let gateway = gateway(&[&workers[0], &workers[1]], &["policy = 'sticky'"]).await;
    gateway.ready().await;
    let send = |header_key: Option<String>, user: Option<String>| {
        let mut request = gateway.post(CHAT);
        if let Some(key) = header_key {
            request = request.header("x-session-id", key);
        }
        request
            .body(json!({"model": MODEL, "messages": [], "user": user}).to_string())
            .send()
    };
    let mut used = std::collections::BTreeSet::new();
    for session in (0..16).map(|i| format!("session-{i}")) {
        let mut homes = std::collections::BTreeSet::new();
        for (key, user) in [
            (Some(session.clone()), None),
            (None, Some(session.clone())),
            (Some(session), Some("x".into())),
        ] {
            let response = send(key, user).await.expect("answered");
            assert_eq!(header(&response, "x-covey-outcome"), "sticky");
            homes.insert(header(&response, "x-covey-worker").to_owned());
        }
        assert_eq!(homes.len(), 1, "one session, one worker");
        used.extend(homes);
    }
    assert_eq!(used.len(), 2, "sessions are distributed");
}
