//! Hazards of workers with a tokenizer: token IDs that differ from those of gateways, responses that are too long.

use std::path::Path;

use covey_engine::http::KvArgs;
use serde_json::{Value, json};

use super::gateway::{Gateway, worker};
use super::served::Served;
use crate::process::binary;

/// Creates the directory of a model from the fixture of the gateway's tests.
fn shipped(name: &str) -> tempfile::TempDir {
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../gateway-plugin/tests/tokens/cases.json");
    let cases: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    let model = cases["models"]
        .as_array()
        .unwrap()
        .iter()
        .find(|model| model["name"] == name)
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let tokenizer = &cases["tokenizers"][model["tokenizer"].as_str().unwrap()];
    std::fs::write(dir.path().join("tokenizer.json"), tokenizer.to_string()).unwrap();
    std::fs::write(
        dir.path().join("tokenizer_config.json"),
        model["config"].to_string(),
    )
    .unwrap();
    dir
}

async fn start(model: &tempfile::TempDir) -> Served {
    Served::start(|args| {
        let address = || Some("tcp://127.0.0.1:0".to_owned());
        args.kv = KvArgs {
            kv_events: address(),
            replay: address(),
            ..KvArgs::default()
        };
        args.tokenizer = Some(model.path().to_owned());
    })
    .await
}

#[tokio::test]
async fn predictions_for_chats_are_exact() {
    let covey = binary();
    let model = shipped("chatml");
    let served = start(&model).await;
    let path = model.path().to_str().unwrap();
    // The gateway learns the block size from events. With a wrong one, it would predict 0.
    let gateway = Gateway::start(
        &covey,
        vec![worker("w0", &served)],
        &[("tokens.tokenizers", format!("{{ '*' = '{path}' }}"))],
    )
    .await;
    gateway.warm(&served, 1).await;
    let mut messages =
        vec![json!({"role": "system", "content": "You answer briefly. ".repeat(10)})];
    let mut last = 0;
    for turn in 0..3 {
        messages.push(json!({"role": "user", "content": format!("Question {turn}: {}", "why is that? ".repeat(20))}));
        let request = json!({"model": "demo", "messages": messages, "max_tokens": 40});
        let answered = gateway.post("/v1/chat/completions", &request).await;
        assert_eq!(
            answered.predicted, answered.reported,
            "turn {turn}: {answered:?}"
        );
        assert!(
            (turn == 0) == (answered.reported == 0) && (turn == 0 || answered.reported > last),
            "turn {turn}: {answered:?}"
        );
        last = answered.reported;
        assert!(
            answered.body["usage"]["completion_tokens"]
                .as_u64()
                .unwrap()
                <= 40,
            "{answered:?}"
        );
        messages.push(answered.body["choices"][0]["message"].clone());
        gateway.in_step(&served, 1).await;
    }
    let doctor = gateway.page("/doctor").await;
    assert!(doctor.contains("\"mismatch\":null"), "{doctor}");
}

#[tokio::test]
async fn prompts_are_tokenized_and_those_without_ids_are_rejected() {
    let model = shipped("chatml");
    let served = start(&model).await;
    let ids = |answer: &Value| answer["usage"]["prompt_tokens"].as_u64().unwrap();
    let text = "<|im_start|>".repeat(8);
    let plain = served
        .post_json("/v1/completions", &json!({"prompt": text, "max_tokens": 4}))
        .await;
    assert_eq!(
        ids(&plain),
        9,
        "one token each, and one that the tokenizer adds: {plain}"
    );
    assert!(
        plain["usage"]["completion_tokens"].as_u64().unwrap() <= 4,
        "{plain}"
    );
    let image = json!({"messages": [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "x"}}]}]});
    assert_eq!(
        served
            .post("/v1/chat/completions", &image.to_string())
            .await
            .0,
        400
    );
    let cut = json!({"prompt": text, "truncate_prompt_tokens": 2});
    let (status, why) = served.post("/v1/completions", &cut.to_string()).await;
    assert!(status == 400 && why.contains("truncated"), "{why}");
}
