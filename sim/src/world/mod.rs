//! The simulated mesh: real nodes in virtual time, one event at a time.
//!
//! Gateways get their work in one of two ways. If the plan has clients, real routers send their requests to engines
//! (`serving`). Otherwise, the nodes receive generated ops (`random_ops`), including ones that no router would write.
//!
//! A run has three phases. In the fault phase, the plan's faults and requests occur. Then everything except a defective
//! minority recovers, and the replicas must converge within a bound that depends on the plan (I10). In the quiet phase,
//! the mesh must stay equal and send only its regular exchanges.
//!
//! A seed determines the plan. Each class of faults draws from its own random numbers, so the
//! shrinker can remove one class without changing the others. In some plans, a minority of the
//! gateways stays dead, partitioned, slow or with a wrong clock. The oracle stores every op and
//! computes the state that a version vector stands for. Coverage counters count rare events; a long
//! swarm fails if a required one stays at zero.

mod access;
mod bound;
pub mod caches;
mod checks;
mod convergence;
mod disks;
mod event;
mod faults;
mod feeds;
mod links;
mod open_sessions;
mod outcome;
mod pending;
mod processes;
mod quiet;
mod random_ops;
mod recovery;
mod rules;
mod serving;
mod slot;
mod snapshot;
mod traced;
mod transport;
mod truth;
mod turn;
mod worker_ids;
mod workers;

use std::collections::BTreeMap;

use covey_crdt::id::{GatewayName, ReplicaId};
use covey_crdt::timestamp::WallMs;
use covey_mesh::input::{Input, Member, MonoTime};

use crate::check::invariants::{Bounds, Violation};
use crate::check::oracle::Oracle;
use crate::compare::Method;
use crate::kernel::Random;
use crate::kernel::network::Network;
use crate::kernel::{Clock, EventQueue};
use crate::scenario::{Fault, FeedPlan, Plan};
use event::{Event, FollowUp};
use feeds::Feeds;
use pending::Announced;
use quiet::Quiet;
use random_ops::RandomOps;
use serving::Service;
use slot::Slot;
use truth::Truth;
use worker_ids::WorkerIds;
use workers::Engine;

pub use bound::CONVERGE_MS;
pub use outcome::{Checks, Outcome, Process, Served, TrueOrigin, Watch};
pub(crate) use outcome::{GroupGauges, WorkloadGauges};
pub use snapshot::WorldSnapshot;

/// Gateways without a start time start within this time, in milliseconds.
const START_MS: u64 = 300;

/// Random numbers, one sequence per concern.
struct Randoms {
    starts: Random,
    links: Random,
    members: Random,
    probes: Random,
    loads: Random,
    pending: Random,
    faults: Random,
    checks: Random,
    refusals: Random,
}

impl Randoms {
    fn new(seed: u64) -> Self {
        let random = |concern: &str| Random::new(seed, concern);
        Self {
            starts: random("starting"),
            links: random("links"),
            members: random("membership"),
            probes: random("probing"),
            loads: random("loading"),
            pending: random("announcing"),
            faults: random("faults"),
            checks: random("checks"),
            refusals: random("refusals"),
        }
    }
}

/// A run in progress.
pub struct World {
    plan: Plan,
    now_us: u64,
    /// Scheduled events, each with the number of the event that scheduled it.
    queue: EventQueue<(u64, Event)>,
    slots: Vec<Slot>,
    /// The replica ID in each slot. Two slots have the same replica ID after a machine was cloned.
    replica_ids: Vec<Option<ReplicaId>>,
    network: Network,
    oracle: Oracle,
    worker_ids: WorkerIds,
    random_ops: RandomOps,
    announced: Announced,
    random: Randoms,
    /// Gateways that have not noticed yet that their link with a replica ID is down, with the number of the pending
    /// report.
    half_open: BTreeMap<(usize, ReplicaId), u64>,
    engines: Vec<Engine>,
    feeds: Option<Feeds>,
    service: Option<Service>,
    bounds: Bounds,
    /// Whether the times of the plan have not started yet.
    is_warming_up: bool,
    /// Whether the fault phase has ended.
    is_recovering: bool,
    quiet: Option<Quiet>,
    /// Number of commands for subscribers of engine events, and of changed registers. Roles change for some time after convergence.
    role_changes: u64,
    /// Whether the bound includes the time to spread the effects of lost ops.
    is_spreading: bool,
    /// Whether the bound includes a session with a gateway that stays slow.
    needs_slow_donor: bool,
    is_done: bool,
    outcome: Outcome,
    watch: Watch,
    truth: Truth,
    /// Mesh events of the present event, for the tracer.
    mesh_events: Vec<(usize, String)>,
}

/// Runs a plan. A panic of the core is a violation.
#[must_use]
pub fn run(plan: &Plan) -> Outcome {
    let mut world = World::new(plan.clone(), Watch::default());
    world.run_to_end();
    world.finish()
}

impl World {
    /// Creates the mesh at the start of a plan.
    #[must_use]
    pub fn new(plan: Plan, watch: Watch) -> Self {
        Self::create(plan, watch, false)
    }

