//! Decisions while the view of the mesh is stale or incomplete.

use covey_crdt::id::{BootId, Incarnation};

use super::*;
use crate::engine::Report;

#[test]
fn a_stale_view_is_not_used() {
    struct Silent(Arc<Mutex<Duration>>);
    impl Sink for Silent {
        fn submit(&self, _: Local) -> bool {
            true
        }
        fn idle_for(&self) -> Duration {
            *self.0.lock().expect("no test panicked")
        }
    }
    let (router, _) = on_a_clock(config(&["a"]));
    let silent = Arc::new(Mutex::new(Duration::ZERO));
    router.link().connect(Silent(Arc::clone(&silent)));
    let seeds = std::cell::Cell::new(0);
    // Each request leaves a pending prompt.
    let outcome = || {
        route(&router, &key(&prompt(seeds.replace(seeds.get() + 1))))
            .decision()
            .outcome
    };
    assert_eq!(outcome(), Outcome::Stale, "nothing fed it yet");
    let mut rig = Rig::over(Arc::clone(&router), Arc::default(), ReplicaId(1));
    rig.pump();
    assert_eq!(outcome(), Outcome::None);
    *silent.lock().expect("no test panicked") = VIEW_AGE_MAX + Duration::from_millis(1);
    assert_eq!(outcome(), Outcome::Stale, "the mesh thread stalls");
    *silent.lock().expect("no test panicked") = VIEW_AGE_MAX;
    assert_eq!(outcome(), Outcome::None);
    let _next_replica_id = router.mesh_host(ReplicaId(2), None);
    assert_eq!(
        outcome(),
        Outcome::Stale,
        "a new replica ID knows nothing until it is clean"
    );
    rig.host.record_event(&MeshEvent::Clean);
    rig.host.publish();
    assert_eq!(
        outcome(),
        Outcome::Stale,
        "an old replica ID's word does not count"
    );
}

#[test]
fn gateways_without_a_usable_replica_agree_on_the_worker_of_a_conversation() {
    let workers = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let chosen_workers = |seed| {
        let clock = Clock::new(|| Instant::ZERO);
        let router = Router::new(config(&workers), seed, clock).expect("valid settings");
        let choose = |conversation| {
            let lease = route(&router, &key(&prompt(conversation)));
            assert_eq!(lease.decision().outcome, Outcome::Stale);
            lease.worker().id().clone()
        };
        (0..20).map(choose).collect::<Vec<_>>()
    };

    assert_eq!(chosen_workers(1), chosen_workers(2));
}

#[test]
fn a_view_is_clean_only_after_publication() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let mut next = Rig::over(
        Arc::clone(&rig.router),
        Arc::clone(&rig.submitted),
        ReplicaId(2),
    );
    rig.submitted.lock().expect("no test panicked").clear();
    next.pump();
    assert!(!rig.router.link().is_stale());
    let mut last = rig.router.mesh_host(ReplicaId(3), None);
    last.load(
        ReplicaId(9),
        &id("a"),
        Some(Load {
            requests: 1,
            queued_tokens: 1,
            ..Load::default()
        }),
    );
    let held = rig.router.link().index_snapshot();
    assert_eq!(last.publish(), None, "to the copy without readers");
    last.load(
        ReplicaId(9),
        &id("a"),
        Some(Load {
            requests: 2,
            queued_tokens: 1,
            ..Load::default()
        }),
    );
    last.record_event(&MeshEvent::Clean);
    assert!(last.publish().is_some(), "a reader holds the other one");
    assert!(rig.router.link().is_stale());
    drop(held);
    assert_eq!(last.publish(), None);
    assert!(!rig.router.link().is_stale());
}

/// Hazard: a saved replica has the previous engine, and the probes that replace it wait until the gateway has joined.
#[test]
fn a_stale_view_disputes_no_worker() {
    let (router, _) = on_a_clock(config(&["a"]));
    let saved = Incarnation::unknown().next(BootId::new("earlier").expect("a boot ID"));
    let report = Report {
        boot_id: "later".to_owned(),
        ..Report::default()
    };
    let is_disputed = || {
        let worker = worker(&router, "a");
        (0..5).for_each(|_| router.probes().record_report(&worker, &report, &saved));
        worker.is_disputed(router.clock().now())
    };
    assert!(!is_disputed());
    Rig::over(Arc::clone(&router), Arc::default(), ReplicaId(1)).pump();
    assert!(is_disputed());
}
