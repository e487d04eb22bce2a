//! Order and bound of the stored decisions, and the result of a request while it progresses.

use std::time::{Duration, Instant};

use axum::http::{HeaderMap, HeaderValue};
use covey::{ModelName, Policy, Role};
use covey_crdt::id::WorkerId;
use covey_router::index::Version;
use covey_router::{Candidate, Decision, Outcome, Reason, ScoreTerms};

use super::*;
use crate::http::fault::Fault;
use crate::http::headers;
use crate::http::request_id::RequestIds;
use crate::telemetry::attempt::{AttemptResult, Tokens};

fn worker(name: &str) -> WorkerId {
    WorkerId::new(name, 0).expect("a name")
}

fn store(ring: &Decisions, id: &str, to: &str) -> Arc<Attempt> {
    let mut client = HeaderMap::new();
    client.insert(
        headers::REQUEST_ID,
        HeaderValue::from_str(id).expect("plain"),
    );
    let decision = Decision {
        chosen: Candidate {
            worker: worker(to),
            predicted_tokens: 900,
            queued_tokens: 50,
            waiting_tokens: 0,
            terms: ScoreTerms {
                queued: 50,
                uncached: 100,
                ..ScoreTerms::default()
            },
            score: 150,
        },
        runners_up: vec![Candidate {
            worker: worker("other"),
            predicted_tokens: 10,
            queued_tokens: 400,
            waiting_tokens: 0,
            terms: ScoreTerms {
                queued: 400,
                uncached: 990,
                ..ScoreTerms::default()
            },
            score: 1_390,
        }],
        zone: None,
        is_remote: false,
        model: ModelName::new("m").expect("a name"),
        attempt: 1,
        prediction: covey_router::Prediction::default(),
        miss_evidence: None,
        kind: covey_prompt::RequestKind::Chat,
        check: None,
        policy: Policy::CacheAware,
        reason: Reason::CacheHit,
        outcome: Outcome::Hit,
        role: Role::Both,
        prompt_tokens: 1_000,
        waited_for: None,
        shared_tokens: 0,
        waited: Duration::ZERO,
        shadow: None,
        version: Version {
            replica_id: 1,
            changes: 7,
        },
        index_age: Duration::from_millis(3),
        lookup_time: Duration::from_micros(21),
    };
    let attempt = Arc::new(Attempt::new(
        RequestIds::new(1).for_request(&client),
        None,
        Arc::new(decision),
        None,
    ));
    ring.store(&attempt);
    attempt
}

fn names(shown: &[DecisionView]) -> Vec<&str> {
    shown.iter().map(|one| one.request_id.as_str()).collect()
}

#[test]
fn the_last_decisions_are_found_in_order_by_request_and_by_worker() {
    let ring = Decisions::new(4);
    assert!(ring.last(None, 20).is_empty());
    for (id, to) in [
        ("r1", "a"),
        ("r2", "b"),
        ("r3", "a"),
        ("r3", "b"),
        ("r4", "a"),
        ("r5", "b"),
    ] {
        store(&ring, id, to);
    }
    assert_eq!(
        names(&ring.last(None, 20)),
        ["r3", "r3", "r4", "r5"],
        "the two oldest ones were replaced"
    );
    assert_eq!(names(&ring.last(None, 2)), ["r4", "r5"]);
    assert_eq!(names(&ring.last(Some("a"), 20)), ["r3", "r4"]);
    assert_eq!(
        ring.for_request("r3")
            .iter()
            .map(|one| one.chosen.worker.as_str())
            .collect::<Vec<_>>(),
        ["a", "b"]
    );
    assert!(ring.for_request("r1").is_empty());
    let none = Decisions::new(0);
    store(&none, "r1", "a");
    assert!(none.last(None, 20).is_empty());
}

#[test]
fn each_part_of_the_result_is_shown_immediately() {
    let ring = Decisions::new(4);
    let attempt = store(&ring, "r1", "a");
    let response = || ring.for_request("r1").remove(0).response;
    assert_eq!(
        (response().state.as_str(), response().ttft_ms),
        ("waiting", None)
    );
    attempt.first_token.get_or_init(Instant::now);
    assert!(response().state == "responding" && response().ttft_ms.is_some());
    attempt.result.get_or_init(|| AttemptResult {
        end: covey::End::Failed(covey::Failure::Broken),
        fault: Some(Fault::Broken),
        is_partial: false,
        ended: Instant::now(),
        status: Some(200),
        last_token: None,
        usage: Some(covey_prompt::Usage {
            prompt_tokens: 1_000,
            cached_tokens: Some(896),
        }),
        tokens: Tokens::default(),
        is_unread: false,
    });
    let response = response();
    assert_eq!(
        (response.state.as_str(), response.fault.as_deref()),
        ("failed", Some("broken"))
    );
    assert_eq!(
        (
            response.reported_prompt_tokens,
            response.reported_cached_tokens
        ),
        (Some(1_000), Some(896))
    );
}

#[test]
fn decisions_of_parallel_threads_are_all_stored() {
    let ring = Decisions::new(64);
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let ring = &ring;
            scope.spawn(move || {
                (0..8).for_each(|nth| drop(store(ring, &format!("r{thread}-{nth}"), "a")))
            });
        }
    });
    let all = ring.last(None, 100);
    let distinct: std::collections::BTreeSet<_> = names(&all).into_iter().collect();
    assert_eq!(distinct.len(), 64);
}
