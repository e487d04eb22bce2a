//! The engine model describes itself and obeys operators as vLLM does. Tests of gateways rely on
//! this.

use serde_json::{Value, json};

use crate::kit::*;

const COMPLETIONS: &str = "/v1/completions";

fn prompt(model: &str, max_tokens: u32) -> Value {
    json!({"model": model, "prompt": "word".repeat(100), "max_tokens": max_tokens})
}

async fn status(served: &Served, route: &str, body: &Value) -> u16 {
    served.send(route, &body.to_string()).await.0
}

async fn cached_tokens(served: &Served, model: &str) -> Value {
    let mut body = served.post_json(COMPLETIONS, &prompt(model, 1)).await;
    body["usage"]["prompt_tokens_details"]["cached_tokens"].take()
}

#[tokio::test]
async fn prompt_and_response_must_fit_into_the_context() {
    let served = Served::start(&["--max-model-len=128"]).await;
    assert_eq!(
        served.json("/v1/models").await["data"][0]["max_model_len"],
        128
    );
    assert_eq!(status(&served, COMPLETIONS, &prompt("demo", 28)).await, 200);
    assert_eq!(status(&served, COMPLETIONS, &prompt("demo", 29)).await, 400);
    assert_eq!(served.metric("vllm:generation_tokens_total").await, 28.0);
}

#[tokio::test]
async fn an_adapter_is_served_while_it_is_loaded_and_shares_no_blocks() {
    let served = Served::start(&[]).await;
    let adapter = json!({"lora_name": "sql", "lora_path": "sql"});
    assert_eq!(cached_tokens(&served, "demo").await, 0);
    assert_eq!(
        status(&served, "/v1/load_lora_adapter", &adapter).await,
        200
    );
    let card = served.json("/v1/models").await["data"][1].take();
    assert!(card["id"] == "sql" && card["parent"] == "demo", "{card}");
    assert_eq!(cached_tokens(&served, "sql").await, 0);
    assert_eq!(cached_tokens(&served, "sql").await, 96);
    assert_eq!(
        status(&served, "/v1/unload_lora_adapter", &adapter).await,
        200
    );
    assert_eq!(status(&served, COMPLETIONS, &prompt("sql", 1)).await, 404);
}

#[tokio::test]
async fn a_reset_and_sleep_clear_the_cache() {
    let served = Served::start(&[]).await;
    assert_eq!(cached_tokens(&served, "demo").await, 0);
    assert_eq!(
        served.post_json("/reset_prefix_cache", &json!({})).await["success"],
        true
    );
    assert_eq!(cached_tokens(&served, "demo").await, 0);
    let awake = async || {
        metric(
            &served,
            "vllm:engine_sleep_state",
            &[("sleep_state", "awake")],
        )
        .await
        .unwrap()
    };
    served.post_json("/sleep", &json!({})).await;
    let wake_up = async {
        assert_eq!(awake().await, 0.0);
        served.post_json("/wake_up", &json!({})).await;
    };
    assert_eq!(tokio::join!(cached_tokens(&served, "demo"), wake_up).0, 0);
    assert_eq!(awake().await, 1.0);
}

#[tokio::test]
async fn each_rank_reports_its_event_endpoint() {
    let served = Served::with_events(&["--data-parallel-size=2"]).await;
    let sources = served.json("/kv_event_sources").await;
    assert_eq!(
        sources["0"]["endpoint"].as_str(),
        served.engine.args.kv.kv_events.as_deref()
    );
    assert!(
        sources["1"]["endpoint"].is_string() && sources["1"] != sources["0"],
        "{sources}"
    );
    assert_eq!(
        Served::start(&[]).await.json("/kv_event_sources").await,
        json!({})
    );
}
