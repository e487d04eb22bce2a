//! What the gateway sends to each kind of engine, and how it reads that engine's errors.

use serde_json::{Value, json};

use super::engine_kinds::{json_page, missing, until_doctor};
use crate::kit::*;

/// Starts an engine whose models belong to `owner`. Its metrics show four data-parallel ranks.
async fn engine(owner: &'static str, response: Vec<Step>) -> FakeWorker {
    FakeWorker::for_all_paths(move |request| match request.path() {
        "/health" | "/ready" => json_page(&json!({})),
        "/v1/models" => json_page(&json!({"data": [{"id": MODEL, "owned_by": owner}]})),
        "/metrics" | "/prometheus/metrics" => {
            let name = if owner == "tensorrt_llm" {
                "trtllm_num_requests_running"
            } else {
                "sglang:num_running_reqs"
            };
            let lines = [0, 1, 2, 3].map(|rank| format!("{name}{{dp_rank=\"{rank}\"}} 0\n"));
            vec![reply("200 OK", "text/plain", &lines.concat())]
        }
        _ if request.head.starts_with("POST") => response.clone(),
        _ => missing("404 Not Found"),
    })
    .await
}

async fn until_known(gateway: &TestGateway) {
    until("the engines are known", || {
        let mut workers = gateway.workers().into_iter();
        workers.all(|it| it.description().base().is_some() && it.last_report().is_some())
    })
    .await;
}

fn last_post(worker: &FakeWorker) -> (Recorded, String) {
    let request = worker
        .requests()
        .into_iter()
        .rfind(|it| it.head.starts_with("POST"))
        .unwrap();
    let body = String::from_utf8(request.body.to_vec()).unwrap();
    (request, body)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_native_api_of_sglang_gets_its_rank_in_the_body() {
    let worker = engine(
        "sglang",
        json_page(&json!({"text": "hi", "meta_info": {"prompt_tokens": 9}})),
    )
    .await;
    let key = secret();
    let keys = format!(
        "keys = [{{ name = 'a', file = {:?}, isolate = true }}]",
        key.path
    );

    for keys in ["", &keys] {
        let flags = [
            NO_MODELS,
            "w0.data_parallel = 4",
            "policy = 'round-robin'",
            keys,
        ];
        let gateway = gateway(&[&worker], &flags).await;
        until_known(&gateway).await;

        let mut ranks = Vec::new();
        for body in [r#"{"text":"x"}"#, r#"{"routed_dp_rank":7,"text":"x"}"#].repeat(2) {
            let request = gateway.post("/generate?x=1").bearer_auth("s".repeat(48));
            assert_eq!(
                status_of(request.header("x-override-routed-dp-rank", "7").body(body)).await,
                200
            );

            let (sent, body) = last_post(&worker);
            assert_eq!(
                (
                    body.matches("routed_dp_rank").count(),
                    sent.header("x-override-routed-dp-rank")
                ),
                (1, None)
            );
            assert_eq!(body.contains("cache_salt"), !keys.is_empty());
            let rank = serde_json::from_str::<Value>(&body).unwrap()["routed_dp_rank"].to_string();
            assert_eq!(sent.header(RANK), Some(&*rank));
            ranks.push(rank);
        }
        ranks.sort();
        assert_eq!(ranks, ["0", "1", "2", "3"]);

        status_of(
            gateway
                .post(CHAT)
                .bearer_auth("s".repeat(48))
                .json(&chat(MODEL, 0, 9)),
        )
        .await;
        assert!(!last_post(&worker).1.contains("routed_dp_rank"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_engine_that_reads_a_rank_should_have_its_ranks_configured() {
    for (owner, setting, expected) in [
        ("sglang", "", Some("set `data_parallel = 4`")),
        ("sglang", "w0.data_parallel = 4", None),
        ("tensorrt_llm", "", None),
        (
            "tensorrt_llm",
            "w0.data_parallel = 4",
            Some("remove `data_parallel`"),
        ),
        ("acme", "", None),
    ] {
        let worker = engine(owner, Vec::new()).await;
        let gateway = gateway(&[&worker], &[NO_MODELS, setting]).await;
        until_known(&gateway).await;

        let out = until_doctor(&gateway, &[expected.unwrap_or("engine: ")]).await;
        assert_eq!(
            out.matches("data_parallel").count(),
            usize::from(expected.is_some()),
            "{owner}: {out}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_is_a_refusal_only_with_the_exact_message_of_its_engine() {
    for (owner, message, is_refusal) in [
        ("tensorrt_llm", "LLM is shutting down", true),
        ("tensorrt_llm", "invalid role: LLM is shutting down", false),
        ("acme", "LLM is shutting down", false),
    ] {
        let error =
            json!({"object": "error", "message": message, "type": "BadRequestError", "code": 400});
        let failing = engine(
            owner,
            vec![reply(
                "400 Bad Request",
                "application/json",
                &error.to_string(),
            )],
        )
        .await;
        let alone = gateway(&[&failing], &[NO_MODELS]).await;
        until_known(&alone).await;
        assert_eq!(
            alone.chat(&chat(MODEL, 0, 9)).await.status(),
            if is_refusal { 503 } else { 400 }
        );

        if is_refusal {
            let healthy = engine(owner, vec![chat_json("hi")]).await;
            let gateway = gateway(
                &[&failing, &healthy],
                &[NO_MODELS, "policy = 'round-robin'"],
            )
            .await;
            until_known(&gateway).await;
            for number in 0..8 {
                assert_eq!(worker_of(&gateway, &chat(MODEL, number, 9)).await, "w1");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_cannot_name_a_peer_from_which_sglang_fetches_kv_blocks() {
    let worker = engine("sglang", vec![chat_json("hi")]).await;
    for (setting, is_allowed) in [("", false), ("engines.allow_transfer_fields = true", true)] {
        let gateway = gateway(&[&worker], &[NO_MODELS, setting]).await;
        until_known(&gateway).await;

        let harmless = json!({"messages": [], "custom_params": {"thinking_budget": 9, "note": "supernode_peer"}});
        let request = gateway.post(CHAT).header("x-sgl-supernode-peer", "other");
        assert_eq!(status_of(request.json(&harmless)).await, 200);
        assert_eq!(
            last_post(&worker)
                .0
                .header("x-sgl-supernode-peer")
                .is_some(),
            is_allowed
        );

        for (path, body) in [
            (
                "/vertex_generate",
                r#"{"parameters":{"sampling_params":{"custom_params":{"supernode_peer":"other"}}}}"#,
            ),
            (CHAT, r#"{"custom_params":{"supernode_peer":"other"}}"#),
            (CHAT, r#"{"custom_params":{"supernode\u005fpeer":"other"}}"#),
            (
                "/generate",
                r#"{"sampling_params":{"custom_params":{"supernode_peer":"other"}}}"#,
            ),
            (
                "/generate",
                r#"{"sampling_params":[{},{"custom_params":{"supernode_peer":"other"}}]}"#,
            ),
        ] {
            let status = status_of(gateway.post(path).body(body)).await;
            assert_eq!(status, if is_allowed { 200 } else { 400 }, "{body}");
        }
    }
}
