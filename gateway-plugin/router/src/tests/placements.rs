//! What responses change: placements and the size of a token.

use serde_json::{Value, json};

use super::*;

/// Returns a text of `bytes` bytes that occurs once.
pub(super) fn text(seed: usize, bytes: usize) -> String {
    let words = (0..bytes / 8).map(|nth| format!("{:07} ", (seed * 7_919 + nth) % 9_999_991));
    words.collect()
}

fn completion(rig: &Rig, body: &Value) -> Arc<Request> {
    let body = body.to_string();
    Arc::new(rig.router.read(Some(Api::Completions), body.as_bytes()))
}

/// Serves a completion whose worker reports this usage.
pub(super) fn serve(
    rig: &mut Rig,
    text: &str,
    prompt_tokens: usize,
    cached_tokens: u64,
) -> Decision {
    let request = completion(rig, &json!({"prompt": text}));
    serve_request(rig, &request, prompt_tokens, cached_tokens)
}

pub(super) fn serve_request(
    rig: &mut Rig,
    request: &Arc<Request>,
    prompt_tokens: usize,
    cached_tokens: u64,
) -> Decision {
    let mut lease = rig.router.route(request).expect("a worker is eligible");
    let decision = Decision::clone(lease.decision());
    let details = json!({"cached_tokens": cached_tokens});
    let usage = json!({"prompt_tokens": prompt_tokens, "prompt_tokens_details": details});
    let response = json!({"choices": [{"text": "", "finish_reason": "stop"}], "usage": usage});
    lease.responded(200);
    lease.read(response.to_string().as_bytes(), true);
    lease.finish(End::Completed);
    rig.wait_ms(2_500);
    decision
}

pub(super) fn predict(rig: &Rig, text: &str) -> Decision {
    rig.decide(&completion(rig, &json!({"prompt": text})))
}

/// I14.
#[test]
fn a_stream_is_placed_at_its_first_token_and_never_without_one() {
    let role = r#"data: {"choices":[{"index":0,"delta":{"role":"assistant"}}]}"#;
    let error = r#"data: {"error":{"message":"out of memory"}}"#;
    let token = r#"data: {"choices":[{"index":0,"text":"Hi"}]}"#;
    let cases: [(&[&str], End, usize); 7] = [
        (&[], End::Failed(Failure::Broken), 0),
        (&[": ping"], End::Aborted, 0),
        (&[": ping", "data: [DONE]"], End::Completed, 0),
        (&[error, "data: [DONE]"], End::Completed, 0),
        (&[role, error], End::Failed(Failure::Broken), 0),
        (&[role, token, error], End::Failed(Failure::Broken), 1),
        (&[role, token, token], End::Completed, 2),
    ];
    for (events, end, placements) in cases {
        let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
        let request = completion(&rig, &json!({"prompt": text(1, 800), "stream": true}));
        let mut lease = rig.router.route(&request).expect("a is eligible");
        lease.responded(200);
        for event in events {
            lease.read(format!("{event}\n\n").as_bytes(), false);
        }
        assert_eq!(rig.placed_workers().len(), placements.min(1), "{events:?}");
        lease.finish(end);
        assert_eq!(rig.placed_workers().len(), placements, "{events:?}");
    }
}

/// I14: an engine can accept a body and compute only a small part of it.
#[test]
fn the_reported_tokens_or_the_context_limit_a_placement() {
    let mut rig = Rig::new(config(&[]));
    let spec = WorkerSpec {
        context_tokens: Some(1_000),
        ..spec("a")
    };
    let mut config = config(&[]);
    config.workers.push(spec);
    rig.router.configure(config).expect("valid settings");
    rig.probe("a", "boot");
    // The short ones keep the size of a token at four bytes.
    let placed_bytes = |rig: &Rig, seed| {
        predict(rig, &text(seed, 8_000)[..4_800])
            .prediction
            .placed_tokens
            * 4
    };
    serve(&mut rig, &text(1, 8_000), 0, 0);
    assert_eq!(placed_bytes(&rig, 1), 4_000);
    serve(&mut rig, &text(2, 8_000)[..1_000], 10, 0);
    assert_eq!(placed_bytes(&rig, 2), 80);
}

#[test]
fn the_size_of_a_token_is_learned_for_each_pool() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let mut config = Config::clone(&rig.router.config());
    config.workers.push(WorkerSpec {
        models: vec![model("other")],
        ..spec("o")
    });
    rig.router.configure(config).expect("valid settings");
    let chinese = "汉".repeat(3_200);
    serve(&mut rig, &chinese, 4_800, 0);
    let next = predict(&rig, &format!("{chinese}{}", "字".repeat(800)));
    assert_eq!(
        (next.prompt_tokens, next.chosen.predicted_tokens),
        (6_000, 4_800)
    );
    let other = completion(&rig, &json!({"model": "other", "prompt": chinese}));
    assert_eq!(rig.decide(&other).prompt_tokens, 2_400);
    (0..40).for_each(|seed| drop(serve(&mut rig, &text(seed, 4_000), 800, 0)));
    let tokens = predict(&rig, &text(99, 4_000)).prompt_tokens;
    assert!((800..830).contains(&tokens), "{tokens}");
}

/// I14.
#[test]
fn fields_that_the_engine_ignores_cause_neither_load_nor_coverage() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let body = json!({"prompt": text(1, 400), "image_data": vec![0; 256], "sampling_params": {"n": 1_024}});
    let request = completion(&rig, &body);
    assert_eq!((request.sequences, request.prompt.tokens()), (1, 100));
    let truncated = json!({"prompt": text(2, 8_000), "truncate_prompt_tokens": 100});
    let lease = rig.router.route(&completion(&rig, &truncated));
    lease.expect("a is eligible").first_token();
    rig.pump();
    assert_eq!(predict(&rig, &text(2, 8_000)).prediction.placed_tokens, 100);
}

#[test]
fn a_new_prompt_goes_to_the_worker_with_the_older_blocks() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b"]);
    for name in ["a", "b"] {
        let (worker, boot_id) = (worker(&rig.router, name), BootId::new("boot"));
        let started_at = rig.router.link().incarnation(worker.id());
        let probes = rig.router.probes();
        probes.publish_boot_id(&worker, started_at, boot_id.expect("a boot ID"), Some(400));
    }
    rig.pump();
    // Each prompt fills a cache.
    let older = rig.serve(&prompt(1));
    rig.wait_ms(59_000);
    rig.serve(&prompt(2));

    let decision = rig.decide(&hashed(&key(&prompt(3))));
    let (chosen, other) = (&decision.chosen, &decision.runners_up[0]);
    assert_eq!(&chosen.worker, older.id());
    // 4 × 400 tokens at the ages τ and 0.
    assert_eq!((chosen.terms.evicted, other.terms.evicted), (588, 1_600));
    assert_eq!((chosen.score, other.score), (800 + 588, 800 + 1_600));
}
