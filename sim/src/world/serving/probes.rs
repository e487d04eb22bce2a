//! The answers of the engines to probes, and the check that each gateway learns the state of each worker in time.

use covey_router::fleet::{Check, Description, Hits, Probe, Report, Requests, Worker};
use covey_router::{REGISTERS_SETTLE, Router, micros};

use super::super::{Checks, World};
use super::Signal;
use crate::check::invariants::i16_probes::{Truth, View};

impl World {
    pub(super) fn send_probes(&mut self, node: usize, router: &Router) {
        let (probes, now_us) = (router.probes(), self.now_us);
        while let Some((listed, probe)) = self.slots[node]
            .gateway
            .as_ref()
            .and_then(|it| it.prober.next(router, now_us))
        {
            // A worker that a deployment has replaced has no number.
            let worker = self
                .worker_ids
                .number(listed.id())
                .filter(|it| self.reaches(Some(node), *it));
            if self.watch.checks > Checks::Off {
                self.increment_counter(if probe == Probe::Metrics {
                    "metrics-read"
                } else {
                    "worker-probed"
                });
            }
            match (probe, worker) {
                (Probe::Health, Some(_)) => probes.record_check(&listed, Check::Passed),
                (Probe::Health, None) => probes.record_check(&listed, Check::Failed),
                (Probe::Models, Some(_)) => {
                    probes.record_description(&listed, Description::default());
                    probes.record_probe_end(&listed, now_us);
                }
                (Probe::Metrics, Some(worker)) => self.read_metrics(node, worker, router, &listed),
                (Probe::Models | Probe::Metrics, None) => {}
            }
        }
    }

    /// Returns whether a gateway can open a connection to a worker.
    pub(super) fn reaches(&self, node: Option<usize>, worker: usize) -> bool {
        let blocked = self
            .service
            .as_ref()
            .zip(node)
            .and_then(|(it, node)| it.servers[worker].blocked_until_us.get(&node));
        !self.engines[worker].is_down && blocked.is_none_or(|until_us| self.now_us >= *until_us)
    }

    /// Returns the gateways that probe a worker for all.
    pub(in crate::world) fn owners_of(&self, worker: usize) -> Vec<usize> {
        let is_owner = |node: &usize| {
            self.router(*node)
                .and_then(|it| it.worker(&self.worker_ids.get(worker)))
                .is_some_and(|it| it.is_owned())
        };
        (0..self.slots.len()).filter(is_owner).take(2).collect()
    }

    /// Lets the connections of one owner to its worker fail.
    pub(in crate::world) fn block_owner(&mut self, worker: usize, for_ms: u64) {
        if let Some(&node) = self.owners_of(worker).first() {
            self.increment_counter("owner-blocked");
            let until_us = self.now_us + for_ms * 1_000;
            self.service().servers[worker]
                .blocked_until_us
                .insert(node, until_us);
        }
    }

    fn read_metrics(&mut self, node: usize, worker: usize, router: &Router, listed: &Worker) {
        let boot_id = self
            .worker_ids
            .boot_id(worker, self.engines[worker].boot_id());
        let (now_us, capacity_tokens) = (self.now_us, self.engines[worker].capacity_tokens);
        let service = self.service();
        let Some(stats) = service.servers[worker].engine.as_ref().map(|it| it.stats()) else {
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
            hits: Hits {
                device_tokens: stats.hit_tokens,
                loaded_tokens: stats.host_hit_tokens,
            },
            progress: Some(stats.prefilled_tokens + stats.generated_tokens),
        };
        let link = router.link();
        router
            .probes()
            .record_report(listed, &report, &link.incarnation(listed.id()));
        let total = Signal::Total {
            node,
            worker,
            requests: requests.all(),
            accounted: link.accounted(listed).requests,
        };
        self.signal_at(now_us + micros(REGISTERS_SETTLE), total);
        // The boot ID takes the same way as in plans without requests, on which it can be late or come from another
        // engine.
        self.probe_one(node, worker);
    }

    pub(super) fn record_total(
        &mut self,
        node: usize,
        worker: usize,
        requests: u32,
        accounted: u32,
    ) {
        let Some(router) = self.router(node) else {
            return;
        };
        if let Some(listed) = router.worker(&self.worker_ids.get(worker)) {
            self.refresh_router(node);
            router.probes().record_total(&listed, requests, accounted);
        }
    }

    /// Compares what each gateway believes about each worker with the truth (I16).
    pub(super) fn check_health(&mut self) {
        if self.watch.checks == Checks::Off || !self.now_us.is_multiple_of(100_000) {
            return;
        }
        for node in 0..self.slots.len() {
            let Some(gateway) = &self.slots[node].gateway else {
                continue;
            };
            let (roster, mut views) = (gateway.router.roster(), std::collections::BTreeMap::new());
            for listed in roster.workers().filter(|_| !self.slots[node].is_paused()) {
                let Some(worker) = self.worker_ids.number(listed.id()) else {
                    continue;
                };
                let (engine, server) = (
                    &self.engines[worker],
                    &self.service.as_ref().expect("a service").servers[worker],
                );
                let truth = Truth {
                    is_down: engine.is_down,
                    boot_id: self.worker_ids.boot_id(worker, engine.boot_id()),
                    reachable_since_us: server
                        .changed_us
                        .max(server.blocked_until_us.get(&node).copied().unwrap_or(0)),
                };
                let before = gateway.prober.views.get(&worker).copied();
                let view = View::of(listed, &truth, before, self.now_us);
                self.outcome.violations.extend(view.check(
                    self.slots[node].name.as_str(),
                    worker,
                    &truth,
                    self.now_us,
                ));
                views.insert(worker, view);
            }
            self.slots[node]
                .gateway
                .iter_mut()
                .for_each(|it| it.prober.views.clone_from(&views));
        }
    }
}
