//! A fault between some gateways and a worker does not affect the other gateways (I19).

use super::probed::Probed;
use super::*;
use crate::engine::UNTRACKED;
use crate::probes::{Probe, Reply};

/// Each endpoint alone, and all of them together.
fn endpoint_sets() -> impl Iterator<Item = &'static [Probe]> {
    Probe::VARIANTS.chunks(1).chain([Probe::VARIANTS])
}

fn proxy_replies() -> [Reply; 6] {
    [200, 302, 401, 403, 404, 503].map(|status| Reply::new(status, "<html>Please sign in</html>"))
}

fn has_all_facts(worker: &Worker) -> bool {
    let description = worker.reported_description().unwrap_or_default();
    let report = worker.last_report().unwrap_or_default();
    worker.health().is_up() == Some(true)
        && description.base() == Some(&model("m"))
        && description.slots == Some(4)
        && report.boot_id == "0"
        && report.requests.is_some()
}

fn assert_fault_stays_local(
    gateways: usize,
    blocked_owners: usize,
    probes: &[Probe],
    reply: Reply,
) {
    let mut probed = Probed::new(gateways, 5_000);
    let blocked = probed.owners()[..blocked_owners].to_vec();
    probed.fail(&blocked, probes, reply);
    let case = format!("{gateways} gateways, {:?}", probed.faults);

    // The server info is read only once a minute.
    let duration_ms = if probes == [Probe::ServerInfo] {
        100_000
    } else {
        30_000
    };
    for _ in 0..duration_ms / 10 {
        probed.step();
        let affected = probed.gateways_where(|worker| !has_all_facts(worker));
        assert!(
            affected.iter().all(|gateway| blocked.contains(gateway)),
            "{affected:?} with {case}"
        );
    }

    let sources =
        probed.gateways_where(|worker| worker.is_probe_owner() && !worker.health().is_down());
    assert_eq!(sources.len(), 2.min(gateways - blocked_owners), "{case}");
    assert!(
        sources.iter().all(|gateway| !blocked.contains(gateway)),
        "{case}"
    );
    if probes.contains(&Probe::Health) {
        assert_eq!(
            probed.gateways_where(|worker| worker.health().is_down()),
            blocked,
            "{case}"
        );
    } else {
        assert_eq!(probed.blocked(), blocked, "{case}");
        assert_eq!(
            probed.gateways_where(has_all_facts).len(),
            gateways,
            "{case}"
        );
    }

    probed.faults.clear();
    probed.run_ms(8_000);
    assert_eq!(
        probed.gateways_where(has_all_facts).len(),
        gateways,
        "{case}"
    );
    assert!(probed.blocked().is_empty(), "{case}");
    assert_eq!(probed.owners().len(), 2, "{case}");
}

#[test]
fn blocked_owners_yield_and_their_failed_reads_reach_no_other_gateway() {
    for (gateways, blocked_owners) in [(2, 1), (4, 1), (4, 2)] {
        for probes in endpoint_sets() {
            for reply in proxy_replies() {
                assert_fault_stays_local(gateways, blocked_owners, probes, reply);
            }
        }
    }
}

#[test]
fn a_gateway_that_is_blocked_from_the_start_misleads_nobody_and_reports_it() {
    let blocked = Probed::new(4, 5_000).owners()[0];
    for probes in endpoint_sets() {
        for reply in proxy_replies() {
            let mut probed = Probed::new(4, 0);
            probed.fail(&[blocked], probes, reply);
            probed.run_ms(15_000);

            assert!(!probed.boot_ids.contains(UNTRACKED), "{:?}", probed.faults);
            let affected = probed.gateways_where(|worker| !has_all_facts(worker));
            assert!(
                affected.iter().all(|gateway| *gateway == blocked),
                "{:?}",
                probed.faults
            );
            assert!(
                probed.blocked() == [blocked] || probed.worker(blocked).health().is_down(),
                "{:?}",
                probed.faults
            );
        }
    }
}

#[test]
fn a_failed_scrape_is_neither_a_restart_nor_the_end_of_a_sleep() {
    for reply in proxy_replies()
        .into_iter()
        .chain([Reply::new(200, ""), Reply::TimedOut])
    {
        let mut probed = Probed::new(4, 0);
        probed.engine.is_asleep = true;
        probed.run_ms(5_000);

        probed.fail(&probed.owners()[..1], &[Probe::Metrics], reply);
        for _ in 0..3_000 {
            probed.step();
            assert_eq!(
                probed
                    .gateways_where(|worker| worker.health().is_asleep())
                    .len(),
                4
            );
        }
        assert!(!probed.boot_ids.contains(UNTRACKED));
    }
}

#[test]
fn unanswered_requests_are_a_stall_only_for_the_gateway_that_sent_them() {
    for sender in 0..3 {
        let mut probed = Probed::new(3, 5_000);
        let lease = route(probed.router(sender), &long_prompt(1));
        probed.mesh.announce_load(sender, lease.worker());
        probed.run_ms(15_000);
        assert_eq!(
            probed.gateways_where(|worker| worker.health().is_stalled()),
            [sender]
        );

        probed.engine.running = 1;
        assert!(probed.ms_until(|worker| worker.health().is_stalled()) <= 15_000);
    }
}

#[test]
fn an_engine_that_lacks_endpoints_is_still_probed_by_two_gateways_for_all() {
    for probes in endpoint_sets() {
        let mut probed = Probed::new(16, 0);
        probed.fail_everywhere(probes, Reply::new(404, ""));
        probed.run_ms(3_000);

        let usable_at = probed.gateways_where(|worker| {
            worker.health().is_up() == Some(true)
                && worker.is_described()
                && worker.last_report().is_some()
        });
        assert_eq!(usable_at.len(), 16, "{probes:?}");
        if !probes.contains(&Probe::ServerInfo) {
            assert_eq!(
                probed
                    .gateways_where(|worker| worker.description().slots == Some(4))
                    .len(),
                16,
                "{probes:?}"
            );
        }

        probed.run_ms(60_000);
        let counts = probed.run_ms(60_000);
        assert!(
            counts.iter().sum::<u64>() <= 6 * 60,
            "{probes:?}: {counts:?}"
        );
        assert_eq!(probed.mesh.changes, 0, "{probes:?}");
        assert_eq!(probed.owners().len(), 2, "{probes:?}");
        assert!(probed.blocked().is_empty(), "{probes:?}");
        assert_eq!(
            probed.boot_ids.contains(UNTRACKED),
            probes.contains(&Probe::Metrics)
        );
    }
}
