//! [`Lifecycle`] starts and stops the processes of gateways and workers: when a run begins, when an [`Action`] asks for it, and
//! when the recovery begins.
//!
//! A process appears in every part of the world, so this handler borrows them all. It decides only the order in which they
//! learn of a change.

use std::ops::Range;
use std::time::Duration;

use covey_mesh::input::Input;
use covey_router::workers::Drain;

use super::action::Action;
use super::discovery::Discovery;
use super::faults::Faults;
use super::mesh::{MachineSnapshot, Mesh};
use super::requests::{self, RequestPath};
use super::subscriptions::Subscriptions;
use super::transport::Transport;
use super::{processes, routers};
use crate::scenario::{Defect, Fault};
use crate::world::checkers::RequestCheckers;
use crate::world::event::{Event, FollowUp, LinkEvent};
use crate::world::hosts::{Host, Shutdown, Stage};
use crate::world::signal::{FeedSignal, Signal};
use crate::world::timeline::{Phase, Timeline};
use crate::world::traffic::Service;
use crate::world::workers::{Feeds, Fleet};

/// When the first random operation is generated, in plans without clients.
const FIRST_PLACEMENT_US: u64 = 50_000;
/// How often a shutdown checks whether it can proceed.
const SHUTDOWN_POLL_US: u64 = 10_000;
/// The maximum time for a subscriber to notice that its engine restarted.
const DISCONNECT_US_MAX: u64 = 20_000;
/// How long it takes a cloned gateway to learn about its duplicate replica ID if no peer detects it first.
const REPLICA_ID_TAKEN_US: u64 = 5_000_000;

/// Handles the start and the end of processes.
pub(crate) struct Lifecycle<'a> {
    pub(crate) timeline: &'a mut Timeline,
    pub(crate) fleet: &'a mut Fleet,
    pub(crate) mesh: &'a mut Mesh,
    pub(crate) feeds: Option<&'a mut Feeds>,
    pub(crate) service: Option<&'a mut Service>,
    pub(crate) checkers: &'a mut RequestCheckers,
}

