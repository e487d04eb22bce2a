//! Simulates the workers' responses to probes, and checks that every gateway notices worker failures and restarts in
//! time (invariant I16).
//!
//! Gateways share the probing work: a worker's *owners* probe it on behalf of the whole mesh. `node` and `worker` are
//! simulator indexes, while `worker_entry` is the router's record of a worker.

use std::collections::BTreeMap;

use covey_router::engine::{Hits, Report, Requests};
use covey_router::probes::Probe;
use covey_router::workers::{Check, Worker};
use covey_router::{REGISTERS_SETTLE, Router, micros};

use super::super::{Checks, World};
use super::Signal;
use super::engines::Disruption;
use super::prober::SentProbe;
use crate::check::invariants::i16_probes::{Truth, View};
use crate::scenario::PathFault;

/// The interval between checks of the gateways' views of worker health.
const HEALTH_CHECK_US: u64 = 100_000;

impl World {
    /// Runs all of a gateway's due probes, and reports the results to its router immediately.
    pub(super) fn send_probes(&mut self, node: usize, router: &Router) {
        let now_us = router.clock().now_us();
        let Some(gateway) = &mut self.slots[node].gateway else {
            return;
        };
        let in_flight = std::mem::take(&mut gateway.prober.in_flight);
        if !in_flight.is_empty() {
            gateway.prober.wake_all(router);
        }
        for sent in in_flight {
            self.advance_probe(node, router, sent);
        }

        while let Some((worker_entry, probe)) = self.slots[node]
            .gateway
            .as_ref()
            .and_then(|gateway| gateway.prober.next(router, now_us))
        {
            if self.options.checks > Checks::Off {
                self.increment_counter(if probe == Probe::Metrics {
                    "metrics-read"
                } else {
                    "worker-probed"
                });
            }

            let due_us = self.now_us + self.draw_worker_delay_us();
            self.advance_probe(
                node,
                router,
                SentProbe {
                    worker: worker_entry,
                    probe,
                    started_us: now_us,
                    due_us,
                },
            );
        }
    }

    /// Completes a probe if its response or its timeout is due, and otherwise keeps it in flight.
    fn advance_probe(&mut self, node: usize, router: &Router, sent: SentProbe) {
        let probes = router.probes();
        let worker = self.worker_ids.number(sent.worker.id());
        let fault = worker.and_then(|worker| self.path_fault(Some(node), worker));
        if fault == Some(PathFault::Dropped) || self.now_us < sent.due_us {
            let timeout_us = if sent.probe == Probe::Health {
                2_000_000
            } else {
                5_000_000
            };
            if router.clock().now_us() >= sent.started_us + timeout_us {
                self.increment_counter("probe-timeout");
                if sent.probe == Probe::Health {
                    probes.record_check(
                        &sent.worker,
                        Check::TimedOut {
                            started_us: sent.started_us,
                        },
                    );
                }
            } else if let Some(gateway) = &mut self.slots[node].gateway {
                gateway.prober.in_flight.push(sent);
            }
            return;
        }

        let worker = worker.filter(|worker| {
            !self.engines[*worker].is_down
                && !matches!(fault, Some(PathFault::Refused | PathFault::Reset))
        });
        match (sent.probe, worker) {
            (Probe::Health, Some(_)) => probes.record_check(&sent.worker, Check::Passed),
            (Probe::Health, None) => probes.record_check(&sent.worker, Check::Failed),
            _ if fault == Some(PathFault::Forbidden) => {}
            (Probe::Models, Some(worker)) => {
                probes.record_description(
                    &sent.worker,
                    self.serving()
                        .group(worker)
                        .description()
                        .unwrap_or_default(),
                );
                probes.record_probe_end(&sent.worker, sent.started_us);
            }
            (Probe::Metrics, Some(worker)) => self.read_metrics(node, worker, router, &sent.worker),
            (Probe::Models | Probe::Metrics, None) => {}
        }
    }

    /// Returns up to two gateways that probe a worker on behalf of the mesh.
    pub(in crate::world) fn owners_of(&self, worker: usize) -> Vec<usize> {
        let is_owner = |node: &usize| {
            self.router(*node)
                .and_then(|router| router.worker(&self.worker_ids.get(worker)))
                .is_some_and(|worker_entry| worker_entry.is_probe_owner())
        };
        (0..self.slots.len()).filter(is_owner).take(2).collect()
    }

    /// Prevents a worker's first owner from connecting to it for `for_ms`.
    pub(in crate::world) fn block_owner(&mut self, worker: usize, for_ms: u64) {
        if let Some(&node) = self.owners_of(worker).first() {
            self.increment_counter("owner-blocked");
            let until_us = self.now_us + for_ms * 1_000;
            self.service().servers[worker].disruptions.insert(
                node,
                Disruption {
                    effect: PathFault::Refused,
                    until_us,
                },
            );
        }
    }

