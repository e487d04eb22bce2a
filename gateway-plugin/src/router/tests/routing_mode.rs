//! Decisions with and without the routing mode of the mesh.

use super::*;
use crate::policy::RoutingMode;

/// Routes a request, and ends it before a worker has it.
fn decide(rig: &Rig, key: &RequestKey, routing_mode: RoutingMode) -> Routed {
    rig.plugin
        .route(
            key,
            &Hints {
                routing_mode,
                ..Hints::default()
            },
        )
        .expect("workers are usable")
}

#[test]
fn shadow_mode_routes_like_off_and_reports_the_choice_of_on() {
    let now_us = Arc::new(AtomicU64::new(1));
    let influences = [RoutingMode::On, RoutingMode::Off, RoutingMode::Shadow];
    let mut rigs = influences.map(|_| {
        let read = Arc::clone(&now_us);
        let mut rig = Rig::on(
            Clock::new(move || read.load(Ordering::Relaxed)),
            Policy::CacheAware,
        );
        rig.add_workers(&["a", "b", "c", "d", "e"]);
        rig
    });
    let (mut different, mut cached) = (0, 0);
    for nth in 0..300 {
        now_us.fetch_add(7_000, Ordering::Relaxed);
        let key = key(&prompt(nth % 23));
        let [on, off, shadow] = [0, 1, 2].map(|at: usize| decide(&rigs[at], &key, influences[at]));
        let reported = shadow.shadow.as_ref().expect("a choice of the mesh");
        assert_eq!(
            (&shadow.worker, shadow.score, shadow.outcome),
            (&off.worker, off.score, Outcome::Off)
        );
        assert_eq!(
            (&reported.worker, reported.predicted_tokens),
            (&on.worker, on.predicted_tokens)
        );
        assert_eq!(
            (on.shadow, off.shadow, off.predicted_tokens),
            (None, None, 0)
        );
        different += u32::from(on.worker != off.worker);
        cached += u32::from(reported.predicted_tokens > reported.selected_tokens);
        drop((on.ticket, off.ticket, shadow.ticket));
        // The same request reaches the same worker of all three.
        let worker = id(["a", "b", "c", "d", "e"][nth as usize * 7 % 5]);
        for rig in &mut rigs {
            let hints = Hints {
                only: Some(&worker),
                ..Hints::default()
            };
            let mut routed = rig
                .plugin
                .route(&key, &hints)
                .expect("the worker is usable");
            rig.plugin.accepted(&mut routed.ticket, &key);
            rig.plugin.ended(routed.ticket, &key, b"", End::Completed);
            rig.pump();
        }
    }
    assert!(
        different > 100 && cached > 20,
        "{different} different choices, {cached} with more cached tokens"
    );
}
