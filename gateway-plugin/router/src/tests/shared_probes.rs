//! Two gateways probe a worker for all (I16).

use std::task::{Context, Waker};

use strum::VariantArray as _;

use super::gateways::Gateways;
use super::*;
use crate::engine::{Report, Requests};
use crate::probes::Probe;
use crate::workers::{Check, Description};

/// Gateways that probe one engine.
#[derive(Default)]
struct Probed {
    mesh: Gateways,
    report: Report,
    is_dead: bool,
    /// Whether it accepts connections and answers nothing, and the start of each gateway's open check.
    hangs: bool,
    open: std::collections::BTreeMap<usize, u64>,
    /// The gateways that cannot reach it, and those whose tasks do not run.
    blocked: Vec<usize>,
    stalled: Vec<usize>,
    counts: [u64; 3],
}

impl Probed {
    fn new(gateways: usize, settle_ms: u64) -> Self {
        let report = Report {
            boot_id: "1".to_owned(),
            requests: Some(Requests::default()),
            ..Report::default()
        };
        let mut probed = Self {
            mesh: Gateways::new(gateways),
            report,
            ..Self::default()
        };
        probed.counts_in(settle_ms);
        probed
    }

    fn step(&mut self) {
        self.mesh.step();
        let (now_us, cx) = (
            self.mesh.now_ms() * 1_000,
            &mut Context::from_waker(Waker::noop()),
        );
        for (nth, gateway) in self
            .mesh
            .all
            .iter()
            .enumerate()
            .filter(|(nth, _)| !self.stalled.contains(nth))
        {
            let (probes, a) = (gateway.router.probes(), &*worker(&gateway.router, "a"));
            gateway.router.tick();
            for (_, started_us) in self
                .open
                .extract_if(nth..=nth, |_, us| *us + 2_000_000 <= now_us)
            {
                probes.record_check(a, Check::TimedOut { started_us });
            }
            for &probe in Probe::VARIANTS {
                if probes.due_us(a, probe, now_us, cx) > now_us || self.open.contains_key(&nth) {
                    continue;
                }
                probes.record_start(a, probe);
                self.counts[probe as usize] += 1;
                match (
                    probe,
                    self.is_dead || self.hangs || self.blocked.contains(&nth),
                ) {
                    (Probe::Health, _) if self.hangs => _ = self.open.insert(nth, now_us),
                    (Probe::Health, fails) => {
                        probes.record_check(a, if fails { Check::Failed } else { Check::Passed })
                    }
                    (_, true) => {}
                    (Probe::Models, false) => probes.record_description(
                        a,
                        Description {
                            context_tokens: Some(777),
                            ..Description::default()
                        },
                    ),
                    (Probe::Metrics, false) => probes.record_report(
                        a,
                        &self.report,
                        &gateway.router.link().incarnation(a.id()),
                    ),
                }
            }
        }
    }

    fn counts_in(&mut self, ms: u64) -> [u64; 3] {
        (self.counts, self.mesh.changes) = Default::default();
        (0..ms / 10).for_each(|_| self.step());
        self.counts
    }

    fn gateways_where(&self, holds: fn(&Worker) -> bool) -> Vec<usize> {
        (0..self.mesh.all.len())
            .filter(|nth| holds(&worker(&self.mesh.all[*nth].router, "a")))
            .collect()
    }

    /// Returns the time until all gateways whose tasks run have noticed something.
    fn ms_until(&mut self, holds: fn(&Worker) -> bool) -> u64 {
        let start_ms = self.mesh.now_ms();
        while self.gateways_where(holds).len() + self.stalled.len() < self.mesh.all.len() {
            assert!(self.mesh.now_ms() < start_ms + 20_000, "never");
            self.step();
        }
        self.mesh.now_ms() - start_ms
    }
}

#[test]
fn the_probes_of_an_idle_or_dead_worker_do_not_grow_with_the_gateways_and_cause_no_traffic() {
    for gateways in [4, 64] {
        let mut probed = Probed::new(gateways, 0);
        for is_dead in [false, true] {
            probed.is_dead = is_dead;
            probed.counts_in(5_000);
            let counts = probed.counts_in(60_000);
            assert!(
                counts.iter().sum::<u64>() <= 6 * 60 && counts[2] <= 60,
                "{gateways}: {counts:?}"
            );
            assert_eq!(
                (
                    probed.mesh.changes,
                    probed.gateways_where(Worker::is_probe_owner).len()
                ),
                (0, 2)
            );
        }
    }
}

