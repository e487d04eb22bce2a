//! The text of a complete decision, and its variants.

use super::*;
use crate::telemetry::IndexVersion;

fn candidate(worker: &str, predicted_tokens: u64, queued_tokens: u64) -> CandidateView {
    let uncached_tokens = 12_040 - predicted_tokens;
    let evicted_tokens = uncached_tokens / 4;
    CandidateView {
        worker: worker.to_owned(),
        predicted_tokens,
        queued_tokens,
        uncached_tokens,
        evicted_tokens,
        delay_tokens: 128,
        busy_tokens: 0,
        distance_tokens: None,
        score: queued_tokens + uncached_tokens + evicted_tokens + 128,
    }
}

fn hit() -> DecisionView {
    DecisionView {
        role: "both".to_owned(),
        gateway: None,
        request_id: "r-17".to_owned(),
        attempt: 1,
        unix_ms: 1_764_500_000_000,
        age_ms: 4_210,
        policy: "cache-aware".to_owned(),
        reason: "cache_hit".to_owned(),
        outcome: "hit".to_owned(),
        looked_up_by: "tokens".to_owned(),
        sources: SourcesView {
            placed_tokens: 11_900,
            event_tokens: 11_264,
            events_overrule: true,
            kind: "chat".to_owned(),
            self_check: Some("passed".to_owned()),
            ..SourcesView::default()
        },
        prompt_tokens: 12_040,
        queue_ms: 0,
        waited_for: None,
        chosen: candidate("w1", 11_264, 1_200),
        zone: None,
        is_remote: false,
        runners_up: vec![candidate("w0", 4_096, 300), candidate("w3", 0, 0)],
        shadow: None,
        view: IndexVersion {
            replica_id: 1,
            changes: 1_284,
            age_ms: 2,
        },
        lookup_us: 31,
        response: ResponseView {
            state: "completed".to_owned(),
            fault: None,
            status: None,
            ttft_ms: Some(412),
            reported_prompt_tokens: Some(12_040),
            reported_cached_tokens: Some(11_264),
        },
    }
}

type Change = fn(&mut DecisionView);

fn shown(decision: DecisionView) -> String {
    decision_text("gw-a", &decision)
}

#[test]
fn a_decision_has_worker_reason_comparison_prediction_and_result() {
    let expected = "\
request    r-17, decided by gw-a 4.2 s ago
worker     w1, selected by policy cache-aware
reason     the worker has a useful part of the prompt cached, and the lowest score (cache_hit)
coverage   the selected worker has a prefix of the prompt cached (hit)
predicted  11,264 of 12,040 prompt tokens cached on w1
sources    11,900 tokens from placements, 0 from pending prompts, 11,264 from KV events
KV events  overrule placements: the self-check has passed for chat requests
response   completed, first output 412 ms after the decision
reported   11,264 of 12,040 prompt tokens cached: as predicted
index      2 ms old; lookup by tokens in 31 µs
compared   WORKER    CACHED    QUEUED  UNCACHED   EVICTED     DELAY      BUSY     SCORE
           w1        11,264     1,200       776       194       128         0     2,298  selected
           w0         4,096       300     7,944     1,986       128         0    10,358
           w3             0         0    12,040     3,010       128         0    15,178
           all values in tokens. The lowest score wins. It is the sum of these weighted terms: the queue,
           the uncached prompt (by default twice), evicted blocks, the delay of running requests, and the wait in a full engine (busy)
";
    assert_eq!(shown(hit()), expected);
}

#[test]
fn a_spillover_shows_the_zone_and_the_distance() {
    let mut decision = hit();
    decision.reason = "spillover".to_owned();
    decision.zone = Some("us".to_owned());
    decision.is_remote = true;
    decision.chosen.distance_tokens = Some(1_000);
    decision.chosen.score += 1_000;

    let text = shown(decision);
    for expected in [
        "worker     w1 in the remote zone us, selected by",
        "reason     the request left the gateway's zone, because",
        "DELAY      BUSY  DISTANCE     SCORE\n",
        "  128         0     1,000     3,298  selected\n",
        "  128         0         0    10,358\n",
    ] {
        assert!(text.contains(expected), "no {expected:?} in\n{text}");
    }
}

#[test]
fn other_results_are_described() {
    let cases: [(Change, &str); 9] = [
        (|d| d.queue_ms = 1_200, "waited     1,200 ms, because"),
        (
            |d| d.looked_up_by = "bytes".into(),
            "cached: the prediction is an estimate",
        ),
        (
            |d| d.response.reported_cached_tokens = Some(10_000),
            "1,264 fewer than predicted; if this persists",
        ),
        (
            |d| d.response.reported_cached_tokens = Some(12_000),
            "736 more than predicted",
        ),
        (
            |d| d.response.reported_cached_tokens = None,
            "reported   no cached tokens reported (vLLM",
        ),
        (
            |d| (d.response.state, d.response.fault) = ("failed".into(), Some("cut".into())),
            "response   failed (cut), first",
        ),
        (
            |d| (d.response.state, d.response.status) = ("refused".into(), Some(503)),
            "rejected with status 503",
        ),
        (
            |d| d.reason = "session".into(),
            "the session has affinity to this worker, and no other worker was better (session)",
        ),
        (
            |d| (d.attempt, d.age_ms) = (2, 7_400_000),
            "gw-a 2 h 3 min ago, attempt 2",
        ),
    ];
    for (change, expected) in cases {
        let mut decision = hit();
        change(&mut decision);
        let text = shown(decision);
        assert!(text.contains(expected), "no {expected:?} in\n{text}");
    }
}

#[test]
fn escape_sequences_in_a_decision_do_not_reach_the_terminal() {
    let hostile = || "\u{1b}[2J\nx".to_owned();
    let mut decision = hit();
    (decision.request_id, decision.chosen.worker, decision.policy) =
        (hostile(), hostile(), hostile());
    (decision.reason, decision.outcome, decision.looked_up_by) = (hostile(), hostile(), hostile());
    (decision.response.state, decision.runners_up[0].worker) = (hostile(), hostile());
    let result = crate::telemetry::decisions::ResultView {
        request_id: hostile(),
        model: Some(hostile()),
        error: Some(hostile()),
        ..Default::default()
    };
    let report = DecisionsReport {
        gateway: hostile(),
        decisions: vec![decision],
        results: vec![result],
        unanswered: vec![hostile()],
        ..DecisionsReport::default()
    };
    let text = text(&crate::admin::printable::printable_report(&report));
    assert!(
        !text.contains('\u{1b}') && text.lines().count() == 23,
        "{text}"
    );
}

#[test]
fn a_running_request_comes_before_an_older_one_with_the_same_id() {
    let mut decision = hit();
    decision.unix_ms = 2_000;
    decision.response.state = "responding".to_owned();
    let older = crate::telemetry::decisions::ResultView {
        unix_ms: 1_000,
        ..Default::default()
    };
    let report = DecisionsReport {
        decisions: vec![decision],
        results: vec![older],
        ..DecisionsReport::default()
    };
    assert!(text(&report).starts_with("result     none yet: the request is in flight\n"));
}

#[test]
fn a_failed_self_check_is_shown_with_its_cause() {
    let mut decision = hit();
    decision.sources.events_overrule = false;
    decision.sources.self_check = Some("failed".to_owned());
    decision.sources.cause = Some("tokenization".to_owned());
    let text = shown(decision);
    assert!(
        text.contains("has failed for chat requests (tokenization)"),
        "{text}"
    );
}
