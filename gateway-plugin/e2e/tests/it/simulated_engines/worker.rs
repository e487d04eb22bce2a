//! Hazards of the worker: streams that differ from vLLM's, wrong numbers of cached tokens, blocks of cancelled
//! requests.

use covey_simulator::workload::{Kind, Message, Workload};
use covey_testbed::client::{Chat, Client, Failure};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::kit::*;

fn post_bytes(route: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!(
        "POST {route} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .into_bytes()
}

#[tokio::test]
async fn the_second_turn_reuses_the_first_one_and_its_response() {
    let served = Served::start(&[]).await;
    let workload = Workload::new(&Kind::CodingAgents.shape(), 1, 1);
    let session = &workload.sessions[0];
    let client = Client::new().unwrap();
    let mut replies = Vec::new();
    for turn in 0..2 {
        let messages = session.messages(turn);
        let chat = Chat {
            model: "demo",
            messages: &messages,
            expected_response: &session.turns[turn].response,
        };
        replies.push(client.chat(&served.engine.url(), chat).await.unwrap());
    }
    let answer_tokens = session.turns[0].response.len() as u64 / 4;
    assert_eq!(replies[0].cached_tokens, 0);
    let reachable = replies[0].prompt_tokens + answer_tokens;
    let missed = reachable - replies[1].cached_tokens;
    assert!(
        missed <= 17,
        "all but the last partial block, {missed} tokens missed"
    );
    assert!(replies[1].cached_tokens.is_multiple_of(16));
    assert_eq!(
        served.metric("vllm:prefix_cache_hits_total").await,
        replies[1].cached_tokens as f64
    );
    let queried = replies[0].prompt_tokens + replies[1].prompt_tokens;
    assert_eq!(
        served.metric("vllm:prefix_cache_queries_total").await,
        queried as f64
    );
    assert_eq!(
        served.metric("vllm:prompt_tokens_total").await,
        queried as f64
    );
}

#[tokio::test]
async fn metrics_show_the_external_hits_that_responses_omit() {
    let served = Served::start(&["--omit-cached-tokens", "--external-store-tokens=1000"]).await;
    let body = json!({"prompt": "word".repeat(40), "max_tokens": 1});
    served.post_json("/v1/completions", &body).await;
    served.send("/reset_prefix_cache", "").await;

    let response = served.post_json("/v1/completions", &body).await;
    assert_eq!(response["usage"]["prompt_tokens"], 40);
    assert_eq!(response["usage"]["prompt_tokens_details"], Value::Null);
    assert_eq!(
        served.metric("vllm:external_prefix_cache_hits_total").await,
        32.0
    );
}

#[tokio::test]
async fn a_worker_can_overstate_its_cache_size() {
    let served = Served::start(&["--cache-tokens=160", "--reported-cache-tokens=3200"]).await;
    let (_, metrics) = text_of(served.admin_get("/metrics")).await;
    assert!(metrics.contains(r#"num_gpu_blocks="200""#), "{metrics}");

    let too_long = json!({"prompt": "word".repeat(200), "max_tokens": 1});
    let (status, _) = served.send("/v1/completions", &too_long.to_string()).await;
    assert_eq!(status, 400);
}

#[tokio::test]
async fn other_routers_recognize_the_worker_as_vllm_and_find_its_load() {
    let served = Served::start(&[]).await;
    let (_, models) = text_of(served.admin_get("/v1/models")).await;
    let models: Value = serde_json::from_str(&models).unwrap();
    assert_eq!(models["data"][0]["owned_by"], "vllm");
    let (_, metrics) = text_of(served.admin_get("/metrics")).await;
    for gauge in [
        "num_requests_running",
        "num_requests_waiting",
        "kv_cache_usage_perc",
    ] {
        assert!(metrics.contains(&format!("\nvllm:{gauge}{{")), "{gauge}");
    }
}

#[tokio::test]
async fn a_stream_has_the_same_chunks_as_with_vllm() {
    let served = Served::start(&[]).await;
    let body = json!({"model": "demo", "stream": true, "stream_options": {"include_usage": true},
        "messages": [{"role": "user", "content": "q"}], "covey_script": {"answer": "eight bytes or more"}});
    let (status, text) = served.send("/v1/chat/completions", &body.to_string()).await;
    assert_eq!(status, 200);
    let events: Vec<_> = text
        .split("\n\n")
        .filter(|event| !event.is_empty())
        .collect();
    let data: Vec<_> = events
        .iter()
        .map(|event| event.strip_prefix("data: ").unwrap())
        .collect();
    assert_eq!(data.last(), Some(&"[DONE]"));
    let chunks: Vec<Value> = data[..data.len() - 1]
        .iter()
        .map(|data| serde_json::from_str(data).unwrap())
        .collect();
    assert_eq!(
        chunks[0]["choices"][0]["delta"],
        json!({"role": "assistant", "content": ""})
    );
    assert!(
        chunks
            .iter()
            .all(|chunk| chunk["object"] == "chat.completion.chunk"
                && chunk["id"] == chunks[0]["id"])
    );
    let content: String = chunks
        .iter()
        .filter_map(|chunk| chunk["choices"][0]["delta"]["content"].as_str())
        .collect();
    assert_eq!(content, "eight bytes or more");
    let (usage, last) = (&chunks[chunks.len() - 1], &chunks[chunks.len() - 2]);
    assert_eq!(last["choices"][0]["finish_reason"], "stop");
    assert_eq!(usage["choices"], json!([]));
    assert_eq!(usage["usage"]["prompt_tokens_details"]["cached_tokens"], 0);
    let completion = usage["usage"]["completion_tokens"].as_u64().unwrap() as usize;
    assert!(
        (4..=5).contains(&completion) && chunks.len() == completion + 3,
        "one chunk per token, role, end, usage"
    );
}

#[tokio::test]
async fn usage_is_streamed_only_if_requested() {
    let served = Served::start(&[]).await;
    let body = json!({"prompt": "p", "stream": true, "max_tokens": 2}).to_string();
    let (_, text) = served.send("/v1/completions", &body).await;
    assert!(
        text.ends_with("data: [DONE]\n\n") && !text.contains("usage"),
        "{text}"
    );
}

#[tokio::test]
async fn responses_contain_the_numbers_of_tokens() {
    let served = Served::start(&[]).await;
    let body = json!({"prompt": "x".repeat(640), "max_tokens": 24});
    let first = served.post_json("/v1/completions", &body).await;
    assert_eq!(first["object"], "text_completion");
    assert_eq!(first["choices"][0]["finish_reason"], "length");
    assert_eq!(first["choices"][0]["text"].as_str().unwrap().len(), 24 * 4);
    let usage = json!({"prompt_tokens": 160, "total_tokens": 184, "completion_tokens": 24,
        "prompt_tokens_details": {"cached_tokens": 0}});
    assert_eq!(first["usage"], usage);
    let second = served.post_json("/v1/completions", &body).await;
    assert_eq!(
        second["choices"], first["choices"],
        "the same prompt has the same answer"
    );
    assert_eq!(
        second["usage"]["prompt_tokens_details"]["cached_tokens"], 144,
        "the last block is computed again"
    );
    let chat = json!({"messages": [{"role": "user", "content": "q"}], "max_completion_tokens": 1});
    let chat = served.post_json("/v1/chat/completions", &chat).await;
    assert_eq!(chat["choices"][0]["message"]["role"], "assistant");
}

#[tokio::test]
async fn a_disconnected_client_releases_its_blocks() {
    for stream in [true, false] {
        // The request would take minutes.
        let served = Served::start(&["--decode-step-ms=200"]).await;
        let address = &served.listen;
        let body =
            json!({"prompt": "y".repeat(400), "max_tokens": 1000, "stream": stream}).to_string();
        let mut client = TcpStream::connect(address).await.unwrap();
        client
            .write_all(&post_bytes("/v1/completions", &body))
            .await
            .unwrap();
        served.until_above("vllm:num_requests_running", 0.0).await;
        assert!(served.metric("vllm:kv_cache_usage_perc").await > 0.0);
        drop(client);
        until_metric(&served, "vllm:num_requests_running", &[], 0.0).await;
        assert_eq!(served.metric("vllm:kv_cache_usage_perc").await, 0.0);
        assert_eq!(
            served.metric("covey_sim_requests_cancelled_total").await,
            1.0
        );
        assert_eq!(served.metric("vllm:request_success_total").await, 0.0);
    }
}

#[tokio::test]
async fn metrics_contain_the_size_of_the_cache_and_the_start_time() {
    let served = Served::start(&["--cache-tokens=1000"]).await;
    let page = served.page("/metrics").await;
    let info = page
        .lines()
        .find(|line| line.starts_with("vllm:cache_config_info{"))
        .unwrap();
    assert!(
        info.contains(r#"block_size="16""#) && info.contains(r#"num_gpu_blocks="62""#),
        "{info}"
    );
    assert!(served.metric("process_start_time_seconds").await > 1.7e9);
    for line in page.lines().filter(|line| !line.starts_with('#')) {
        line.rsplit(' ').next().unwrap().parse::<f64>().unwrap();
    }
}

#[tokio::test]
async fn errors_are_json_with_the_reason() {
    let served = Served::start(&["--cache-tokens=160"]).await;
    let long = json!({"prompt": "z".repeat(4_000)}).to_string();
    for (route, body, status, word) in [
        ("/v1/completions", "{", 400, "invalid request body"),
        ("/v1/completions", "{}", 400, "prompt"),
        (
            "/v1/completions",
            r#"{"prompt": ["a", "b"]}"#,
            400,
            "one string",
        ),
        (
            "/v1/completions",
            r#"{"prompt": [[1], [2]]}"#,
            400,
            "batches are not supported",
        ),
        (
            "/v1/completions",
            r#"{"prompt": [1, -2]}"#,
            400,
            "token ids",
        ),
        ("/v1/completions", r#"{"prompt": []}"#, 400, "token ids"),
        (
            "/v1/completions",
            r#"{"prompt": "p", "max_tokens": 0}"#,
            400,
            "max_tokens",
        ),
        (
            "/v1/completions",
            r#"{"prompt": "p", "n": 2}"#,
            400,
            "n must be 1",
        ),
        (
            "/v1/completions",
            r#"{"prompt": "p", "model": "gpt"}"#,
            404,
            "serves `demo`",
        ),
        ("/v1/completions", long.as_str(), 400, "length is 160"),
        (
            "/v1/chat/completions",
            r#"{"messages": []}"#,
            400,
            "messages is empty",
        ),
        (
            "/v1/chat/completions",
            r#"{"messages": [{"role": "user", "content": 3}]}"#,
            400,
            "messages[0].content",
        ),
        ("/v1/nothing", "{}", 404, "no such route"),
        ("/health", "{}", 405, "method not allowed"),
    ] {
        let (got, text) = served.send(route, body).await;
        let error: Value =
            serde_json::from_str(&text).unwrap_or_else(|why| panic!("{why}: {text}"));
        assert_eq!(got, status, "{body}: {text}");
        assert!(
            error["error"]["message"].as_str().unwrap().contains(word),
            "{text}"
        );
        assert_eq!(error["error"]["code"], status);
    }
    assert_eq!(
        served.metric("vllm:prefix_cache_queries_total").await,
        0.0,
        "rejected requests do not change the cache"
    );
}

#[tokio::test]
async fn a_large_body_is_rejected() {
    let served = Served::start(&[]).await;
    let body = json!({"prompt": "x".repeat(33 * 1024 * 1024)}).to_string();
    let address = &served.listen;
    let mut stream = TcpStream::connect(address).await.unwrap();
    let (mut read, mut write) = stream.split();
    let mut answer = vec![0; 512];
    let bytes = post_bytes("/v1/completions", &body);
    // The server can stop reading before the whole body is sent.
    let (_, length) = tokio::join!(write.write_all(&bytes), read.read(&mut answer));
    let text = String::from_utf8_lossy(&answer[..length.unwrap()]).into_owned();
    assert!(
        text.starts_with("HTTP/1.1 413") && text.contains("body is larger than"),
        "{text}"
    );
}

#[tokio::test]
async fn rejected_requests_and_stopped_servers_are_different_failures() {
    let served = Served::start(&[]).await;
    let client = Client::new().unwrap();
    let messages = [Message {
        role: "user",
        content: "q".into(),
    }];
    let chat = Chat {
        model: "other",
        messages: &messages,
        expected_response: "a",
    };
    let refused = client.chat(&served.engine.url(), chat).await.unwrap_err();
    assert!(
        matches!(refused, Failure::Refused { status: 404, .. }),
        "{refused}"
    );
    let dead = client.chat("http://127.0.0.1:1", chat).await.unwrap_err();
    assert!(matches!(dead, Failure::Unreachable(_)), "{dead}");
}

#[tokio::test]
async fn metadata_can_contain_the_response() {
    let worker = Served::start(&[]).await;
    let messages = json!([{"role": "user", "content": "a question of some length"}]);
    let body = json!({"model": "demo", "messages": messages, "metadata": {"covey_script": "exactly this"}});
    let answer = worker.post_json("/v1/chat/completions", &body).await;
    assert_eq!(answer["choices"][0]["message"]["content"], "exactly this");
}

#[tokio::test]
async fn rendered_prompts_have_the_ids_that_the_engine_computes() {
    let worker = Served::start(&[]).await;
    let body = json!({"model": "demo", "messages": [{"role": "user", "content": "a question of some length"}]});
    let rendered = worker.post_json("/v1/chat/completions/render", &body).await;
    let ids = rendered["token_ids"].as_array().unwrap().clone();
    let by_text = worker.post_json("/v1/chat/completions", &body).await;
    assert_eq!(by_text["usage"]["prompt_tokens"], ids.len());
    let body = json!({"model": "demo", "prompt": ids});
    let rendered = worker.post_json("/v1/completions/render", &body).await;
    assert_eq!(
        rendered[0]["token_ids"], body["prompt"],
        "token IDs do not change"
    );
    assert_eq!(
        worker.metric("vllm:prefix_cache_queries_total").await,
        ids.len() as f64,
        "rendering computes nothing"
    );
}
