//! Hazards of hybrid models and host tiers, with real gateways: predictions from full attention alone, host memory that
//! is not counted, a gateway that joins and does not know the lanes.

use serde_json::{Value, json};

use super::feeds::{in_front_of, in_step, post, warm};
use crate::kit::*;

/// Tokens of the prompts that the engine has computed: 12 blocks and a half.
const PROMPT_TOKENS: u32 = 200;

/// Returns a request that starts with `shared` tokens of a conversation, and continues with `own` others.
fn request(conversation: u32, shared: u32, own: u32) -> Value {
    let tokens = (0..shared).chain(1_000..1_000 + own);
    let prompt: Vec<u32> = tokens.map(|at| conversation * 10_000 + at).collect();
    json!({"model": "demo", "prompt": prompt, "max_tokens": 1})
}

/// Checks the predicted and the reported tokens of three prompts at a gateway, and of three others at a gateway that
/// joins later: the next turn of a recent conversation, a prompt that leaves one after 100 tokens, and the next turn of
/// one that the device has evicted.
async fn check(flags: &[&str], expected: [u64; 3]) {
    let served = Served::with_events(&[&["--cache-tokens=2560"], flags].concat()).await;
    let mesh = Mesh::new().unwrap();
    let first = in_front_of(&served, &[&mesh.add_member("first")]).await;
    warm(&first, &served, 1).await;
    // These requests pass no gateway. So there are no placements, and only events can explain a prediction.
    for conversation in 0..20 {
        let body = request(conversation, PROMPT_TOKENS, 0);
        served.post_json("/v1/completions", &body).await;
    }
    let probe = async |gateway: &Process, nth: u32| {
        let prompts = [
            (16 + nth, PROMPT_TOKENS),
            (18 + nth, 100),
            (nth, PROMPT_TOKENS),
        ];
        for ((conversation, shared), tokens) in prompts.into_iter().zip(expected) {
            in_step(gateway, &served, 1).await;
            let body = request(conversation, shared, 20);
            let answered = post(gateway, "/v1/completions", &body).await;
            assert_eq!(
                (answered.predicted, answered.reported),
                (tokens, tokens),
                "gateway {nth}, conversation {conversation}"
            );
        }
    };
    probe(&first, 0).await;
    probe(&in_front_of(&served, &[&mesh.add_member("late")]).await, 1).await;
}

#[tokio::test]
async fn a_prefix_is_predicted_only_where_windows_and_states_are_cached() {
    check(&["--groups=sliding:64,recurrent,full"], [192, 0, 0]).await;
}

#[tokio::test]
async fn blocks_in_host_memory_are_predicted_from_their_hashes() {
    check(&["--host-tokens=100000"], [192, 96, 192]).await;
}

#[tokio::test]
async fn a_hybrid_model_with_self_describing_events_is_predicted_in_both_tiers() {
    check(
        &[
            "--groups=sliding:64,full",
            "--host-tokens=100000",
            "--self-describing-events",
        ],
        [192, 0, 192],
    )
    .await;
}
