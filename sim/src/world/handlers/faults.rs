//! [`Faults`] injects the plan's faults. [`Faults::inject`] lists them all.
//!
//! A fault with several steps, such as a partition that later heals, schedules a [`FollowUp`] for each later step. A fault that
//! starts or stops a process is returned as an [`Action`]. The plan identifies gateways (`node`) and workers by index.

use covey_crdt::worker::{DISABLED, maintenance_id};
use covey_mesh::input::{Input, Local, Member, MonoTime};

use super::action::Action;
use super::discovery::Discovery;
use super::mesh::Mesh;
use super::processes;
use crate::scenario::{Broken, Cut, Defect, Fault, PathFault, has_node};
use crate::world::checkers::check_reset;
use crate::world::event::{Event, FollowUp, LinkEvent};
use crate::world::links::CLOSE_US;
use crate::world::signal::FeedSignal;
use crate::world::timeline::Timeline;
use crate::world::traffic::Service;
use crate::world::workers::Fleet;

/// Clock jumps of more than ten years are counted separately.
const TEN_YEARS_MS: i64 = 315_360_000_000;
/// How long TCP keepalive takes to close a dead subscription, with the settings of a real gateway.
const KEEPALIVE_TIMEOUT_US: u64 = 11_000_000;
/// How long a slow gateway keeps stalling after the mesh has converged.
const STALLS_AFTER_CONVERGENCE_MS: u64 = 60_000;

/// Handles the start and the end of faults.
pub(crate) struct Faults<'a> {
    pub(crate) timeline: &'a mut Timeline,
    pub(crate) fleet: &'a mut Fleet,
    pub(crate) mesh: &'a mut Mesh,
    pub(crate) service: Option<&'a mut Service>,
}

