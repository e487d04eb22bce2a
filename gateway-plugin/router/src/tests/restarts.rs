//! Restarts of engines that report no start time, and what a new incarnation resets.

use std::task::{Context, Waker};

use super::probed::Probed;
use super::*;
use crate::engine::{EngineMetrics, Report, Requests};
use crate::probes::{Probe, Reply, Reporter};

fn without_start_time() -> Probed {
    let mut probed = Probed::new(4, 0);
    probed.engine.omits_start_time = true;
    probed.engine.generated_tokens = 1_000;
    probed.run_ms(5_000);
    probed
}

/// Makes all probes get `reply` for a while. Afterwards, the engine's counter is at `tokens`.
fn interrupt(probed: &mut Probed, reply: Reply, tokens: u64) {
    probed.fail_everywhere(Probe::VARIANTS, reply);
    probed.run_ms(8_000);
    probed.faults.clear();
    probed.engine.generated_tokens = tokens;
    probed.run_ms(10_000);
}

#[test]
fn a_restart_needs_both_an_outage_and_a_fallen_counter() {
    for reply in [
        Reply::ConnectionFailed,
        Reply::TimedOut,
        Reply::new(503, ""),
    ] {
        let mut probed = without_start_time();
        interrupt(&mut probed, reply.clone(), 1_000);
        probed.engine.generated_tokens = 500;
        probed.run_ms(10_000);
        assert_eq!(Vec::from_iter(&probed.boot_ids), ["untracked"]);

        interrupt(&mut probed, reply.clone(), 20);
        interrupt(&mut probed, reply, 0);
        assert_eq!(
            Vec::from_iter(&probed.boot_ids),
            ["untracked", "untracked-1", "untracked-2"]
        );
        probed.ms_until(|worker| {
            worker
                .last_report()
                .is_some_and(|report| report.boot_id == "untracked-2")
        });
    }
}

#[test]
fn a_gap_in_the_worker_list_is_a_restart_only_if_a_counter_has_fallen() {
    for (gap_ms, tokens, is_restart) in [
        (4_000, 1_000, false),
        (4_000, 20, true),
        (55_000, 0, true),
        (130_000, 0, false),
    ] {
        let mut probed = without_start_time();
        probed.unlist_for_ms(gap_ms);
        probed.engine.generated_tokens = tokens;
        probed.run_ms(10_000);
        assert_eq!(probed.boot_ids.len(), 1 + usize::from(is_restart));
    }
}

#[test]
fn a_new_engine_is_recognized_although_it_starts_slowly_and_its_listing_flaps() {
    let mut probed = without_start_time();
    probed.fail_everywhere(Probe::VARIANTS, Reply::ConnectionFailed);
    for _ in 0..2 {
        probed.unlist_for_ms(4_000);
        probed.run_ms(130_000);
    }

    probed.faults.clear();
    probed.engine.generated_tokens = 0;
    probed.run_ms(20_000);
    assert_eq!(
        Vec::from_iter(&probed.boot_ids),
        ["untracked", "untracked-1"]
    );
}

#[test]
fn the_reports_of_a_host_reveal_a_restart_in_a_gap() {
    let mut rig = Rig::new(config(&["a"]));
    for (tokens, incarnation) in [(900, 1), (900, 1), (0, 2)] {
        let mut reporter = Reporter::new(Arc::clone(rig.router.probes()), worker(&rig.router, "a"));
        reporter.poll(&mut Context::from_waker(Waker::noop()));
        reporter.record_metrics(EngineMetrics::default().with_generated_tokens(tokens));
        rig.wait_ms(1_000);
        drop(reporter);
        assert_eq!(rig.router.link().incarnation(&id("a")).counter, incarnation);

        rig.router.configure(config(&[])).expect("valid");
        rig.wait_ms(4_000);
        rig.router.configure(config(&["a"])).expect("valid");
    }
}

#[test]
fn an_owner_that_sees_a_restart_late_does_not_count_it_again() {
    let mut probed = without_start_time();
    let late_owner = probed.owners()[0];
    probed.fail(&[late_owner], Probe::VARIANTS, Reply::ConnectionFailed);
    probed.fail_everywhere(Probe::VARIANTS, Reply::ConnectionFailed);
    probed.run_ms(5_000);
    probed.engine.generated_tokens = 0;

    while probed.faults.pop().is_some() {
        probed.run_ms(20_000);
        assert_eq!(
            Vec::from_iter(&probed.boot_ids),
            ["untracked", "untracked-1"]
        );
    }
}

#[test]
fn the_reports_of_a_host_reveal_a_restart() {
    let mut rig = Rig::new(config(&["a"]));
    let mut reporter = Reporter::new(Arc::clone(rig.router.probes()), worker(&rig.router, "a"));

    for (had_outage, tokens, incarnation) in [
        (false, 900, 1),
        (true, 900, 1),
        (false, 500, 1),
        (true, 0, 2),
        (true, 0, 2),
    ] {
        reporter.set_health(!had_outage);
        reporter.set_health(true);
        reporter.record_metrics(EngineMetrics::default().with_generated_tokens(tokens));
        rig.wait_ms(1_000);
        reporter.poll(&mut Context::from_waker(Waker::noop()));
        assert_eq!(rig.router.link().incarnation(&id("a")).counter, incarnation);
    }
}

#[test]
fn a_restart_resets_the_slots_and_the_kv_budget_for_good() {
    let mut rig = Rig::new(config(&[]));
    rig.add_workers(&["a"]);
    let worker = worker(&rig.router, "a");

    let saturated = Report {
        boot_id: "boot".to_owned(),
        requests: Some(Requests {
            running: 4,
            waiting: 9,
            ..Requests::default()
        }),
        ..Report::default()
    };
    let incarnation = rig.router.link().incarnation(worker.id());
    for _ in 0..5 {
        rig.router
            .probes()
            .record_report(&worker, &saturated, &incarnation);
    }
    let mut old_control = worker.learned.kv_control();
    old_control.scale = 4.0;
    worker.learned.kv_controller.lock().adopt(old_control);
    assert_eq!(
        (worker.slots(), worker.learned.kv_control().scale),
        (Some(4), 4.0)
    );

    rig.probe("a", "restarted");
    // A peer that has not heard of the restart still publishes the old budget.
    worker.learned.kv_controller.lock().adopt(old_control);
    assert_eq!(
        (worker.slots(), worker.learned.kv_control().scale),
        (None, 1.0)
    );
}