#[test]
fn an_overloaded_worker_and_unknown_models_cause_a_bounded_number_of_reads() {
    for gateways in [1, 32] {
        let mut probed = Probed::new(gateways, 5_000);
        probed.report.requests = Some(Requests {
            running: 8,
            waiting: 8,
            deferred: Default::default(),
        });
        probed.counts_in(4_000);
        let mut counts = [0; 3];
        for _ in 0..320 {
            probed
                .mesh
                .all
                .iter()
                .for_each(|it| _ = it.router.probes().describe_since(u64::MAX));
            counts
                .iter_mut()
                .zip(probed.counts_in(100))
                .for_each(|(sum, new)| *sum += new);
        }
        assert!(
            counts[1] <= 6 * 32 && (4 * 32..=6 * 32).contains(&counts[2]),
            "{gateways}: {counts:?}"
        );
    }
}

#[test]
fn all_gateways_notice_a_change_about_as_soon_as_one_alone() {
    type Case = (fn(&mut Probed), fn(&Worker) -> bool);
    let cases: [Case; 4] = [
        (|it| it.is_dead = true, |it| it.health().is_down()),
        (|it| it.hangs = true, |it| it.health().is_down()),
        (
            |it| it.report.is_asleep = true,
            |it| it.health().is_asleep(),
        ),
        (
            |it| it.report.boot_id = "2".to_owned(),
            |it| it.last_report().is_some_and(|it| it.boot_id == "2"),
        ),
    ];
    for (nth, (change, is_noticed)) in cases.into_iter().enumerate() {
        let worst_ms = |gateways, lost_owners| {
            let ms = |settle_ms| {
                let mut probed = Probed::new(gateways, settle_ms);
                probed.stalled =
                    probed.gateways_where(Worker::is_probe_owner)[..lost_owners].to_vec();
                change(&mut probed);
                probed.ms_until(is_noticed)
            };
            (6_000..9_000).step_by(330).map(ms).max().expect("ten runs")
        };
        let all @ [alone, shared, one_lost, both_lost] = [
            worst_ms(1, 0),
            worst_ms(16, 0),
            worst_ms(16, 1),
            worst_ms(16, 2),
        ];

        assert!(
            shared.max(one_lost) <= alone + 1_000 && both_lost <= alone + 5_000,
            "case {nth}: {all:?}"
        );
    }
}

#[test]
fn owners_that_cannot_reach_a_worker_yield_and_take_it_from_no_other_gateway() {
    let mut probed = Probed::new(8, 5_000);
    probed.blocked = probed.gateways_where(Worker::is_probe_owner);
    for _ in 0..500 {
        probed.step();
        assert!(
            probed
                .gateways_where(|it| it.health().is_down())
                .iter()
                .all(|it| probed.blocked.contains(it))
        );
    }
    assert_eq!(
        probed
            .gateways_where(|it| it.is_probe_owner() && !it.health().is_down())
            .len(),
        2
    );
    probed.blocked.clear();
    assert!(probed.ms_until(|it| !it.health().is_down()) <= 1_200);
}

#[test]
fn a_new_gateway_knows_a_worker_without_a_probe() {
    let mut probed = Probed::new(8, 5_000);
    probed.mesh.start();
    probed.blocked = vec![8];
    probed.counts_in(20);
    let a = worker(&probed.mesh.all[8].router, "a");
    assert!(a.is_known() && a.health().is_up() == Some(true));
    assert_eq!(
        (a.description().context_tokens, a.last_report()),
        (Some(777), Some(probed.report))
    );
}

/// Hazard: vLLM reports an idle session as a waiting request, and its counters stand still.
#[test]
fn an_idle_websocket_of_one_gateway_is_no_stall_for_the_others() {
    let mut probed = Probed::new(3, 5_000);
    let mut session = route(&probed.mesh.all[0].router, &long_prompt(1));
    session.upgraded();
    probed.report.progress = Some(1);
    probed.report.requests = Some(Requests {
        running: 0,
        waiting: 1,
        deferred: Default::default(),
    });
    let mut assert_after_a_minute = |is_stalled, sessions| {
        probed.counts_in(60_000);
        for router in probed.mesh.all.iter().map(|it| &it.router) {
            let a = worker(router, "a");
            assert_eq!(a.health().is_stalled(), is_stalled);
            assert_eq!(router.link().in_flight(&a), sessions);
        }
    };
    assert_after_a_minute(false, 1);
    // No session explains the waiting request now.
    drop(session);
    assert_after_a_minute(true, 0);
}
