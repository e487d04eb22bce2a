//! Sessions, and the policies that ignore coverage.

use super::*;

#[test]
fn a_session_keeps_its_worker_if_other_workers_fail() {
    let mut fleet = Numbers::idle(10);
    let of = |fleet: &Numbers, session| {
        let query = Query {
            session: Some(session),
            ..query(None)
        };
        rank(Policy::Sticky, &query, fleet, session)
            .expect("some are up")
            .chosen
            .worker
    };
    let before: Vec<_> = (0..200).map(|session| of(&fleet, session)).collect();
    fleet.down = vec![4];
    for (session, worker) in (0..200).zip(&before) {
        let now = of(&fleet, session);
        assert!(
            now == *worker || *worker == WorkerNo(4),
            "session {session} moved from {worker:?} to {now:?}"
        );
    }
    assert!(
        (0..10).all(|worker| before.contains(&WorkerNo(worker))),
        "sessions are spread"
    );
    let without_a_key = rank(Policy::Sticky, &query(None), &fleet, 3).expect("some are up");
    assert_eq!(without_a_key.reason, Reason::Load);
}

/// Two gateways receive requests of a new conversation at the same time.
#[test]
fn the_session_breaks_ties_and_nothing_else() {
    let mut fleet = Numbers::idle(16);
    let chosen = |fleet: &Numbers, overlap: Option<&Overlap>, session, random| {
        let query = Query {
            session: Some(session),
            ..query(overlap)
        };
        let choice = rank(Policy::CacheAware, &query, fleet, random).expect("all are up");
        (choice.chosen.worker, choice.reason)
    };
    let (fallback, reason) = chosen(&fleet, None, 5, 1);
    assert_eq!(reason, Reason::Session);
    assert!(
        (0..100).all(|random| chosen(&fleet, None, 5, random) == (fallback, Reason::Session)),
        "independent of the random number"
    );
    assert!(
        (0..40).any(|session| chosen(&fleet, None, session, 1).0 != fallback),
        "other sessions have other workers"
    );
    let other = (fallback.0 + 1) % 16;
    let overlap = Overlap::from_steps(&[(90, &[other])]);
    assert_eq!(
        chosen(&fleet, Some(&overlap), 5, 1),
        (WorkerNo(other), Reason::CacheHit),
        "coverage comes first"
    );
    fleet.others[fallback.0 as usize] = queued(1);
    assert!(
        (0..100).all(|random| chosen(&fleet, None, 5, random).0 != fallback),
        "load comes first"
    );
    let of_load = rank(
        Policy::LeastLoad,
        &Query {
            session: Some(5),
            ..query(None)
        },
        &fleet,
        1,
    )
    .expect("all are up");
    assert_eq!(
        of_load.reason,
        Reason::Load,
        "other policies ignore sessions"
    );
}

#[test]
fn round_robin_selects_each_worker_in_turn() {
    let fleet = Numbers::idle(5);
    let turns = |turn| {
        rank(
            Policy::RoundRobin,
            &Query {
                turn,
                ..query(None)
            },
            &fleet,
            0,
        )
        .expect("all are up")
    };
    assert_eq!(
        (0..7)
            .map(|turn| turns(turn).chosen.worker.0)
            .collect::<Vec<_>>(),
        [0, 1, 2, 3, 4, 0, 1]
    );
}

#[test]
fn least_load_counts_the_whole_mesh() {
    let mut fleet = Numbers::idle(4);
    fleet.own = [queued(10), queued(500), queued(20), queued(30)].to_vec();
    fleet.others = [queued(700), queued(0), queued(100), queued(80)].to_vec();
    let choice = rank(Policy::LeastLoad, &query(None), &fleet, 1).expect("all are up");
    assert_eq!(choice.chosen.worker, WorkerNo(3));
}

#[test]
fn an_unknown_policy_is_refused_with_the_list() {
    for policy in POLICIES {
        assert_eq!(policy.name().parse(), Ok(policy));
    }
    let error = "fastest".parse::<Policy>().expect_err("not a policy");
    assert_eq!(
        error.to_string(),
        "the policy \"fastest\" does not exist; use one of: cache-aware, least-load, round-robin, sticky"
    );
}
