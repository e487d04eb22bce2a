//! Decisions with and without the routing mode of the mesh.

use super::*;
use crate::config::RoutingMode;

#[test]
fn shadow_mode_routes_like_off_and_reports_the_choice_of_on() {
    let now_us = Arc::new(AtomicU64::new(1));
    let modes = [RoutingMode::On, RoutingMode::Off, RoutingMode::Shadow];
    let mut rigs = modes.map(|mode| {
        let read = Arc::clone(&now_us);
        let mut rig = Rig::on(
            Clock::new(move || Instant::from_micros(read.load(Ordering::Relaxed))),
            Config {
                routing_mode: [(model("m"), mode)].into(),
                ..config(&[])
            },
        );
        rig.add_workers(&["a", "b", "c", "d", "e"]);
        rig
    });
    let (mut different, mut cached) = (0, 0);
    for nth in 0..300 {
        // The pending prompts of the previous round differ between the modes, and have ended by now.
        now_us.fetch_add(1_007_000, Ordering::Relaxed);
        // Ties go to the least recently used worker, so all three must have used their workers in the same order.
        for name in ["a", "b", "c", "d", "e"] {
            now_us.fetch_add(1, Ordering::Relaxed);
            for rig in &rigs {
                let attempt = Attempt {
                    only: Some(worker(&rig.router, name).no()),
                    ..Attempt::default()
                };
                let lease = rig.attempt(&key(b"ping"), &attempt);
                lease.expect("the worker is eligible").responded(400);
            }
        }

        let key = key(&prompt(nth % 23));
        let [on, off, shadow] = rigs.each_ref().map(|rig| rig.decide(&hashed(&key)));
        let reported = shadow.shadow.as_ref().expect("a choice of the mesh");
        assert_eq!(
            (&shadow.chosen.worker, shadow.chosen.score, shadow.outcome),
            (&off.chosen.worker, off.chosen.score, Outcome::Off)
        );
        assert_eq!(
            (&reported.worker, reported.predicted_tokens),
            (&on.chosen.worker, on.chosen.predicted_tokens)
        );
        assert_eq!(
            (on.shadow, off.shadow, off.chosen.predicted_tokens),
            (None, None, 0)
        );
        different += u32::from(on.chosen.worker != off.chosen.worker);
        cached += u32::from(reported.predicted_tokens > reported.selected_tokens);
        // The same request reaches the same worker of all three.
        let name = ["a", "b", "c", "d", "e"][nth as usize * 7 % 5];
        for rig in &mut rigs {
            let attempt = Attempt {
                only: Some(worker(&rig.router, name).no()),
                ..Attempt::default()
            };
            let mut lease = rig.attempt(&key, &attempt).expect("the worker is eligible");
            lease.first_token();
            lease.finish(End::Completed);
            rig.pump();
        }
    }
    assert!(
        different > 50 && cached > 20,
        "{different} different choices, {cached} with more cached tokens"
    );
}