    /// Creates a world that only measures. With `is_warming_up`, requests arrive, but the times of the plan start only
    /// at [`Self::end_warmup`].
    pub(crate) fn measuring(plan: Plan, is_warming_up: bool) -> Self {
        let watch = Watch {
            checks: Checks::Off,
            ..Watch::default()
        };
        Self::create(plan, watch, is_warming_up)
    }

    /// Moves the times of the plan so that its requests start now, and end `cooldown_ms` later than planned. Returns the
    /// shift in milliseconds.
    pub(crate) fn end_warmup(&mut self, cooldown_ms: u64) -> u64 {
        let (Some(serving), Some(service)) = (&mut self.plan.serving, &mut self.service) else {
            return 0;
        };
        let now_ms = self.now_us / 1_000;
        let shift_ms = now_ms - std::mem::replace(&mut serving.from_ms, now_ms);
        self.plan.faults_ms += shift_ms + cooldown_ms;
        self.plan
            .events
            .iter_mut()
            .for_each(|event| event.at_ms += shift_ms);
        service.end_warmup();
        self.is_warming_up = false;
        self.schedule_faults();
        shift_ms
    }

    fn create(mut plan: Plan, watch: Watch, is_warming_up: bool) -> Self {
        if plan
            .serving
            .as_ref()
            .is_some_and(|it| it.method == Method::MeshEvents)
        {
            plan.feeds.get_or_insert(FeedPlan::RELIABLE);
        }
        let seed = plan.seed;
        let cuts_tombstones = plan.sizes.tombstones < covey_crdt::limits::TOMBSTONES_MAX;
        let mut world = Self {
            now_us: 0,
            queue: EventQueue::new(Random::new(seed, "ties")),
            slots: Vec::new(),
            replica_ids: vec![None; plan.nodes],
            network: Network::new(seed, plan.nodes, plan.network.clone()),
            oracle: Oracle::new(cuts_tombstones),
            worker_ids: WorkerIds::new(plan.workers, seed),
            random_ops: RandomOps::new(&plan),
            announced: Announced::new(),
            random: Randoms::new(seed),
            half_open: BTreeMap::new(),
            engines: vec![Engine::new(0, plan.capacity_tokens); plan.workers],
            feeds: plan.feeds.map(|feeds| Feeds::new(seed, feeds)),
            service: plan.serving.as_ref().map(|it| Service::new(&plan, it)),
            bounds: Bounds::new(&plan.sizes),
            is_warming_up,
            is_recovering: false,
            quiet: None,
            role_changes: 0,
            is_spreading: false,
            needs_slow_donor: false,
            is_done: false,
            outcome: Outcome {
                bound_ms: bound::of_plan(&plan),
                ..Outcome::default()
            },
            truth: Truth::new(&plan),
            watch,
            mesh_events: Vec::new(),
            plan,
        };
        if !world.plan.starts_ms.is_empty() {
            world.increment_counter("joint-start");
        }
        (0..world.plan.nodes).for_each(|nth| world.add_slot(nth));
        world.schedule_plan();
        world
    }

    fn schedule_faults(&mut self) {
        for nth in 0..self.plan.events.len() {
            let at_us = self.now_us.max(self.plan.events[nth].at_ms * 1_000);
            self.at(at_us, Event::Fault { nth });
        }
    }

    fn schedule_plan(&mut self) {
        if !self.is_warming_up {
            self.schedule_faults();
        }
        for nth in 0..self.plan.slow.len() {
            self.follow_up(
                self.plan.slow[nth].every_ms * 1_000,
                FollowUp::Stall { nth },
            );
        }
        for worker in 0..self.plan.workers {
            self.engines[worker].capacity_tokens = self.planned_capacity_tokens(worker);
            self.start_engine(worker, 0);
            if self
                .plan
                .events
                .iter()
                .any(|it| it.fault == Fault::Add { worker })
            {
                self.withhold_worker(worker);
            }
            if self.feeds.is_some() && self.service.is_none() {
                self.at(
                    60_000 + 7_000 * (worker as u64 % 100),
                    Event::Engine { worker },
                );
            }
        }
        if self.service.is_some() {
            self.start_service();
        } else {
            self.at(50_000, Event::Request);
        }
        if self.watch.checks == Checks::Off {
            return;
        }
        self.at(250_000, Event::Check { is_full: false });
        self.at(1_000_000, Event::Check { is_full: true });
        self.at(self.plan.faults_ms * 1_000, Event::Recovery);
    }

    fn add_slot(&mut self, nth: usize) {
        let name = GatewayName::new(&format!("gw-{nth}")).expect("a valid name");
        let offset_ms = self.plan.offsets_ms.get(nth).copied().unwrap_or(0);
        let drift_ppm = self.plan.drifts_ppm.get(nth).copied().unwrap_or(0);
        self.slots
            .push(Slot::new(name, Clock::new(offset_ms, drift_ppm)));
        let early = self.random.starts.below(START_MS * 1_000);
        let at = self.plan.starts_ms.get(nth).map_or(early, |ms| ms * 1_000);
        self.at(at, Event::Start { node: nth });
        self.schedule_saves(nth);
        let peers = if self.plan.has_mesh() { nth } else { 0 };
        for other in 0..peers {
            let at = self.random.links.between(20_000, 200_000);
            self.at(
                at,
                Event::Dial {
                    one: other,
                    other: nth,
                },
            );
        }
        if self.service.is_some() {
            return;
        }
        let (probe, load) = (
            self.random.probes.between(1_000, 400_000),
            self.random.loads.between(1_000, 900_000),
        );
        self.at(probe, Event::Probe { node: nth });
        self.at(load, Event::Load { node: nth });
    }

