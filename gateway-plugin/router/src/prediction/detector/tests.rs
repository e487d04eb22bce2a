//! The detected causes of wrong predictions.

use super::*;

fn seen(predicted: u64, reported: u64) -> Observation {
    Observation {
        prompt_tokens: 1_000,
        reported_prompt_tokens: 1_000,
        predicted_tokens: predicted,
        reported_tokens: Some(reported),
        block_tokens: 16,
        is_estimate: false,
        known_tokens: 0,
        is_cache_full: false,
        tenant: 0,
        kind: RequestKind::Chat,
    }
}

/// Returns the cause after these requests.
fn named(feed: FeedState, all: impl IntoIterator<Item = Observation>) -> Option<Mismatch> {
    let mut detector = Detector::default();
    detector.feed(feed, None);
    for one in all {
        detector.observe(one);
    }
    assert_eq!(detector.mismatch().0, detector.diagnose().mismatch);
    detector.mismatch().0
}

#[test]
fn correct_predictions_have_no_cause() {
    assert_eq!(
        named(FeedState::Complete, (0..200).map(|i| seen(i * 16, i * 16))),
        None
    );
    // Evictions that are not reported yet cause single differences.
    let rarely = (0..200).map(|i| {
        if i % 20 == 7 {
            seen(160, 0)
        } else {
            seen(160, 160)
        }
    });
    assert_eq!(named(FeedState::Complete, rarely), None);
    // Without events, the last block of a response is unknown.
    assert_eq!(
        named(FeedState::None, (0..200).map(|i| seen(i * 16, i * 16 + 16))),
        None
    );
    assert_eq!(Detector::default().diagnose(), Diagnosis::default());
}

#[test]
fn different_prompt_lengths_show_another_tokenization() {
    let other = |i: u64| Observation {
        reported_prompt_tokens: 1_001,
        ..seen(0, i * 16)
    };
    assert_eq!(
        named(FeedState::Complete, (0..3).map(other)),
        Some(Mismatch::Tokenization)
    );
    assert_eq!(named(FeedState::Complete, (0..2).map(other)), None);
    let tools = (0..64).map(|i| if i % 16 == 0 { other(i) } else { seen(16, 16) });
    assert_eq!(named(FeedState::None, tools), Some(Mismatch::Tokenization));
}

#[test]
fn reports_that_are_no_multiples_show_another_block_size() {
    let small = (1..40).map(|i| seen(i * 16, i * 8));
    assert_eq!(named(FeedState::Complete, small), Some(Mismatch::BlockSize));
    let large = (1..40).map(|i| seen((2 * i + i % 2) * 16, i * 32));
    assert_eq!(named(FeedState::None, large), Some(Mismatch::BlockSize));
    let mut detector = Detector::default();
    detector.observe(seen(0, 0));
    assert_eq!(detector.mismatch(), (None, false));
    detector.feed(FeedState::Complete, Some(64));
    assert_eq!(detector.mismatch(), (Some(Mismatch::BlockSize), true));
    assert!(detector.diagnose().evidence.contains("64"));
    detector.observe(Observation {
        block_tokens: 64,
        ..seen(0, 0)
    });
    assert_eq!(detector.mismatch(), (None, true));
}

#[test]
fn differences_of_salted_requests_only_show_the_salt() {
    let mixed = |i: u64| match i % 2 {
        0 => seen(160, 160),
        _ => Observation {
            kind: RequestKind::Salted,
            ..seen(0, 160)
        },
    };
    assert_eq!(
        named(FeedState::None, (0..20).map(mixed)),
        Some(Mismatch::SaltOrAdapter)
    );
    // If all requests differ, the salt is not the cause.
    let all = (0..20).map(|i| Observation {
        kind: [RequestKind::Salted, RequestKind::Chat][i as usize % 2],
        ..seen(0, 160)
    });
    assert_eq!(named(FeedState::None, all), Some(Mismatch::Unknown));
}

#[test]
fn hits_on_a_system_prompt_do_not_hide_lost_histories_but_a_full_cache_explains_them() {
    let turns = |is_cache_full| {
        (1..=20).map(move |turn| Observation {
            is_estimate: true,
            is_cache_full,
            ..seen(if turn % 4 == 0 { 1_024 } else { 8_192 }, 1_024)
        })
    };
    assert_eq!(
        named(FeedState::None, turns(false)),
        Some(Mismatch::NotCached)
    );
    assert_eq!(named(FeedState::None, turns(true)), None);
}

#[test]
fn missing_hits_of_a_complete_feed_show_wrong_events() {
    let over = || (0..20).map(|i| seen(160, if i % 3 == 0 { 0 } else { 160 }));
    assert_eq!(named(FeedState::Complete, over()), Some(Mismatch::Events));
    assert_eq!(
        named(FeedState::None, over()),
        None,
        "placements do not see eviction"
    );
    assert_eq!(
        named(FeedState::None, (0..20).map(|_| seen(160, 0))),
        Some(Mismatch::NotCached)
    );
    assert_eq!(
        named(FeedState::None, (0..20).map(|_| seen(160, 112))),
        Some(Mismatch::Unknown)
    );
}

#[test]
fn omitted_counts_of_reporting_workers_are_zero() {
    let silent = Observation {
        reported_tokens: None,
        ..seen(160, 0)
    };
    assert_eq!(
        named(FeedState::Complete, (0..40).map(|_| silent)),
        None,
        "it never reports"
    );
    let then = std::iter::once(seen(160, 160)).chain((0..40).map(|_| silent));
    assert_eq!(named(FeedState::Complete, then), Some(Mismatch::Events));
}

#[test]
fn changes_of_the_cause_are_returned_once() {
    let mut detector = Detector::default();
    let mut changes = Vec::new();
    for i in 0..200 {
        let ours = if (20..60).contains(&i) { 999 } else { 1_000 };
        detector.observe(Observation {
            prompt_tokens: ours,
            ..seen(16, 16)
        });
        let (cause, is_new) = detector.mismatch();
        changes.extend(is_new.then_some(cause));
    }
    assert_eq!(changes, [Some(Mismatch::Tokenization), None]);
    detector.forget();
    assert_eq!(detector.diagnose().requests, 0);
}
