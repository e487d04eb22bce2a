//! Hazards of hybrid models and host tiers, with real gateways: predictions from full attention alone, host memory that is not counted,
//! a gateway that joins and does not know the lanes.

use std::path::Path;

use covey_engine::http::{CacheArgs, KvArgs};
use covey_lab::live::gateway::{Addresses, Gateway as Setup, Mesh};
use serde_json::{Value, json};

use super::gateway::{Gateway, worker};
use super::served::Served;
use crate::process::binary;

/// Tokens of the prompts that the engine has computed: 12 blocks and a half.
const PROMPT_TOKENS: u32 = 200;

/// Returns a request that starts with `shared` tokens of a conversation, and continues with `own` others.
fn request(conversation: u32, shared: u32, own: u32) -> Value {
    let tokens = (0..shared).chain(1_000..1_000 + own);
    let prompt: Vec<u32> = tokens.map(|at| conversation * 10_000 + at).collect();
    json!({"model": "demo", "prompt": prompt, "max_tokens": 1})
}

async fn launch(covey: &Path, served: &Served, addresses: Addresses, mesh: &Mesh) -> Gateway {
    let setup = Setup {
        name: format!("g{}", addresses.mesh.port()),
        addresses,
        workers: vec![worker("w0", served)],
        mesh: Some(mesh.clone()),
        policy: "cache-aware",
        has_test_hooks: false,
        picker_health_port: None,
        settings: Vec::new(),
    };
    Gateway::launch(covey, setup).await
}

/// Checks the predicted and the reported tokens of three prompts at a gateway, and of three others at a gateway that joins later: the
/// next turn of a recent conversation, a prompt that leaves one after 100 tokens, and the next turn of one that the device has evicted.
async fn check(groups: &[&str], cache: CacheArgs, expected: [u64; 3]) {
    let covey = binary();
    let served = Served::start(|args| {
        let address = || Some("tcp://127.0.0.1:0".to_owned());
        args.kv = KvArgs {
            kv_events: address(),
            replay: address(),
            ..KvArgs::default()
        };
        args.cache_tokens = 160 * 16;
        let groups = groups.iter().map(|group| group.parse().unwrap()).collect();
        args.cache = CacheArgs { groups, ..cache };
    })
    .await;
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(secret.path(), [b's'; 32]).unwrap();
    let addresses = Addresses::free(2).unwrap();
    let mesh = Mesh {
        seeds: vec![addresses[0].advertised],
        secret_file: secret.path().to_owned(),
    };
    let first = launch(&covey, &served, addresses[0], &mesh).await;
    first.warm(&served, 1).await;
    // These requests pass no gateway. So there are no placements, and only events can explain a prediction.
    for conversation in 0..20 {
        let body = request(conversation, PROMPT_TOKENS, 0);
        served.post_json("/v1/completions", &body).await;
    }
    let probe = async |gateway: &Gateway, nth: u32| {
        let prompts = [
            (16 + nth, PROMPT_TOKENS),
            (18 + nth, 100),
            (nth, PROMPT_TOKENS),
        ];
        for ((conversation, shared), tokens) in prompts.into_iter().zip(expected) {
            gateway.in_step(&served, 1).await;
            let body = request(conversation, shared, 20);
            let answered = gateway.post("/v1/completions", &body).await;
            assert_eq!(
                (answered.predicted, answered.reported),
                (tokens, tokens),
                "gateway {nth}, conversation {conversation}"
            );
        }
    };
    probe(&first, 0).await;
    probe(&launch(&covey, &served, addresses[1], &mesh).await, 1).await;
}

#[tokio::test]
async fn a_prefix_is_predicted_only_where_windows_and_states_are_cached() {
    let groups = ["sliding:64", "recurrent", "full"];
    check(&groups, CacheArgs::default(), [192, 0, 0]).await;
}

#[tokio::test]
async fn blocks_in_host_memory_are_predicted_from_their_hashes() {
    let cache = CacheArgs {
        host_tokens: 100_000,
        ..CacheArgs::default()
    };
    check(&["full"], cache, [192, 96, 192]).await;
}

#[tokio::test]
async fn a_hybrid_model_with_self_describing_events_is_predicted_in_both_tiers() {
    let cache = CacheArgs {
        host_tokens: 100_000,
        self_describing_events: true,
        ..CacheArgs::default()
    };
    check(&["sliding:64", "full"], cache, [192, 0, 192]).await;
}