impl Lifecycle<'_> {
    /// Starts the workers and the traffic.
    pub(crate) fn begin(&mut self) {
        for worker in 0..self.fleet.len() {
            self.add_worker(worker);
        }
        if self.service.is_some() {
            self.faults().follow_paths();
            self.timeline.at(0, Signal::Tick);
        } else {
            self.timeline.at(FIRST_PLACEMENT_US, Event::Request);
        }
    }

    /// Carries out actions in order.
    pub(crate) fn perform(&mut self, actions: impl IntoIterator<Item = Action>) {
        for action in actions {
            match action {
                Action::Stop(gateway) => self.stop(gateway),
                Action::Restart(gateway) => self.restart(gateway),
                Action::ShutDown(gateway) => self.shut_down(gateway),
                Action::ContinueShutdown(gateway) => self.continue_shutdown(gateway),
                Action::Resume(gateway, copy) => self.resume(gateway, *copy),

                Action::RestartWorker(worker) => self.restart_worker(worker),
                Action::Revive(worker) => self.revive(worker),
                Action::Boot(worker, boot) => self.boot(worker, boot),
                Action::KillWorkers(workers, for_ms) => self.kill_workers(workers, for_ms),
                Action::Drain(worker, grace_ms) => self.drain(worker, grace_ms),
                Action::Return(worker) => self.discovery().restore(worker),
                Action::Deploy(workers, is_reported) => self.deploy(workers, is_reported),
                Action::ScaleOut(worker) => self.scale_out(worker),
                Action::ScaleIn(worker) => {
                    self.fleet.is_scaled_in[worker] = true;
                    self.withhold(worker);
                    self.discovery().remove(worker);
                }
            }
        }
    }

    /// Ends the fault phase: heals the network, restores all workers and gateways, and applies the permanent defects.
    pub(crate) fn recover(&mut self) {
        self.timeline.phase = Phase::Recovery;
        self.mesh.links.network.recover();
        self.mesh.links.resend_waiting_frames(self.timeline);
        self.recover_workers();

        let gateways = 0..self.mesh.hosts.len();
        for gateway in gateways.clone() {
            self.recover_gateway(gateway);
        }
        self.faults().follow_paths();

        // A machine restored from a snapshot may have an outdated worker list.
        for gateway in gateways {
            self.discovery().send_worker_list(gateway);
            self.discovery().probe_all(gateway);
        }
        self.mesh
            .links
            .report_true_members(self.timeline, &self.mesh.hosts);

        for broken in 0..self.timeline.plan.broken.len() {
            let action = self.faults().apply_defect(broken);
            self.perform(action);
        }

        let deadline = &mut self.mesh.checkers.deadline;
        deadline.allow_repairs(&self.timeline.plan, &self.mesh.hosts, &self.mesh.links);
    }

    // Gateways

    /// Starts a gateway process, unless one is already running or the plan keeps this gateway dead.
    pub(crate) fn start(&mut self, gateway: usize) {
        let is_dead = self.timeline.plan.defect(gateway) == Some(Defect::Dead);
        if self.mesh.hosts[gateway].node.is_some() || (is_dead && self.timeline.is_recovering()) {
            return;
        }

        let zone = self.fleet.zones.gateway_setting(gateway);
        let replica_id = processes::start(self.timeline, self.mesh, gateway, zone);
        if let Some(service) = &self.service
            && service.baseline.is_none()
        {
            let router = routers::create(self.timeline, self.fleet, service, gateway, replica_id);
            self.mesh.hosts[gateway].router = Some(router);
            self.checkers
                .stability
                .on_start(self.timeline.now_us, gateway);
        }

        self.discovery().send_worker_list(gateway);
        self.mesh.handle(self.timeline, gateway, Input::Elapsed);
        self.discovery().probe_all(gateway);
    }

    fn stop(&mut self, gateway: usize) {
        if self.mesh.hosts[gateway].node.is_some() {
            self.stop_router(gateway);
            processes::stop(self.timeline, self.mesh, gateway);
        }
    }

    /// Destroys a gateway's router. Its remaining requests fail.
    fn stop_router(&mut self, gateway: usize) {
        self.mesh.hosts[gateway].router = None;
        if let Some(mut path) = self.request_path() {
            path.end_requests_at(gateway);
        }
    }

    fn resume(&mut self, gateway: usize, copy: MachineSnapshot) {
        self.stop(gateway);
        processes::resume(self.timeline, self.mesh, gateway, copy);

        if let Some(feeds) = self.feeds.as_deref_mut() {
            let mut subscriptions = Subscriptions {
                timeline: self.timeline,
                fleet: self.fleet,
                mesh: self.mesh,
                feeds,
            };
            subscriptions.restore(gateway);
        }
        self.mesh.handle(self.timeline, gateway, Input::Elapsed);
    }

    fn restart(&mut self, gateway: usize) {
        if let Some(shutdown) = self.mesh.hosts[gateway].ongoing_shutdown() {
            shutdown.is_restart_late = true;
            self.timeline.count("restart-late");
        } else {
            self.start(gateway);
        }
    }

    fn shut_down(&mut self, gateway: usize) {
        let host = &mut self.mesh.hosts[gateway];
        if let Some(shutdown) = host.ongoing_shutdown() {
            // A second shutdown supersedes the restart that was to follow the first one.
            shutdown.is_restart_late = false;
        } else if host.node.is_some() {
            host.shutdown = Some(Shutdown {
                stage: Stage::Queued,
                since_us: self.timeline.now_us,
                is_restart_late: false,
            });
            self.continue_shutdown(gateway);
        }
    }

    fn continue_shutdown(&mut self, gateway: usize) {
        while let Some(shutdown) = self.mesh.hosts[gateway].shutdown {
            if !self.is_stage_over(&self.mesh.hosts[gateway], shutdown) {
                return self
                    .timeline
                    .after(SHUTDOWN_POLL_US, FollowUp::Shutdown { node: gateway });
            }

            let next_stage = self.end_stage(gateway, shutdown);
            self.mesh.hosts[gateway].shutdown = next_stage.map(|stage| Shutdown {
                stage,
                since_us: self.timeline.now_us,
                ..shutdown
            });
        }
    }

    fn is_stage_over(&self, host: &Host, shutdown: Shutdown) -> bool {
        let links = &self.mesh.links;
        let is_done = match shutdown.stage {
            Stage::Queued => {
                let mut all = self.mesh.hosts.iter().filter_map(|host| host.shutdown);
                !all.any(|other| other.goes_before(shutdown))
            }
            Stage::Draining => {
                (self.service.as_ref()).is_none_or(|service| service.ids_at(host.index).is_empty())
            }
            // Peers keep dialing, but their new links carry nothing that is worth waiting for.
            Stage::Leaving => !links.others(host.index).any(|other| {
                links.network.is_up(host.index, other)
                    && links.network.connected_us(host.index, other) <= shutdown.since_us
            }),
            Stage::Starting => host.is_ready(),
        };
        !host.is_paused() && (is_done || shutdown.has_timed_out(self.timeline.now_us))
    }

    /// Does what ends a shutdown's current stage. Returns the next stage, if there is one.
    fn end_stage(&mut self, gateway: usize, shutdown: Shutdown) -> Option<Stage> {
        match shutdown.stage {
            Stage::Queued => Some(Stage::Draining),
            Stage::Draining => {
                self.stop_router(gateway);
                processes::leave(self.timeline, self.mesh, gateway);
                Some(Stage::Leaving)
            }
            Stage::Leaving => {
                self.stop(gateway);
                if !shutdown.is_restart_late {
                    return None;
                }
                self.start(gateway);
                Some(Stage::Starting)
            }
            Stage::Starting => None,
        }
    }

    /// Restores a gateway's wire version and name, and makes sure that it is running. Its clock stays as wrong as it is.
    fn recover_gateway(&mut self, gateway: usize) {
        let mut transport = Transport {
            timeline: self.timeline,
            mesh: self.mesh,
        };
        transport.unblock_all(gateway);

        // A gateway that is shutting down keeps running, unless it has already said goodbye.
        if self.mesh.hosts[gateway].is_leaving() {
            self.stop(gateway);
        }
        self.mesh.hosts[gateway].shutdown = None;

        self.faults().set_newer_version(gateway, false);
        let name = Host::planned_name(gateway);
        if self.mesh.hosts[gateway].name != name {
            self.stop(gateway);
            self.mesh.hosts[gateway].name = name;
        }

        self.faults().resume(gateway, u64::MAX);
        self.start(gateway);
        self.mesh.handle(self.timeline, gateway, Input::Elapsed);

        // If clones share a replica ID, all but the first must eventually give it up.
        if let Some(replica_id) = self.mesh.hosts[gateway].replica_id()
            && self.mesh.links.users(replica_id).next() != Some(gateway)
        {
            let taken = LinkEvent::ReplicaIdTaken {
                node: gateway,
                replica_id,
            };
            self.timeline.after(REPLICA_ID_TAKEN_US, taken);
        }
    }

    // Workers

    /// Starts a worker's first engine. A worker that the plan adds later is kept offline until then.
    fn add_worker(&mut self, worker: usize) {
        self.start_engine(worker);

        let mut faults = self.timeline.plan.events.iter().map(|event| event.fault);
        if faults.any(|fault| fault == Fault::Add { worker }) || self.fleet.is_scaled_in[worker] {
            self.withhold(worker);
        }

        // Without clients, engines generate KV events on a timer. Stagger their first batches.
        if self.feeds.is_some() && self.service.is_none() {
            let first_batch_us = 60_000 + 7_000 * (worker as u64 % 100);
            self.timeline.at(first_batch_us, Event::Engine { worker });
        }
    }

    /// Starts an engine with an empty cache, killing any engine that is already running.
    fn start_engine(&mut self, worker: usize) {
        self.fleet[worker].is_down = false;
        self.stop_engines(worker..worker + 1);

        if let Some(service) = &mut self.service {
            service
                .engines
                .start(self.fleet, worker, self.feeds.is_some());
        }
        if let Some(feeds) = &mut self.feeds {
            feeds.start_process(&self.timeline.plan, self.fleet, worker);
        }
    }

    /// Kills some workers' engines and breaks their requests.
    fn stop_engines(&mut self, workers: Range<usize>) {
        let Some(mut path) = self.request_path() else {
            return;
        };

        // Stop all engines first, so that a broken request is not retried on one that is about to stop.
        for worker in workers.clone() {
            path.service.engines[worker].stop(path.timeline.now_us);
        }
        for worker in workers {
            requests::break_connections(&mut path, worker);
        }
    }

    fn restart_worker(&mut self, worker: usize) {
        if !self.fleet.is_scaled_in[worker] {
            let highest = self.fleet[worker].boots.iter().max();
            self.boot(worker, highest.map_or(0, |boot| boot + 1));
        }
    }

    fn revive(&mut self, worker: usize) {
        if self.fleet[worker].is_down {
            self.restart_worker(worker);
        }
    }

    /// Restarts a worker's engine, which disconnects its subscribers.
    fn boot(&mut self, worker: usize, boot: u64) {
        self.fleet[worker].boots.push(boot);
        self.start_engine(worker);

        for host in &self.mesh.hosts {
            if host.subscriptions.contains_key(&worker) {
                let delay_us = self.timeline.fault_random.below(DISCONNECT_US_MAX);
                host.signal(self.timeline, worker, delay_us, FeedSignal::ConnectionLost);
            }
        }
    }

    fn kill_workers(&mut self, workers: Range<usize>, for_ms: u64) {
        for worker in workers.clone() {
            self.timeline.count("worker-killed");
            self.fleet[worker].is_down = true;
            self.timeline
                .after(for_ms * 1_000, FollowUp::WorkerUp { worker });
        }
        self.stop_engines(workers);
    }

    /// Keeps a worker out of the fleet.
    fn withhold(&mut self, worker: usize) {
        self.fleet[worker].is_down = true;
        self.fleet[worker].is_removed = true;
        self.stop_engines(worker..worker + 1);
    }

    fn drain(&mut self, worker: usize, grace_ms: Option<u64>) {
        let Some(service) = &mut self.service else {
            return;
        };
        service.engines[worker].drained_us = grace_ms.map(|ms| self.timeline.now_us + ms * 1_000);

        // Tell every gateway directly, because some routing methods have no mesh to replicate the drain.
        for gateway in 0..self.mesh.hosts.len() {
            if let Some(router) = self.mesh.hosts[gateway].active_router() {
                let drain =
                    grace_ms.map(|ms| Drain::new(Duration::from_millis(ms), router.clock()));
                router.link().set_drain(&self.fleet.ids.get(worker), drain);
                self.mesh.flush_router(self.timeline, gateway);
            }
        }
    }

    fn scale_out(&mut self, worker: usize) {
        self.fleet.is_scaled_in[worker] = false;
        self.deploy(worker..worker + 1, false);
    }

    fn deploy(&mut self, workers: Range<usize>, is_reported: bool) {
        let gateways = 0..self.mesh.hosts.len();
        for worker in workers.clone() {
            self.timeline.count("worker-replaced");
            if is_reported {
                self.discovery().remove(worker);
            }

            let old = self.fleet.replace(worker);
            self.mesh.checkers.history.on_replaced(worker);
            self.start_engine(worker);

            for gateway in gateways.clone() {
                self.mesh.hosts[gateway].subscriptions.remove(&worker);
                self.discovery().set_readable(gateway, old.clone(), false);
                self.discovery().report_feed(gateway, worker);
            }
            for gateway in gateways.clone() {
                self.discovery().set_listed(gateway, old.clone(), false);
                self.discovery().report_listing(gateway, worker);
            }
        }

        for gateway in gateways {
            for worker in workers.clone() {
                self.discovery().probe(gateway, worker, None);
            }
        }
    }

    /// Restores the complete fleet.
    fn recover_workers(&mut self) {
        for worker in 0..self.fleet.len() {
            if self.fleet.is_scaled_in[worker] {
                self.scale_out(worker);
            }
        }
        for worker in 0..self.fleet.len() {
            self.revive(worker);
        }

        for worker in 0..self.fleet.len() {
            self.fleet[worker].flaps = false;
            self.fleet[worker].is_removed = false;

            // The healthy gateways must converge without the others, so one of them must reach the worker.
            let mut healthy =
                (0..self.mesh.hosts.len()).filter(|node| self.timeline.is_healthy(*node));
            if !healthy.any(|gateway| self.fleet.lists(gateway, worker)) {
                self.fleet[worker].listed_by = u64::MAX;
            }
        }
    }

    // The handlers below this one

    const fn discovery(&mut self) -> Discovery<'_> {
        Discovery::new(self.timeline, self.fleet, self.mesh)
    }

    fn faults(&mut self) -> Faults<'_> {
        Faults {
            timeline: self.timeline,
            fleet: self.fleet,
            mesh: self.mesh,
            service: self.service.as_deref_mut(),
        }
    }

    fn request_path(&mut self) -> Option<RequestPath<'_>> {
        Some(RequestPath {
            timeline: self.timeline,
            fleet: self.fleet,
            mesh: self.mesh,
            service: self.service.as_deref_mut()?,
            checkers: self.checkers,
        })
    }
}
