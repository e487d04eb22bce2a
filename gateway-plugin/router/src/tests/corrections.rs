//! Reported cached tokens correct the estimates.

use covey_prompt::Tenant;
use serde_json::json;

use super::placements::{predict, serve, serve_request, text};
use super::*;
use crate::prediction::Mismatch;

/// Serves 24 conversations in turns of 1,000 tokens. `report` gets the number of a follow-up and the length of its
/// previous turn, and returns the cached tokens. Returns the predicted tokens for each reported one.
fn converse(rig: &mut Rig, report: impl Fn(u64, u64) -> u64) -> f64 {
    let (mut predicted, mut reported) = (0, 0);
    for nth in 0..96 {
        let (conversation, turn) = (nth % 24, nth / 24);
        let tokens = 1_000 * (turn + 1);
        let cached = report(nth as u64, 1_000 * turn as u64);
        let decision = serve(rig, &text(conversation, 4 * tokens), tokens, cached);
        predicted += decision.chosen.predicted_tokens;
        reported += cached;
    }
    predicted as f64 / reported as f64
}

#[test]
fn a_steady_bias_of_estimates_is_removed() {
    let all: fn(u64, u64) -> u64 = |_, previous| previous;
    let cases = [
        ("no bias", all, 0.001),
        ("large blocks", |_, previous| previous / 544 * 544, 0.1),
        ("an old state", |_, previous| previous * 2 / 3, 0.05),
        (
            "evictions",
            |nth, previous| previous * u64::from(nth % 5 > 1),
            0.1,
        ),
    ];
    for (name, report, error_max) in cases {
        let ratio = converse(&mut Rig::with_workers(Policy::CacheAware, &["a"]), report);
        assert!((ratio - 1.0).abs() < error_max, "{name}: {ratio}");
    }
}

#[test]
fn a_holder_with_a_bias_keeps_its_whole_score() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let text = text(1, 4_000);
    for cached in [0, 992, 992, 0, 0, 0, 0, 0, 0] {
        serve(&mut rig, &text, 1_000, cached);
    }
    let next = predict(&rig, &text).prediction;
    assert_eq!((next.tokens, next.scored_tokens), (250, 999));
}

#[test]
fn predictions_follow_a_worker_that_keeps_reporting_no_cached_tokens() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let (text, a) = (text(1, 4_000), worker(&rig.router, "a"));
    let mut predicted = |cached| {
        serve(&mut rig, &text, 1_000, cached)
            .chosen
            .predicted_tokens
    };
    assert_eq!([0; 6].map(&mut predicted), [0, 999, 999, 999, 0, 0]);
    assert_eq!(a.mismatch(), Some(Mismatch::NotCached));
    assert_eq!(a.lowered_percent(), 100);
    // The coverage was never removed.
    let recovery = [992; 9].map(&mut predicted);
    assert!(recovery.is_sorted() && recovery[8] == 999, "{recovery:?}");
    assert_eq!(a.mismatch(), None);
}

#[test]
fn wrong_predictions_are_no_incident_after_the_traffic_has_stopped() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let mut sent_at = Instant::ZERO;
    for _ in 0..6 {
        sent_at = rig.router.clock().now();
        serve(&mut rig, &text(1, 4_000), 1_000, 0);
    }
    let (a, now) = (worker(&rig.router, "a"), rig.router.clock().now());
    assert_eq!(
        a.recent_mismatch(sent_at + Duration::from_secs(299)),
        Some(Mismatch::NotCached)
    );
    assert_eq!(a.recent_mismatch(now + Duration::from_secs(300)), None);
}

/// I14: a client can make an engine skip its cache, for example with `prompt_logprobs`.
#[test]
fn the_misses_of_one_key_change_nothing_for_most_other_keys() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let body = json!({"prompt": text(1, 4_000)}).to_string();
    let request = |rig: &Rig, id| {
        let mut request = rig.router.read(Some(Api::Completions), body.as_bytes());
        request.tenant = Tenant::new(id);
        Arc::new(request)
    };
    let hostile = request(&rig, 1_000);
    for cached in [0, 992].into_iter().chain([0; 20]) {
        serve_request(&mut rig, &hostile, 1_000, cached);
    }
    assert_eq!(rig.decide(&hostile).prediction.tokens, 0);
    let is_affected = |id: &u64| {
        let next = rig.decide(&request(&rig, *id)).prediction;
        (next.tokens, next.scored_tokens) != (999, 999)
    };
    // One of 16 keys shares its group at this worker.
    let affected = (0..160).filter(is_affected).count();
    assert!(affected < 20, "{affected}");
}

/// Hazard: SGLang reports 0 in the responses API unless the operator has enabled the report.
#[test]
fn reports_change_the_route_only_if_the_worker_has_ever_reported_a_hit() {
    for (first_report, is_moved) in [(0, false), (992, true)] {
        let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
        let text = text(1, 4_000);
        for cached in [0, first_report].into_iter().chain([0; 8]) {
            serve(&mut rig, &text, 1_000, cached);
        }
        let _busy = rig.route(&key(&prompt(1)));
        rig.add_workers(&["b"]);
        let next = predict(&rig, &text);
        assert_eq!(next.chosen.worker == id("b"), is_moved);
        assert_eq!(next.chosen.predicted_tokens, 0);
    }
}

#[test]
fn full_hits_of_an_overestimated_prompt_do_not_lower_predictions() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let text = text(1, 8_000);
    serve(&mut rig, &text, 0, 0);
    (0..4).for_each(|_| drop(serve(&mut rig, &text, 500, 496)));
    assert_eq!(predict(&rig, &text).chosen.predicted_tokens, 1_999);
}
