//! Injects the plan's faults into the simulation.
//!
//! A fault with several steps, such as a partition that later heals, schedules a [`FollowUp`] for each later step.
//! Gateways (`node`) and workers are identified by index. A [`Cut`] is a network partition. The counters record which
//! situations a run exercised.

use covey_crdt::worker::{DISABLED, maintenance_id};
use covey_mesh::input::{Input, Local, Member};

use super::World;
use super::event::FollowUp;
use super::links::CLOSE_US;
use crate::scenario::{Cut, Fault, PathOverride};

/// Clock jumps of more than ten years are counted separately.
const TEN_YEARS_MS: i64 = 315_360_000_000;

impl World {
    /// Applies a fault and schedules its follow-up steps, if any.
    pub(super) fn inject_fault(&mut self, fault: Fault) {
        match fault {
            Fault::Cut { cut, for_ms } => self.cut(cut, for_ms),
            Fault::Degrade { change, for_ms } => self.degrade(change, for_ms),
            Fault::Flap {
                cut,
                on_ms,
                off_ms,
                for_ms,
            } => {
                self.increment_counter("flap");
                self.flap(cut, on_ms, off_ms, self.now_us + for_ms * 1_000);
            }
            Fault::Stagger { nodes, step_ms } => self.stagger(nodes, step_ms),
            Fault::Heal => {
                self.network.heal();
                self.increment_counter("heal");
                self.paths_changed();
            }

            Fault::Crash { node } => self.stop(node),
            Fault::Restart { node } => self.restart(node),
            Fault::Leave { node } => self.shut_down(node),
            Fault::Pause { node, for_ms } => self.pause(node, for_ms),
            Fault::RollingRestart {
                gap_ms,
                down_ms,
                leave,
            } => self.rolling_restart(gap_ms, down_ms, leave),
            Fault::Restore { node, after_ms } => self.schedule_rollback(node, after_ms),
            Fault::Clone { node, of } => self.clone_machine(node, of),
            Fault::SameName { node, of } => self.restart_with_name(node, of),
            Fault::NewerVersion { node, for_ms } => {
                self.set_newer_version(node, true);
                self.follow_up(for_ms * 1_000, FollowUp::OldVersion { node });
            }

            Fault::Step { node, ms } => self.step_clock(node, ms),
            Fault::Freeze {
                node,
                for_ms,
                catches_up,
            } => {
                self.increment_counter("clock-frozen");
                self.slots[node].clock.stop(self.now_us);
                self.follow_up(for_ms * 1_000, FollowUp::ClockResumes { node, catches_up });
            }

            Fault::Suspect { node, of, for_ms } => self.suspect(node, of, for_ms),
            Fault::MemberFlap {
                node,
                every_ms,
                for_ms,
            } => {
                self.increment_counter("membership-wrong");
                let until_us = self.now_us + for_ms * 1_000;
                self.continue_fault(FollowUp::MemberFlap {
                    node,
                    is_up: false,
                    every_ms,
                    until_us,
                });
            }
            Fault::StaleMember { node } => {
                // Report the gateway's previous, retired replica ID as alive.
                if let Some(replica_id) = self.slots[node].retired_replica_id {
                    self.increment_counter("membership-wrong");
                    self.report_to_others(node, Member::Up(replica_id));
                }
            }

            Fault::BlockOwner { worker, for_ms } => self.block_owner(worker, for_ms),
            Fault::FreezeOwners { worker, for_ms } => {
                for node in self.owners_of(worker) {
                    self.increment_counter("owners-frozen");
                    self.pause(node, for_ms);
                }
            }
            Fault::Surge { percent } => self.surge(percent),

            Fault::Add { .. }
            | Fault::Drain { .. }
            | Fault::Undrain { .. }
            | Fault::SlowDown { .. }
            | Fault::WorkerRestart { .. }
            | Fault::WorkersDown { .. }
            | Fault::WorkersPaused { .. }
            | Fault::MetricsFrozen { .. }
            | Fault::MemoryShortage { .. }
            | Fault::WorkerPath { .. }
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
            | Fault::Reset { .. } => self.inject_worker_fault(fault),
        }
    }

