//! Hazards of workers with a tokenizer: token IDs that differ from those of gateways, responses that are too long.

use serde_json::{Value, json};

use super::feeds::{in_front_of, in_step, post, warm};
use crate::kit::*;

async fn start(model: &tempfile::TempDir) -> Served {
    Served::with_events(&[&format!("--tokenizer={}", model.path().display())]).await
}

#[tokio::test]
async fn predictions_for_chats_are_exact() {
    let model = model_dir("chatml");
    let served = start(&model).await;
    let path = model.path().to_str().unwrap();
    // The gateway learns the block size from events. With a wrong one, it would predict 0.
    let gateway = in_front_of(
        &served,
        &[&format!("tokens.tokenizers = {{ '*' = '{path}' }}")],
    )
    .await;
    warm(&gateway, &served, 1).await;
    let mut messages =
        vec![json!({"role": "system", "content": "You answer briefly. ".repeat(10)})];
    let mut last = 0;
    for turn in 0..3 {
        messages.push(json!({"role": "user", "content": format!("Question {turn}: {}", "why is that? ".repeat(20))}));
        let request = json!({"model": "demo", "messages": messages, "max_tokens": 40});
        let answered = post(&gateway, "/v1/chat/completions", &request).await;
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
        in_step(&gateway, &served, 1).await;
    }
    let doctor = gateway.page("/doctor").await;
    assert!(doctor.contains("\"mismatch\":null"), "{doctor}");
}

#[tokio::test]
async fn prompts_are_tokenized_and_those_without_ids_are_rejected() {
    let model = model_dir("chatml");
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
            .send("/v1/chat/completions", &image.to_string())
            .await
            .0,
        400
    );
    let cut = json!({"prompt": text, "truncate_prompt_tokens": 2});
    let (status, why) = served.send("/v1/completions", &cut.to_string()).await;
    assert!(status == 400 && why.contains("truncated"), "{why}");
}