    fn at(&mut self, at_us: u64, event: Event) {
        self.queue.push(at_us, (self.outcome.events, event));
    }

    fn after(&mut self, us: u64, event: Event) {
        self.at(self.now_us + us, event);
    }

    fn follow_up(&mut self, us: u64, next: FollowUp) {
        self.after(us, Event::FollowUp(next));
    }

    /// Executes the next event. Returns `false` if the run has ended.
    pub fn step(&mut self) -> bool {
        let Some((at_us, (cause, event))) = self.queue.pop() else {
            return false;
        };
        if self.ends_before(at_us) {
            return false;
        }
        self.now_us = at_us;
        if let Some(service) = &self.service {
            service.set_time(at_us);
        }
        if self.is_outdated(&event) {
            return true;
        }
        let next_frame = if let Event::Deliver { route, .. } = &event {
            self.network.next(*route)
        } else {
            None
        };
        self.outcome.trace = event.trace(next_frame, at_us, self.outcome.trace);
        self.outcome.events += 1;
        let step = self.is_traced().then(|| self.describe(cause, &event));
        self.execute(event);
        self.run_feed_tasks();
        self.finish_step(step);
        self.outcome.violations.is_empty() && !self.is_done
    }

    /// Returns whether an event was replaced or its link has broken since it was scheduled.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "other events are never replaced"
    )]
    fn is_outdated(&self, event: &Event) -> bool {
        match event {
            Event::Timer { node } => self.slots[*node].timer_us != Some(self.now_us),
            Event::Deliver { route, connection } => {
                !self.network.is_up(route.from, route.to)
                    || self.network.connection(route.from, route.to) != *connection
                    || self
                        .network
                        .next(*route)
                        .is_none_or(|frame| frame.due_us > self.now_us)
            }
            _ => false,
        }
    }

    fn execute(&mut self, event: Event) {
        match event {
            Event::Deliver { route, .. } => self.deliver(route),
            Event::Timer { node } => {
                self.slots[node].timer_us = None;
                self.handle(node, Input::Elapsed);
            }
            Event::Start { node } => self.start(node),
            Event::Dial { one, other } => self.dial(one, other),
            Event::Connected {
                one,
                other,
                replica_ids,
            } => self.connected(one, other, replica_ids),
            Event::LinkTimeout {
                one,
                other,
                since_us,
            } => self.link_timeout(one, other, since_us),
            Event::LinkClosed {
                one,
                other,
                connection,
            } => self.link_closed(one, other, connection),
            Event::LinkDown {
                node,
                replica_id,
                number,
            } => self.link_down(node, replica_id, number),
            Event::Member { node, member } => self.handle(node, Input::Member(member)),
            Event::MemberDown { node, replica_id } => {
                if !self.replica_ids.contains(&Some(replica_id)) {
                    self.handle(node, Input::Member(Member::Down(replica_id)));
                }
            }
            Event::ReplicaIdTaken { node, replica_id } => self.replica_id_taken(node, replica_id),
            Event::Fault { nth } => {
                if !self.is_recovering {
                    self.fault(self.plan.events[nth].fault);
                }
            }
            Event::FollowUp(next) => {
                if !self.is_recovering {
                    self.continue_fault(next);
                }
            }
            Event::CheckBlocked { node, to } => self.check_blocked(node, to),
            Event::Stall { broken } => self.stall(broken),
            Event::Resume { node } => self.resume(node),
            Event::Save { node } => self.continue_save(node),
            Event::Request => self.request(),
            Event::Serving(signal) => self.serve(signal),
            Event::Engine { worker } => self.engine_step(worker),
            Event::Subscriber(event) => self.subscriber_event(*event),
            Event::Probe { node } => self.probe(node),
            Event::ProbeReply(reply) => self.probe_reply(*reply),
            Event::Load { node } => self.change_load(node),
            Event::Check { is_full } => self.check(is_full),
            Event::Recovery => self.start_recovery(),
        }
    }

    fn mono(&self, node: usize) -> MonoTime {
        MonoTime {
            us: self.now_us - self.slots[node].mono_zero_us,
        }
    }

    fn wall(&self, node: usize) -> WallMs {
        self.slots[node].clock.wall(self.now_us)
    }

    fn increment_counter(&mut self, counter: &'static str) {
        *self.outcome.coverage_counters.entry(counter).or_default() += 1;
    }

    fn violation(&mut self, invariant: &'static str, what: String) {
        self.outcome
            .violations
            .push(Violation::new(invariant, what));
    }
}
