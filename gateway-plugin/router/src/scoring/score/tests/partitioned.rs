//! Choices while other gateways are unreachable.

use super::*;

/// Selects a worker for a prompt of which the fallback worker is expected to have the share `expected`.
fn choice(fleet: &Numbers, overlap: Option<&Overlap>, expected: f64, random: u64) -> Ranking {
    let query = Query {
        fallback: Some(Fallback {
            key: 77,
            external_share: expected / 2.0,
        }),
        ..query(overlap)
    };
    rank(Policy::CacheAware, &query, fleet, random).expect("all are eligible")
}

fn fallback_of(fleet: &Numbers) -> WorkerNo {
    choice(fleet, None, 1.0, 1).chosen.worker
}

#[test]
fn isolated_gateways_select_the_same_worker_for_a_prompt() {
    let fleet = Numbers::idle(16);
    let fallback = fallback_of(&fleet);
    for random in 0..200 {
        let choice = choice(&fleet, None, 0.5, mix(random));
        assert_eq!(
            (choice.chosen.worker, choice.reason, depth(&choice.chosen)),
            (fallback, Reason::Fallback, 0)
        );
        assert_eq!(
            choice.chosen.score,
            2 * (6_400 - 6_399 / 2),
            "half of the reusable tokens are expected"
        );
    }
}

#[test]
fn the_fallback_is_selected_if_it_is_expected_to_have_more_than_the_holders() {
    let mut fleet = Numbers::idle(16);
    let fallback = fallback_of(&fleet);
    let holder = WorkerNo((fallback.0 + 1) % 16);
    let overlap = Overlap::from_steps(&[(60, &[holder.0])]);
    assert_eq!(
        choice(&fleet, Some(&overlap), 0.5, 3).chosen.worker,
        holder,
        "the holder has more than the fallback worker is expected to have"
    );
    assert_eq!(
        choice(&fleet, Some(&overlap), 0.9, 3).chosen.worker,
        fallback
    );
    let no_external_requests = choice(&fleet, None, 0.05, 3);
    assert_ne!(
        no_external_requests.reason,
        Reason::Fallback,
        "unreachable gateways without requests do not matter"
    );
    assert_eq!(
        choice(&fleet, None, 9.0, 3).chosen.score,
        2,
        "at most the whole prompt is expected"
    );
    fleet.others[fallback.0 as usize] = queued(70 * 64);
    assert_eq!(
        choice(&fleet, Some(&overlap), 0.9, 3).chosen.worker,
        holder,
        "the queue of the fallback worker counts"
    );
}

#[test]
fn reported_requests_of_unreachable_gateways_count_as_load() {
    let overlap = Overlap::from_steps(&[(50, &[3])]);
    let mut fleet = Numbers::idle(8);
    fleet.external_load = vec![Load::default(); 8];
    fleet.external_load[3] = queued(40_000);
    for random in 0..100 {
        let chosen = rank(
            Policy::CacheAware,
            &query(Some(&overlap)),
            &fleet,
            mix(random),
        )
        .expect("all are eligible");
        assert_ne!(chosen.chosen.worker, WorkerNo(3));
    }
}
