//! Two gateways probe a worker on behalf of all (I16).

use super::probed::Probed;
use super::*;
use crate::probes::{Probe, Reply};

#[test]
fn the_probes_of_an_idle_or_dead_worker_do_not_grow_with_the_gateways_and_cause_no_traffic() {
    for gateways in [4, 64] {
        let mut probed = Probed::new(gateways, 0);
        for is_dead in [false, true] {
            if is_dead {
                probed.fail_everywhere(Probe::VARIANTS, Reply::ConnectionFailed);
            }
            probed.run_ms(5_000);

            let counts = probed.run_ms(60_000);
            assert!(
                counts.iter().sum::<u64>() <= 6 * 60,
                "{gateways}: {counts:?}"
            );
            assert!(
                counts[Probe::Metrics as usize] <= 60,
                "{gateways}: {counts:?}"
            );
            assert_eq!(probed.mesh.changes, 0);
            assert_eq!(probed.owners().len(), 2);
        }
    }
}

#[test]
fn an_overloaded_worker_and_unknown_models_cause_a_bounded_number_of_reads() {
    for gateways in [1, 32] {
        let mut probed = Probed::new(gateways, 0);
        // Without server info, the number of slots has to be learned from the metrics.
        probed.fail_everywhere(&[Probe::ServerInfo], Reply::new(404, ""));
        probed.run_ms(5_000);
        probed.engine.running = 8;
        probed.engine.waiting = 8;
        probed.run_ms(4_000);

        let mut model_reads = 0;
        let mut scrapes = 0;
        for _ in 0..320 {
            for gateway in &probed.mesh.all {
                gateway.router.probes().describe_since(Instant::NEVER);
            }
            probed.engine.generated_tokens += 1;
            let counts = probed.run_ms(100);
            model_reads += counts[Probe::Models as usize];
            scrapes += counts[Probe::Metrics as usize];
        }
        assert!(model_reads <= 6 * 32, "{gateways}: {model_reads}");
        assert!(
            (4 * 32..=6 * 32).contains(&scrapes),
            "{gateways}: {scrapes}"
        );
    }
}

/// Checks how quickly a mesh notices a change, even if its owners stop at the same moment.
fn assert_noticed_about_as_soon_as_alone(change: fn(&mut Probed), is_noticed: fn(&Worker) -> bool) {
    let worst_ms = |gateways, lost_owners| {
        let times_ms = (6_000..9_000).step_by(330).map(|settle_ms| {
            let mut probed = Probed::new(gateways, settle_ms);
            probed.stalled = probed.owners()[..lost_owners].to_vec();
            change(&mut probed);
            probed.ms_until(is_noticed)
        });
        times_ms.max().expect("ten runs")
    };

    let alone_ms = worst_ms(1, 0);
    for (lost_owners, extra_ms) in [(0, 1_000), (1, 1_000), (2, 5_000)] {
        let shared_ms = worst_ms(16, lost_owners);
        assert!(
            shared_ms <= alone_ms + extra_ms,
            "{lost_owners} lost: {shared_ms} ms, alone {alone_ms} ms"
        );
    }
}

#[test]
fn all_gateways_notice_a_change_about_as_soon_as_one_alone() {
    assert_noticed_about_as_soon_as_alone(
        |probed| probed.fail_everywhere(Probe::VARIANTS, Reply::ConnectionFailed),
        |worker| worker.health().is_down(),
    );
    assert_noticed_about_as_soon_as_alone(
        |probed| probed.fail_everywhere(Probe::VARIANTS, Reply::TimedOut),
        |worker| worker.health().is_down(),
    );
    assert_noticed_about_as_soon_as_alone(
        |probed| probed.engine.is_asleep = true,
        |worker| worker.health().is_asleep(),
    );
    assert_noticed_about_as_soon_as_alone(
        |probed| probed.engine.start_time = 2,
        |worker| {
            worker
                .last_report()
                .is_some_and(|report| report.boot_id == "2")
        },
    );
}

#[test]
fn owners_that_cannot_reach_a_worker_yield_and_take_it_from_no_other_gateway() {
    let mut probed = Probed::new(8, 5_000);
    let cut_off = probed.owners();
    probed.fail(&cut_off, Probe::VARIANTS, Reply::ConnectionFailed);
    for _ in 0..500 {
        probed.step();
        let down_at = probed.gateways_where(|worker| worker.health().is_down());
        assert!(down_at.iter().all(|gateway| cut_off.contains(gateway)));
    }
    let new_owners =
        probed.gateways_where(|worker| worker.is_probe_owner() && !worker.health().is_down());
    assert_eq!(new_owners.len(), 2);

    probed.faults.clear();
    assert!(probed.ms_until(|worker| !worker.health().is_down()) <= 1_200);
}

#[test]
fn a_new_gateway_knows_a_worker_without_a_probe() {
    let mut probed = Probed::new(8, 5_000);
    probed.mesh.start();
    probed.fail(&[8], Probe::VARIANTS, Reply::ConnectionFailed);
    probed.run_ms(20);

    let worker = probed.worker(8);
    assert!(worker.is_known() && worker.health().is_up() == Some(true));
    assert_eq!(worker.description().context_tokens, Some(7_777));
    assert!(worker.last_report().is_some());
    assert_eq!(
        worker.last_report(),
        probed.worker(probed.owners()[0]).last_report()
    );
    assert_eq!(
        worker.health().last_seen(),
        Instant::ZERO,
        "the gateway has had no answer itself"
    );
}

/// Hazard: vLLM reports an idle session as a waiting request, and its counters stand still.
#[test]
fn an_idle_websocket_of_one_gateway_is_no_stall_for_the_others() {
    let mut probed = Probed::new(3, 5_000);
    let mut session = route(probed.router(0), &long_prompt(1));
    session.upgraded();
    probed.engine.waiting = 1;

    let mut assert_after_a_minute = |is_stalled, sessions| {
        probed.run_ms(60_000);
        for gateway in 0..3 {
            let worker = probed.worker(gateway);
            assert_eq!(worker.health().is_stalled(), is_stalled);
            assert_eq!(probed.router(gateway).link().in_flight(&worker), sessions);
        }
    };
    assert_after_a_minute(false, 1);

    // No session explains the waiting request now.
    drop(session);
    assert_after_a_minute(true, 0);
}