impl Faults<'_> {
    /// Applies a fault and schedules its follow-up steps, if any.
    pub(crate) fn inject(&mut self, fault: Fault) -> Vec<Action> {
        let now_us = self.timeline.now_us;
        match fault {
            Fault::Cut { cut, for_ms } => self.cut(cut, for_ms),
            Fault::Degrade { change, for_ms } => {
                let number = self.mesh.links.network.degrade(change);
                self.timeline.count("degrade");
                self.follow_properties();
                self.follow_up(for_ms, FollowUp::DegradationEnds { number });
            }
            Fault::Flap {
                cut,
                on_ms,
                off_ms,
                for_ms,
            } => {
                self.timeline.count("flap");
                self.flap(cut, on_ms, off_ms, now_us + for_ms * 1_000);
            }
            Fault::Stagger { nodes, step_ms } => self.stagger(nodes, step_ms),
            Fault::Heal => {
                self.mesh.links.network.heal();
                self.timeline.count("heal");
                self.follow_paths();
            }

            Fault::Crash { node } => return vec![Action::Stop(node)],
            Fault::Restart { node } => return vec![Action::Restart(node)],
            Fault::Leave { node } => return vec![Action::ShutDown(node)],
            Fault::Pause { node, for_ms } => self.pause(node, for_ms),
            Fault::RollingRestart {
                gap_ms,
                down_ms,
                leave,
            } => self.rolling_restart(gap_ms, down_ms, leave),
            Fault::Restore { node, after_ms } => {
                if let Some(copy) = processes::snapshot(now_us, self.mesh, node) {
                    self.mesh.rollbacks.insert(node, copy);
                    self.follow_up(after_ms, FollowUp::Restore { node });
                }
            }
            Fault::Clone { node, of } => return self.clone_machine(node, of),
            Fault::SameName { node, of } => {
                self.mesh.hosts[node].name = self.mesh.hosts[of].name.clone();
                return vec![Action::Stop(node), Action::Restart(node)];
            }
            Fault::NewerVersion { node, for_ms } => {
                self.set_newer_version(node, true);
                self.follow_up(for_ms, FollowUp::OldVersion { node });
            }

            Fault::Step { node, ms } => self.step_clock(node, ms),
            Fault::Freeze {
                node,
                for_ms,
                catches_up,
            } => {
                self.timeline.count("clock-frozen");
                self.mesh.hosts[node].clock.stop(now_us);
                self.follow_up(for_ms, FollowUp::ClockResumes { node, catches_up });
            }

            Fault::Suspect { node, of, for_ms } => self.suspect(node, of, for_ms),
            Fault::MemberFlap {
                node,
                every_ms,
                for_ms,
            } => {
                self.timeline.count("membership-wrong");
                self.flap_member(node, false, every_ms, now_us + for_ms * 1_000);
            }
            Fault::StaleMember { node } => {
                // Report the gateway's previous, retired replica ID as alive.
                if let Some(replica_id) = self.mesh.hosts[node].retired_replica_id {
                    self.timeline.count("membership-wrong");
                    self.report_to_others(node, Member::Up(replica_id));
                }
            }

            Fault::BlockOwner { .. }
            | Fault::FreezeOwners { .. }
            | Fault::Surge { .. }
            | Fault::SlowDown { .. }
            | Fault::WorkersPaused { .. }
            | Fault::MetricsFrozen { .. }
            | Fault::MemoryShortage { .. }
            | Fault::WorkerPath { .. } => self.inject_in_service(fault),

            Fault::Add { .. }
            | Fault::Drain { .. }
            | Fault::Undrain { .. }
            | Fault::WorkerRestart { .. }
            | Fault::WorkersDown { .. }
            | Fault::Unsubscribe { .. }
            | Fault::ListedBy { .. }
            | Fault::WorkerOldBootId { .. }
            | Fault::WorkerFlap { .. }
            | Fault::Remove { .. }
            | Fault::Deploy { .. }
            | Fault::Capacity { .. }
            | Fault::Raise { .. }
            | Fault::Label { .. }
            | Fault::Disable { .. }
            | Fault::Reset { .. } => return self.inject_at_workers(fault),
        }
        Vec::new()
    }

    /// Applies a fault or an operator's command that targets workers.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "`inject` handles the other faults"
    )]
    fn inject_at_workers(&mut self, fault: Fault) -> Vec<Action> {
        let history = &mut self.mesh.checkers.history;
        match fault {
            Fault::WorkerRestart { worker } => return vec![Action::RestartWorker(worker)],
            Fault::WorkersDown {
                worker,
                count,
                for_ms,
            } => return vec![Action::KillWorkers(worker..worker + count, for_ms)],
            Fault::Add { worker } => return vec![Action::Revive(worker), Action::Return(worker)],
            Fault::Drain { worker, grace_ms } => {
                return vec![Action::Drain(worker, Some(grace_ms))];
            }
            Fault::Undrain { worker } => return vec![Action::Drain(worker, None)],
            Fault::Deploy {
                worker,
                count,
                is_reported,
            } => return vec![Action::Deploy(worker..worker + count, is_reported)],
            Fault::WorkerOldBootId { worker, process } => {
                let boot = self.fleet[worker].boots.get(process as usize).copied();
                if let Some(boot) = boot.filter(|boot| *boot != self.fleet[worker].boot()) {
                    self.timeline.count("boot-id-repeated");
                    return vec![Action::Boot(worker, boot)];
                }
            }
            Fault::WorkerFlap { worker, for_ms } => {
                self.fleet[worker].flaps = true;
                history.workers[worker].is_disturbed = true;
                self.follow_up(for_ms, FollowUp::OneEngine { worker });
            }
            Fault::Capacity { worker, tokens } => {
                let old_tokens = std::mem::replace(&mut self.fleet[worker].capacity_tokens, tokens);
                self.timeline.count(if tokens > old_tokens {
                    "capacity-grew"
                } else {
                    "capacity-shrank"
                });
            }

            Fault::Unsubscribe { node, worker } => self.break_subscription(node, worker, 1),
            Fault::ListedBy { worker, nodes } => self.discovery().restrict(worker, nodes),
            Fault::Remove { worker, for_ms } => {
                self.discovery().remove(worker);
                self.follow_up(for_ms, FollowUp::Returned { worker });
            }

            Fault::Raise { node, worker } => {
                history.workers[worker].forced_incarnations += 1;
                let worker = self.fleet.ids.get(worker);
                self.submit(node, Local::RaiseIncarnation { worker });
            }
            Fault::Label {
                node,
                worker,
                is_set,
            } => {
                let labels = Vec::from_iter(is_set.then(|| "drained".into()));
                let worker = self.fleet.ids.get(worker);
                self.submit(node, Local::Labelled { worker, labels });
            }
            Fault::Disable {
                node,
                worker,
                is_set,
            } => {
                let name = self.fleet.ids.get(worker).name().to_owned();
                let labels = Vec::from_iter(is_set.then(|| DISABLED.into()));
                let worker = maintenance_id(&name).expect("the name should be short");
                history.enabled_names.extend((!is_set).then_some(name));
                self.submit(node, Local::Labelled { worker, labels });
            }
            Fault::Reset { node, worker } => {
                let id = self.fleet.ids.get(worker);
                self.submit(node, Local::Reset { worker: id.clone() });
                self.timeline
                    .report(check_reset(&self.mesh.hosts[node], &id));
            }
            _ => unreachable!("{fault:?} does not target workers"),
        }
        Vec::new()
    }

    /// Applies a fault that only has an effect in a plan with clients.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "`inject` handles the other faults"
    )]
    fn inject_in_service(&mut self, fault: Fault) {
        let Some(service) = self.service.as_deref_mut() else {
            return;
        };
        let engines = &mut service.engines;
        let timeline = &mut *self.timeline;

        match fault {
            Fault::Surge { percent } => service.clients.surge_percent += percent,
            Fault::SlowDown { worker, percent } => engines[worker].slow_down(percent),
            Fault::MemoryShortage {
                running_max,
                for_ms,
            } => engines.start_memory_shortage(running_max, timeline.fault_end_us(for_ms)),
            Fault::WorkersPaused {
                worker,
                count,
                for_ms,
            } => {
                timeline.count("workers-paused");
                let us = timeline.fault_end_us(for_ms);
                for worker in worker..worker + count {
                    if let Some(engine) = &mut engines[worker].engine {
                        engine.pause_until(MonoTime { us });
                    }
                }
            }
            Fault::MetricsFrozen {
                worker,
                count,
                for_ms,
            } => {
                timeline.count("metrics-frozen");
                for worker in worker..worker + count {
                    let report = engines.metrics(timeline.now_us, self.fleet, worker);
                    engines[worker].frozen_metrics =
                        report.zip(Some(timeline.fault_end_us(for_ms)));
                }
            }
            Fault::WorkerPath {
                nodes,
                worker,
                count,
                effect,
                for_ms,
            } => {
                for gateway in (0..self.mesh.hosts.len()).filter(|node| has_node(nodes, *node)) {
                    for worker in worker..worker + count {
                        self.fleet
                            .disrupt(gateway, worker, effect, timeline.fault_end_us(for_ms));
                    }
                }
                timeline.count(match effect {
                    PathFault::Refused => "path-refused",
                    PathFault::Reset => "path-reset",
                    PathFault::Dropped => "path-dropped",
                    PathFault::Forbidden => "path-forbidden",
                    PathFault::Status(_) => "worker-failing",
                });
                timeline.count_if(for_ms >= 60_000, "path-fault-long");
            }
            Fault::BlockOwner { worker, for_ms } => {
                if let Some(&gateway) = self.owners(worker).first() {
                    self.timeline.count("owner-blocked");
                    let until_us = self.timeline.now_us + for_ms * 1_000;
                    self.fleet
                        .disrupt(gateway, worker, PathFault::Refused, until_us);
                }
            }
            Fault::FreezeOwners { worker, for_ms } => {
                for gateway in self.owners(worker) {
                    self.timeline.count("owners-frozen");
                    self.pause(gateway, for_ms);
                }
            }
            _ => unreachable!("{fault:?} does not need clients"),
        }
    }

    /// Executes a later step of a fault.
    pub(crate) fn follow(&mut self, next: FollowUp) -> Option<Action> {
        match next {
            FollowUp::Cut { cut, for_ms } => self.cut(cut, for_ms),
            FollowUp::DegradationEnds { number } => {
                self.mesh.links.network.end_degradation(number);
                self.follow_properties();
            }
            FollowUp::CutEnds { number } => {
                if self.mesh.links.network.end_cut(number) {
                    self.timeline.count("heal");
                    self.follow_paths();
                }
            }
            FollowUp::Flap {
                cut,
                on_ms,
                off_ms,
                until_us,
            } => self.flap(cut, on_ms, off_ms, until_us),

            FollowUp::Stop { node, leave: true } => return Some(Action::ShutDown(node)),
            FollowUp::Stop { node, leave: false } => return Some(Action::Stop(node)),
            FollowUp::Start { node } => return Some(Action::Restart(node)),
            FollowUp::Shutdown { node } => return Some(Action::ContinueShutdown(node)),
            FollowUp::Stall { nth } => {
                let slow = self.timeline.plan.slow[nth];
                self.pause(slow.node, slow.for_ms);
                self.follow_up(slow.every_ms, next);
            }
            FollowUp::Restore { node } => {
                let copy = self.mesh.rollbacks.remove(&node)?;
                self.timeline.count("restored");
                return Some(Action::Resume(node, copy));
            }
            FollowUp::ClockResumes { node, catches_up } => {
                self.mesh.hosts[node]
                    .clock
                    .resume(self.timeline.now_us, catches_up);
                self.mesh.handle(self.timeline, node, Input::Elapsed);
            }
            FollowUp::OldVersion { node } => self.set_newer_version(node, false),
            FollowUp::MemberFlap {
                node,
                is_up,
                every_ms,
                until_us,
            } => self.flap_member(node, is_up, every_ms, until_us),

            FollowUp::WorkerUp { worker } => return Some(Action::Revive(worker)),
            FollowUp::OneEngine { worker } => self.fleet[worker].flaps = false,
            FollowUp::Removed { node, worker } => self.discovery().report_removal(node, worker),
            FollowUp::Returned { worker } => return Some(Action::Return(worker)),
        }
        None
    }

    /// Applies one of the plan's permanent defects. `broken` is its index.
    pub(crate) fn apply_defect(&mut self, broken: usize) -> Option<Action> {
        let Broken { node, defect } = self.timeline.plan.broken[broken];
        match defect {
            Defect::Dead => {
                self.timeline.count("left-dead");
                return Some(Action::Stop(node));
            }
            Defect::Isolated => self.cut_permanently(Cut::Isolate { node }),
            Defect::NoInbound => self.cut_permanently(Cut::Inbound { node }),
            Defect::NoOutbound => self.cut_permanently(Cut::Outbound { node }),
            Defect::Clock { ms } => {
                self.timeline.count("left-clock");
                self.mesh.hosts[node].clock.step(ms);
            }
            Defect::Slow { .. } => {
                self.timeline.count("left-slow");
                self.stall(broken);
            }
        }
        None
    }

    /// Suspends a permanently slow gateway and schedules its next stall.
    pub(crate) fn stall(&mut self, broken: usize) {
        // Its peers take over its probes in each stall, so the mesh can only become quiet if the stalls end at last.
        let converged_at_ms = self.mesh.checkers.converged_at_ms();
        let is_over = |at_ms| self.timeline.now_us / 1_000 > at_ms + STALLS_AFTER_CONVERGENCE_MS;

        let Broken { node, defect } = self.timeline.plan.broken[broken];
        if let Defect::Slow { every_ms, for_ms } = defect
            && !converged_at_ms.is_some_and(is_over)
        {
            self.pause(node, for_ms);
            self.timeline
                .after(every_ms * 1_000, Event::Stall { broken });
        }
    }

    /// Partitions the network for `for_ms`.
    fn cut(&mut self, cut: Cut, for_ms: u64) {
        let number = self.mesh.links.network.cut(cut);
        self.timeline.count("cut");
        self.follow_paths();
        self.follow_up(for_ms, FollowUp::CutEnds { number });
    }

    fn cut_permanently(&mut self, cut: Cut) {
        let _ = self.mesh.links.network.cut(cut);
        self.timeline.count("left-cut");
        self.follow_paths();
    }

    /// Runs one cycle of a flapping partition, which is active for `on_ms` and healed for `off_ms`. The cycle repeats
    /// until `until_us`.
    fn flap(&mut self, cut: Cut, on_ms: u64, off_ms: u64, until_us: u64) {
        if self.timeline.now_us < until_us {
            self.cut(cut, on_ms);
            let next_cycle = FollowUp::Flap {
                cut,
                on_ms,
                off_ms,
                until_us,
            };
            self.follow_up(on_ms + off_ms, next_cycle);
        }
    }

    /// Isolates the gateways in the bitmask `nodes` in random order, one every `step_ms`. Then reconnects them at the
    /// same pace, in another random order.
    fn stagger(&mut self, nodes: u64, step_ms: u64) {
        self.timeline.count("stagger");

        let gateways = 0..self.mesh.hosts.len();
        let mut isolate_order: Vec<_> = gateways.filter(|node| has_node(nodes, *node)).collect();
        let mut heal_order = isolate_order.clone();
        self.timeline.fault_random.shuffle(&mut isolate_order);
        self.timeline.fault_random.shuffle(&mut heal_order);

        let steps = isolate_order.len() as u64;
        for (isolate_step, node) in (0..).zip(isolate_order) {
            let healed_earlier = heal_order.iter().take_while(|other| **other != node);
            let for_ms = (steps + healed_earlier.count() as u64 - isolate_step) * step_ms;
            let cut = Cut::Isolate { node };
            self.follow_up(isolate_step * step_ms, FollowUp::Cut { cut, for_ms });
        }
    }

    /// Applies a change in the delay, loss or bandwidth of some paths.
    fn follow_properties(&mut self) {
        self.mesh.links.resend_waiting_frames(self.timeline);
        self.follow_paths();
    }

    /// Applies the start or end of a partition or a suspension to the paths between zones, and to the links.
    pub(crate) fn follow_paths(&mut self) {
        let network = &self.mesh.links.network;
        let has_faults = !self.timeline.is_recovering();

        // A cut loses messages, so a subscription breaks when TCP keepalive notices the cut, or else when it ends.
        let now_us = self.timeline.now_us;
        for (gateway, worker) in self.fleet.zones.update_paths(network, has_faults, now_us) {
            self.timeline.count("zone-cut-off");
            let is_cut = self.fleet.zones.path(gateway, worker).is_cut();
            let delay_us = if is_cut { KEEPALIVE_TIMEOUT_US } else { 1 };
            self.break_subscription(gateway, worker, delay_us);
        }

        let Mesh { hosts, links, .. } = self.mesh;
        links.follow_paths(self.timeline, hosts);
    }

    fn break_subscription(&mut self, gateway: usize, worker: usize, delay_us: u64) {
        let host = &self.mesh.hosts[gateway];
        host.signal(self.timeline, worker, delay_us, FeedSignal::ConnectionLost);
    }

    /// Suspends a running gateway for `for_ms`. Overlapping suspensions last until the latest one ends.
    fn pause(&mut self, node: usize, for_ms: u64) {
        let host = &mut self.mesh.hosts[node];
        if host.node.is_none() {
            return;
        }

        let until_us = self.timeline.now_us + for_ms * 1_000;
        host.paused_until_us = host.paused_until_us.max(Some(until_us));
        self.timeline.at(until_us, Event::Resume { node });
        self.timeline.count("paused");
        self.follow_paths();
    }

    /// Resumes a gateway whose suspension ends by `until_us`. Its timers fire first, then it handles the postponed inputs in
    /// order, and finally the network delivers the waiting frames.
    pub(crate) fn resume(&mut self, gateway: usize, until_us: u64) {
        let pause = &mut self.mesh.hosts[gateway].paused_until_us;
        if pause.take_if(|end_us| *end_us <= until_us).is_none() {
            return;
        }

        let reports = &mut self.mesh.checkers.reports;
        reports.record_resume(self.timeline.now_us, gateway);
        self.mesh.handle(self.timeline, gateway, Input::Elapsed);
        while let Some(input) = self.mesh.hosts[gateway].postponed.pop_front() {
            self.mesh.handle(self.timeline, gateway, input);
        }
        self.follow_paths();
    }

    /// Restarts all gateways, one every `gap_ms`. They shut down gracefully if `leave` is set, and crash otherwise.
    fn rolling_restart(&mut self, gap_ms: u64, down_ms: u64, leave: bool) {
        self.timeline.count("rolling-restart");
        for node in 0..self.mesh.hosts.len() {
            let delay_ms = node as u64 * gap_ms;
            self.follow_up(delay_ms, FollowUp::Stop { node, leave });
            self.follow_up(delay_ms + down_ms, FollowUp::Start { node });
        }
    }

    /// Replaces a gateway with a clone of `source`, including its name and replica ID.
    fn clone_machine(&mut self, gateway: usize, source: usize) -> Vec<Action> {
        let copy = processes::snapshot(self.timeline.now_us, self.mesh, source);
        let Some(copy) = copy.filter(|_| !self.mesh.hosts[source].is_paused()) else {
            return Vec::new();
        };

        self.timeline.count("cloned");
        self.mesh.hosts[gateway].name = self.mesh.hosts[source].name.clone();
        vec![Action::Resume(gateway, copy)]
    }

    /// Switches a gateway to or from a wire version that its peers cannot parse. A switch breaks all its links.
    pub(crate) fn set_newer_version(&mut self, gateway: usize, is_newer: bool) {
        let Mesh { hosts, links, .. } = self.mesh;
        if std::mem::replace(&mut hosts[gateway].is_newer, is_newer) != is_newer {
            for peer in links.others(gateway) {
                links.break_link(self.timeline, gateway, peer, CLOSE_US);
            }
        }
    }

    /// Steps a gateway's wall clock by `ms`, and wakes its node so that it notices.
    fn step_clock(&mut self, gateway: usize, ms: i64) {
        self.timeline.count_if(ms.abs() > TEN_YEARS_MS, "clock-far");
        self.mesh.hosts[gateway].clock.step(ms);
        self.mesh.handle(self.timeline, gateway, Input::Elapsed);
    }

    /// Simulates a false positive in the failure detector: `node` believes that `suspected` is down for `for_ms`.
    fn suspect(&mut self, node: usize, suspected: usize, for_ms: u64) {
        if let Some(replica_id) = self.mesh.hosts[suspected].replica_id() {
            self.timeline.count("membership-wrong");
            let down = Input::Member(Member::Down(replica_id));
            self.mesh.handle(self.timeline, node, down);

            let for_us = for_ms * 1_000;
            let links = &mut self.mesh.links;
            let delay_us = links.member_delay_us(self.timeline, for_us, for_us);
            let member = Member::Up(replica_id);
            self.timeline
                .after(delay_us, LinkEvent::Member { node, member });
        }
    }

    /// Reports a gateway as up or down to all others, and schedules the opposite report.
    fn flap_member(&mut self, node: usize, is_up: bool, every_ms: u64, until_us: u64) {
        if let Some(replica_id) = self.mesh.hosts[node].replica_id() {
            let report = if is_up { Member::Up } else { Member::Down };
            self.report_to_others(node, report(replica_id));
        }

        // Continue past the deadline if necessary, so that the last report says that the gateway is up.
        if self.timeline.now_us < until_us || !is_up {
            let next = FollowUp::MemberFlap {
                node,
                is_up: !is_up,
                every_ms,
                until_us,
            };
            self.follow_up(every_ms, next);
        }
    }

    /// Immediately delivers a membership report to every gateway but `except`.
    fn report_to_others(&mut self, except: usize, member: Member) {
        for other in self.mesh.links.others(except) {
            self.mesh
                .handle(self.timeline, other, Input::Member(member));
        }
    }

    /// Returns up to two gateways that probe a worker on behalf of the mesh.
    fn owners(&self, worker: usize) -> Vec<usize> {
        let id = self.fleet.ids.get(worker);
        let owners = self.mesh.hosts.iter().filter(|host| host.probes(&id));
        owners.map(|host| host.index).take(2).collect()
    }

    fn follow_up(&mut self, delay_ms: u64, next: FollowUp) {
        self.timeline.after(delay_ms * 1_000, next);
    }

    fn submit(&mut self, gateway: usize, local: Local) {
        self.mesh.submit(self.timeline, gateway, local);
    }

    const fn discovery(&mut self) -> Discovery<'_> {
        Discovery::new(self.timeline, self.fleet, self.mesh)
    }
}