    /// Applies a fault or an operator action that targets workers.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "`inject_fault` handles the other faults"
    )]
    fn inject_worker_fault(&mut self, fault: Fault) {
        match fault {
            Fault::WorkerRestart { worker } => self.restart_worker(worker),
            Fault::WorkersDown {
                worker,
                count,
                for_ms,
            } => self.kill_workers(worker..worker + count, for_ms),
            Fault::WorkersPaused {
                worker,
                count,
                for_ms,
            } => self.pause_engines(worker..worker + count, for_ms),
            Fault::MetricsFrozen {
                worker,
                count,
                for_ms,
            } => self.freeze_metrics(worker..worker + count, for_ms),
            Fault::MemoryShortage {
                running_max,
                for_ms,
            } => self.start_memory_shortage(running_max, for_ms),
            Fault::WorkerPath {
                nodes,
                worker,
                count,
                effect,
                for_ms,
            } => self.disrupt_paths(nodes, worker..worker + count, effect, for_ms),
            Fault::Add { worker } => {
                self.revive_worker(worker);
                self.continue_fault(FollowUp::Returned { worker });
            }
            Fault::Drain { worker, grace_ms } => self.set_drain(worker, Some(grace_ms)),
            Fault::Undrain { worker } => self.set_drain(worker, None),
            Fault::SlowDown { worker, percent } => self.slow_down(worker, percent),
            Fault::Unsubscribe { node, worker } => self.unsubscribe(node, worker),
            Fault::ListedBy { worker, nodes } => self.set_listing_gateways(worker, nodes),
            Fault::WorkerOldBootId { worker, process } => self.repeat_boot_id(worker, process),
            Fault::WorkerFlap { worker, for_ms } => {
                let engine = &mut self.engines[worker];
                engine.flaps = true;
                engine.is_disturbed = true;
                self.follow_up(for_ms * 1_000, FollowUp::OneEngine { worker });
            }
            Fault::Remove { worker, for_ms } => self.remove_worker(worker, for_ms),
            Fault::Deploy {
                worker,
                count,
                is_reported,
            } => self.deploy(worker, count, is_reported),
            Fault::Capacity { worker, tokens } => {
                let old_tokens =
                    std::mem::replace(&mut self.engines[worker].capacity_tokens, tokens);
                self.increment_counter(if tokens > old_tokens {
                    "capacity-grew"
                } else {
                    "capacity-shrank"
                });
            }
            Fault::Raise { node, worker } => {
                self.engines[worker].forced_incarnations += 1;
                let worker = self.worker_ids.get(worker);
                self.handle(node, Input::Local(Local::RaiseIncarnation { worker }));
            }
            Fault::Label {
                node,
                worker,
                is_set,
            } => {
                let labels = Vec::from_iter(is_set.then(|| "drained".into()));
                let worker = self.worker_ids.get(worker);
                self.handle(node, Input::Local(Local::Labelled { worker, labels }));
            }
            Fault::Disable {
                node,
                worker,
                is_set,
            } => {
                let name = self.worker_ids.get(worker).name().to_owned();
                let labels = Vec::from_iter(is_set.then(|| DISABLED.into()));
                let id = maintenance_id(&name).expect("the name should be short");
                if !is_set {
                    self.enabled_workers.insert(name);
                }
                self.handle(node, Input::Local(Local::Labelled { worker: id, labels }));
            }
            Fault::Reset { node, worker } => {
                let worker = self.worker_ids.get(worker);
                self.handle(
                    node,
                    Input::Local(Local::Reset {
                        worker: worker.clone(),
                    }),
                );
                self.check_reset(node, &worker);
            }
            _ => {}
        }
    }

    /// Switches a gateway to or from a wire version that its peers cannot parse. A switch breaks all its links.
    pub(super) fn set_newer_version(&mut self, node: usize, is_newer: bool) {
        if self.slots[node].is_newer == is_newer {
            return;
        }
        self.slots[node].is_newer = is_newer;

        for peer in (0..self.slots.len()).filter(|peer| *peer != node) {
            self.break_link(node, peer, CLOSE_US);
        }
    }

    /// Steps a gateway's wall clock by `ms`, and wakes its node so that it notices.
    fn step_clock(&mut self, node: usize, ms: i64) {
        if ms.abs() > TEN_YEARS_MS {
            self.increment_counter("clock-far");
        }
        self.slots[node].clock.step(ms);
        self.handle(node, Input::Elapsed);
    }

    /// Simulates a false positive in the failure detector: `node` believes that `suspected` is down for `for_ms`.
    fn suspect(&mut self, node: usize, suspected: usize, for_ms: u64) {
        if let Some(replica_id) = self.replica_ids[suspected] {
            self.increment_counter("membership-wrong");
            self.handle(node, Input::Member(Member::Down(replica_id)));
            self.report_member(node, Member::Up(replica_id), for_ms * 1_000, for_ms * 1_000);
        }
    }

    /// Immediately delivers a membership report to every gateway but `except`.
    fn report_to_others(&mut self, except: usize, member: Member) {
        for other in (0..self.slots.len()).filter(|other| *other != except) {
            self.handle(other, Input::Member(member));
        }
    }

    /// Restarts an engine with the boot ID of an earlier process. Does nothing if there was no such process, or if the
    /// engine already has that boot ID.
    fn repeat_boot_id(&mut self, worker: usize, process: u64) {
        let boot_ids = &mut self.engines[worker].boot_ids;
        let Some(&boot_id) = boot_ids.get(process as usize) else {
            return;
        };
        if boot_ids.last() == Some(&boot_id) {
            return;
        }

        boot_ids.push(boot_id);
        self.increment_counter("boot-id-repeated");
        self.restart_engine(worker);
    }

    /// Partitions the network for `for_ms`.
    fn cut(&mut self, cut: Cut, for_ms: u64) {
        let number = self.network.cut(cut);
        self.increment_counter("cut");
        self.paths_changed();
        self.follow_up(for_ms * 1_000, FollowUp::CutEnds { number });
    }

    /// Changes some paths for `for_ms`.
    fn degrade(&mut self, change: PathOverride, for_ms: u64) {
        let number = self.network.degrade(change);
        self.increment_counter("degrade");
        self.resend_waiting_frames();
        self.paths_changed();
        self.follow_up(for_ms * 1_000, FollowUp::DegradationEnds { number });
    }

    /// Runs one cycle of a flapping partition, which is active for `on_ms` and healed for `off_ms`. The cycle repeats
    /// until `until_us`.
    fn flap(&mut self, cut: Cut, on_ms: u64, off_ms: u64, until_us: u64) {
        if self.now_us >= until_us {
            return;
        }

        self.cut(cut, on_ms);
        let next_cycle = FollowUp::Flap {
            cut,
            on_ms,
            off_ms,
            until_us,
        };
        self.follow_up((on_ms + off_ms) * 1_000, next_cycle);
    }

    /// Isolates the gateways in the bitmask `nodes` in random order, one every `step_ms`. Then reconnects them at the
    /// same pace, in another random order.
    fn stagger(&mut self, nodes: u64, step_ms: u64) {
        self.increment_counter("stagger");

        let mut isolate_order: Vec<usize> = (0..self.slots.len())
            .filter(|node| crate::scenario::has_node(nodes, *node))
            .collect();
        let mut heal_order = isolate_order.clone();
        self.random.faults.shuffle(&mut isolate_order);
        self.random.faults.shuffle(&mut heal_order);

        let steps = isolate_order.len() as u64;
        for (isolate_step, node) in (0..).zip(isolate_order) {
            let heal_step = heal_order
                .iter()
                .position(|other| *other == node)
                .unwrap_or(0) as u64;
            let for_ms = (steps + heal_step - isolate_step) * step_ms;
            self.follow_up(
                isolate_step * step_ms * 1_000,
                FollowUp::Cut {
                    cut: Cut::Isolate { node },
                    for_ms,
                },
            );
        }
    }

    /// Restarts all gateways, one every `gap_ms`. They shut down gracefully if `leave` is set, and crash otherwise.
    fn rolling_restart(&mut self, gap_ms: u64, down_ms: u64, leave: bool) {
        self.increment_counter("rolling-restart");
        for node in 0..self.slots.len() {
            let delay_us = node as u64 * gap_ms * 1_000;
            self.follow_up(delay_us, FollowUp::Stop { node, leave });
            self.follow_up(delay_us + down_ms * 1_000, FollowUp::Start { node });
        }
    }

    /// Executes a follow-up step of an earlier fault.
    pub(super) fn continue_fault(&mut self, next: FollowUp) {
        match next {
            FollowUp::Cut { cut, for_ms } => self.cut(cut, for_ms),
            FollowUp::DegradationEnds { number } => {
                self.network.end_degradation(number);
                self.resend_waiting_frames();
                self.paths_changed();
            }
            FollowUp::CutEnds { number } => {
                if self.network.end_cut(number) {
                    self.increment_counter("heal");
                    self.paths_changed();
                }
            }
            FollowUp::Flap {
                cut,
                on_ms,
                off_ms,
                until_us,
            } => self.flap(cut, on_ms, off_ms, until_us),
            FollowUp::Stop { node, leave: true } => self.shut_down(node),
            FollowUp::Stop { node, leave: false } => self.stop(node),
            FollowUp::Start { node } => self.restart(node),
            FollowUp::Shutdown { node } => self.continue_shutdown(node),
            FollowUp::Stall { nth: index } => {
                let slow = self.plan.slow[index];
                self.pause(slow.node, slow.for_ms);
                self.follow_up(slow.every_ms * 1_000, FollowUp::Stall { nth: index });
            }
            FollowUp::Restore { node } => self.restore(node),
            FollowUp::ClockResumes { node, catches_up } => {
                self.slots[node].clock.resume(self.now_us, catches_up);
                self.handle(node, Input::Elapsed);
            }
            FollowUp::OldVersion { node } => self.set_newer_version(node, false),
            FollowUp::MemberFlap {
                node,
                is_up,
                every_ms,
                until_us,
            } => {
                if let Some(replica_id) = self.replica_ids[node] {
                    let report = if is_up {
                        Member::Up(replica_id)
                    } else {
                        Member::Down(replica_id)
                    };
                    self.report_to_others(node, report);
                }

                // Continue past the deadline if necessary, so that the last report says that the gateway is up.
                if self.now_us < until_us || !is_up {
                    let next = FollowUp::MemberFlap {
                        node,
                        is_up: !is_up,
                        every_ms,
                        until_us,
                    };
                    self.follow_up(every_ms * 1_000, next);
                }
            }
            FollowUp::WorkerUp { worker } => self.revive_worker(worker),
            FollowUp::OneEngine { worker } => self.engines[worker].flaps = false,
            FollowUp::Removed { node, worker } => {
                self.increment_counter("worker-removed");
                self.set_listed(node, worker.clone(), false);
                self.handle(node, Input::Local(Local::Removed { worker }));
            }
            FollowUp::Returned { worker } => {
                self.engines[worker].is_removed = false;
                self.increment_counter("worker-returned");
                for slot in 0..self.slots.len() {
                    self.report_listing(slot, worker);
                }
            }
        }
    }
}