    /// Returns the GPU cache size in a worker's metrics, which can differ from the actual size.
    pub(in crate::world) fn reported_capacity_tokens(&self, worker: usize) -> u64 {
        self.service
            .as_ref()
            .and_then(|service| service.group(worker).engine.reported_cache_tokens)
            .unwrap_or(self.engines[worker].capacity_tokens)
    }

    /// Scrapes a worker's metrics and reports them to the router.
    fn read_metrics(&mut self, node: usize, worker: usize, router: &Router, worker_entry: &Worker) {
        let boot_id = self
            .worker_ids
            .boot_id(worker, self.engines[worker].boot_id());
        let now_us = self.now_us;
        let capacity_tokens = self.reported_capacity_tokens(worker);
        let service = self.service();
        let Some(stats) = service.servers[worker]
            .engine
            .as_ref()
            .map(|engine| engine.stats())
        else {
            return;
        };

        let requests = Requests {
            running: stats.running as u32,
            waiting: stats.waiting as u32,
            deferred: Default::default(),
        };
        let report = Report {
            boot_id: boot_id.as_str().to_owned(),
            capacity_tokens: Some(capacity_tokens),
            block_tokens: Some(service.clients.block_tokens),
            requests: Some(requests),
            is_asleep: false,
            generated_tokens: stats.generated_tokens,
            prompt_tokens: stats.prompt_tokens,
            kv_usage_ppm: Some((stats.kv_usage() * 1e6).ceil() as u32),
            hits: Hits {
                device_tokens: stats.hit_tokens,
                loaded_tokens: stats.external_hit_tokens,
            },
            progress: Some(stats.prefilled_tokens + stats.generated_tokens),
        };
        let link = router.link();
        router
            .probes()
            .record_report(worker_entry, &report, &link.incarnation(worker_entry.id()));

        // Compare the request counts later, once the peers' load reports have had time to arrive.
        let total = Signal::Total {
            node,
            worker,
            requests: requests.all(),
            accounted: link.mesh_load(worker_entry).requests,
        };
        self.signal_at(now_us + micros(REGISTERS_SETTLE), total);

        // Also send the boot ID through the simulated probe path, which can delay it or reach a different engine.
        self.probe_one(node, worker);
    }

    /// Lets a router detect external load on a worker. `requests` is the count that the worker reported in a scrape,
    /// and `mesh_requests` is the count that the gateways knew about at that time.
    pub(super) fn record_total(
        &mut self,
        node: usize,
        worker: usize,
        requests: u32,
        mesh_requests: u32,
    ) {
        let Some(router) = self.router(node) else {
            return;
        };
        if let Some(worker_entry) = router.worker(&self.worker_ids.get(worker)) {
            self.refresh_router(node);
            router
                .probes()
                .record_total(&worker_entry, requests, mesh_requests);
        }
    }

    /// Compares each gateway's view of each worker with the worker's real state (I16).
    pub(super) fn check_health(&mut self) {
        if self.options.checks == Checks::Off || !self.now_us.is_multiple_of(HEALTH_CHECK_US) {
            return;
        }

        for node in 0..self.slots.len() {
            let slot = &mut self.slots[node];
            let is_paused = slot.is_paused();
            let Some(gateway) = &mut slot.gateway else {
                continue;
            };

            // A suspended gateway cannot notice anything, so its history starts over when it resumes.
            if is_paused {
                gateway.prober.views.clear();
                continue;
            }

            let snapshot = gateway.router.fleet_snapshot();
            let mut views = BTreeMap::new();
            for worker_entry in snapshot.workers() {
                let Some(worker) = self.worker_ids.number(worker_entry.id()) else {
                    continue;
                };
                let engine = &self.engines[worker];
                let service = self
                    .service
                    .as_ref()
                    .expect("the plan should serve requests");
                let truth = Truth {
                    is_down: engine.is_down,
                    boot_id: self.worker_ids.boot_id(worker, engine.boot_id()),
                    // A probe that is under way can still report the earlier state.
                    reachable_since_us: service.servers[worker].undisturbed_since_us(node)
                        + 2 * service.worker_delay_us,
                };

                let before = gateway.prober.views.get(&worker).copied();
                let view = View::observe(worker_entry, &truth, before, self.now_us);
                self.outcome.violations.extend(view.check(
                    slot.name.as_str(),
                    worker,
                    &truth,
                    self.now_us,
                ));
                views.insert(worker, view);
            }
            gateway.prober.views = views;
        }
    }
}
