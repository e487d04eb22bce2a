//! A deterministic discrete-event simulation that runs the real mesh code in virtual time.
//!
//! A [`Plan`] describes the gateways, workers, traffic and faults of a run. Each gateway has a *slot*, its simulated
//! machine, which runs a *node*, the mesh state machine. If the plan has clients, real routers send their requests to
//! simulated engines (`serving`). Otherwise, the nodes receive random operations (`random_ops`), including some that no
//! router would write. *Feeds* carry the engines' KV cache events.
//!
//! A run has three phases. During the *fault phase*, requests arrive and faults are injected. During *recovery*, all
//! faults end, and the replicas must converge within a bounded time (invariant I10), even if a minority of gateways
//! remains dead, partitioned or slow. During the *quiet phase*, the replicas must stay equal and send only
//! periodic messages.
//!
//! Each class of faults has a separate random stream, so the shrinker can remove one class from a failing plan without
//! affecting the others. The *oracle* is a reference model that stores every operation and computes the expected state
//! for any version vector. *Coverage counters* count rare situations, and a long test campaign fails if a required one
//! never occurred.

mod access;
mod bound;
mod checks;
mod convergence;
mod delays;
mod disks;
mod event;
mod faults;
mod feeds;
mod links;
mod measurement;
mod merges;
mod open_sessions;
mod outcome;
mod pending;
mod processes;
mod propagation;
mod quiet;
mod random_ops;
mod recovery;
mod removals;
mod replication_counters;
mod rules;
mod serving;
mod shutdowns;
mod slot;
mod snapshot;
mod traced;
mod transport;
mod truth;
mod turn;
mod wire;
mod worker_ids;
mod workers;

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::{GatewayName, ReplicaId};
use covey_crdt::timestamp::WallMs;
use covey_mesh::input::{Input, Member, MonoTime};

use crate::check::invariants::i24_times::Times;
use crate::check::invariants::{Bounds, Violation};
use crate::check::oracle::Oracle;
use crate::kernel::Random;
use crate::kernel::{Clock, EventQueue};
use crate::network::Network;
use crate::scenario::Method;
use crate::scenario::{Fault, FeedPlan, Plan};
use checks::{CHECK_US, FULL_CHECK_US};
use event::{Event, FollowUp};
use feeds::Feeds;
use pending::Announced;
use propagation::Propagation;
use quiet::Quiet;
use random_ops::RandomOps;
use serving::Service;
use slot::Slot;
use truth::Truth;
use wire::WireMeter;
use worker_ids::WorkerIds;
use workers::Engine;

pub use crate::scenario::{Checks, Process};
pub use bound::CONVERGE_MS;
pub(crate) use delays::Delays;
pub(crate) use outcome::{GroupGauges, WorkloadGauges};
pub use outcome::{Outcome, RunOptions, ScalingSample, Served, TaskEnd, TaskOutcome, TrueOrigin};
pub use replication_counters::{RepairCounters, ReplicationCounters};
pub use snapshot::WorldSnapshot;
pub use wire::WireBytes;

/// Gateways without a planned start time start at a random point in this window.
const START_WINDOW_MS: u64 = 300;
/// When the first random operation is generated, in plans without clients.
const FIRST_PLACEMENT_US: u64 = 50_000;

/// An independent random stream for each concern.
struct RandomStreams {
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

impl RandomStreams {
    /// Derives all streams from the seed. The labels are part of the derivation and must not change.
    fn new(seed: u64) -> Self {
        let random = |purpose: &str| Random::new(seed, purpose);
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
    wire: WireMeter,
    oracle: Oracle,
    worker_ids: WorkerIds,
    random_ops: RandomOps,
    announced: Announced,
    random: RandomStreams,
    /// Broken links that a gateway has not noticed yet, keyed by gateway index and peer. The value identifies the
    /// pending notification.
    half_open: BTreeMap<(usize, ReplicaId), u64>,
    engines: Vec<Engine>,
    feeds: Option<Feeds>,
    service: Option<Service>,
    bounds: Bounds,
    /// The propagation delays, if they are measured.
    propagation: Option<Propagation>,
    /// Whether the run measures requests. A benchmark has no recovery phase unless its caller starts one.
    is_benchmark: bool,
    /// Whether the run ends when its requests have drained.
    ends_with_requests: bool,
    /// Whether the caches are still warming up. The plan's timeline starts afterwards.
    is_warming_up: bool,
    /// Whether the fault phase has ended.
    is_recovering: bool,
    quiet: Option<Quiet>,
    /// How many ops had been written when the periodic checks last expanded a replica.
    ops_at_expansion: u64,
    /// Counts commands to KV event subscribers and updates to router registers. Both can continue for a while after
    /// convergence, which delays the idle traffic measurement.
    role_changes: u64,
    /// Whether the convergence bound was extended for spreading the effects of lost operations.
    needs_propagation: bool,
    /// Whether the convergence bound was extended for a repair from a permanently slow gateway.
    needs_slow_donor: bool,
    /// Where each mesh time came from, and who has had it.
    times: Times,
    /// The names of the workers that an operator has ever enabled, including those that a deployment has replaced.
    enabled_workers: BTreeSet<String>,
    is_done: bool,
    outcome: Outcome,
    options: RunOptions,
    truth: Truth,
    /// The mesh events emitted during the current simulation event, buffered for the tracer.
    mesh_events: Vec<(usize, String)>,
}

/// Runs a plan to completion. A panic is reported as a violation.
#[must_use]
pub fn run(plan: &Plan) -> Outcome {
    let mut world = World::new(plan.clone(), RunOptions::default());
    world.run_to_end();
    world.finish()
}

impl World {
    /// Creates a simulation that is ready to run `plan`.
    #[must_use]
    pub fn new(plan: Plan, options: RunOptions) -> Self {
        let is_benchmark = options.checks == Checks::Off;
        Self::create(plan, options, is_benchmark, false)
    }

    /// Creates a simulation whose results do not depend on `options`. If `is_warming_up` is set, requests arrive but the
    /// plan's timeline does not start until [`Self::end_warmup`].
    pub(crate) fn for_benchmark(plan: Plan, options: RunOptions, is_warming_up: bool) -> Self {
        Self::create(plan, options, true, is_warming_up)
    }

    /// Ends the warm-up by shifting the plan's timeline to start now, and extends the traffic by `cooldown_ms`. Returns
    /// the shift in milliseconds.
    pub(crate) fn end_warmup(&mut self, cooldown_ms: u64) -> u64 {
        let (Some(serving), Some(service)) = (&mut self.plan.serving, &mut self.service) else {
            return 0;
        };

        let now_ms = self.now_us / 1_000;
        let shift_ms = now_ms - serving.from_ms;
        serving.from_ms = now_ms;
        self.plan.faults_ms += shift_ms + cooldown_ms;
        for event in &mut self.plan.events {
            event.at_ms += shift_ms;
        }

        service.end_warmup();
        self.is_warming_up = false;
        self.schedule_faults();
        shift_ms
    }

    /// Builds the initial state and schedules the first events.
    fn create(
        mut plan: Plan,
        options: RunOptions,
        is_benchmark: bool,
        is_warming_up: bool,
    ) -> Self {
        // This routing method needs KV events, even if the plan does not configure them.
        if plan
            .serving
            .as_ref()
            .is_some_and(|serving| serving.method == Method::CoveyEvents)
        {
            plan.feeds.get_or_insert(FeedPlan::RELIABLE);
        }

        let seed = plan.seed;
        let cuts_tombstones = plan.may_cut_tombstones();
        let mut world = Self {
            now_us: 0,
            queue: EventQueue::new(Random::new(seed, "ties")),
            slots: Vec::new(),
            replica_ids: vec![None; plan.nodes],
            network: Network::new(
                seed,
                plan.nodes,
                plan.network.clone(),
                plan.links.idle_timeout_ms,
            ),
            wire: WireMeter::new(plan.nodes),
            oracle: Oracle::new(cuts_tombstones),
            worker_ids: WorkerIds::new(plan.workers, seed),
            random_ops: RandomOps::new(&plan),
            announced: Announced::new(),
            random: RandomStreams::new(seed),
            half_open: BTreeMap::new(),
            engines: vec![Engine::new(0, plan.capacity_tokens); plan.workers],
            feeds: plan.feeds.map(|feeds| Feeds::new(seed, feeds)),
            service: plan
                .serving
                .as_ref()
                .map(|serving| Service::new(&plan, serving)),
            bounds: Bounds::new(&plan.sizes),
            propagation: None,
            is_benchmark,
            ends_with_requests: is_benchmark,
            is_warming_up,
            is_recovering: false,
            quiet: None,
            ops_at_expansion: 0,
            role_changes: 0,
            needs_propagation: false,
            needs_slow_donor: false,
            times: Times::default(),
            enabled_workers: BTreeSet::new(),
            is_done: false,
            outcome: Outcome {
                bound_ms: bound::initial_ms(&plan),
                ..Outcome::default()
            },
            truth: Truth::new(&plan),
            options,
            mesh_events: Vec::new(),
            plan,
        };

        if !world.plan.starts_ms.is_empty() {
            world.increment_counter("joint-start");
        }
        for node in 0..world.plan.nodes {
            world.add_slot(node);
        }
        world.schedule_plan();
        world
    }

    /// Schedules every fault in the plan. Overdue faults are injected immediately.
    fn schedule_faults(&mut self) {
        for index in 0..self.plan.events.len() {
            let at_us = self.now_us.max(self.plan.events[index].at_ms * 1_000);
            self.schedule_at(at_us, Event::Fault { nth: index });
        }
    }

    /// Starts the workers, and schedules the faults, the traffic and the invariant checks.
    fn schedule_plan(&mut self) {
        if !self.is_warming_up {
            self.schedule_faults();
        }
        for index in 0..self.plan.slow.len() {
            self.follow_up(
                self.plan.slow[index].every_ms * 1_000,
                FollowUp::Stall { nth: index },
            );
        }

        for worker in 0..self.plan.workers {
            self.add_worker(worker);
        }

        if self.service.is_some() {
            self.start_service();
        } else {
            self.schedule_at(FIRST_PLACEMENT_US, Event::Request);
        }

        if !self.is_benchmark {
            self.schedule_checks();
        }
    }

    /// Schedules the periodic invariant checks and the recovery phase.
    fn schedule_checks(&mut self) {
        self.schedule_after(CHECK_US, Event::Check { is_full: false });
        self.schedule_after(FULL_CHECK_US, Event::Check { is_full: true });
        self.schedule_at(self.plan.faults_ms * 1_000, Event::Recovery);
    }

    /// Starts a worker's engine. A worker that the plan adds later is kept offline until then.
    fn add_worker(&mut self, worker: usize) {
        self.engines[worker].capacity_tokens = self.planned_capacity_tokens(worker);
        self.start_engine(worker, 0);

        let is_added_later = self
            .plan
            .events
            .iter()
            .any(|event| event.fault == Fault::Add { worker });
        if is_added_later || self.is_scaled_in(worker) {
            self.withhold_worker(worker);
        }

        // Without clients, engines generate KV events on a timer. Stagger their first batches.
        if self.feeds.is_some() && self.service.is_none() {
            let first_batch_us = 60_000 + 7_000 * (worker as u64 % 100);
            self.schedule_at(first_batch_us, Event::Engine { worker });
        }
    }

    /// Adds a gateway's machine, and schedules its start and its periodic events.
    fn add_slot(&mut self, index: usize) {
        let name =
            GatewayName::new(&format!("gw-{index}")).expect("the gateway name should be valid");
        let offset_ms = self.plan.offsets_ms.get(index).copied().unwrap_or(0);
        let drift_ppm = self.plan.drifts_ppm.get(index).copied().unwrap_or(0);
        self.slots
            .push(Slot::new(name, Clock::new(offset_ms, drift_ppm)));

        let random_start_us = self.random.starts.below(START_WINDOW_MS * 1_000);
        let start_us = self
            .plan
            .starts_ms
            .get(index)
            .map_or(random_start_us, |ms| ms * 1_000);
        self.schedule_at(start_us, Event::Start { node: index });
        self.schedule_saves(index);

        // Start one dial loop for each pair of gateways.
        let peers = if self.plan.has_mesh() { index } else { 0 };
        for other in 0..peers {
            let dial_us = self.random.links.between(20_000, 200_000);
            self.schedule_at(
                dial_us,
                Event::Dial {
                    one: other,
                    other: index,
                },
            );
        }

        // Real routers probe workers and report load themselves. Without routers, both are generated.
        if self.service.is_some() {
            return;
        }
        let probe_us = self.random.probes.between(1_000, 400_000);
        let load_us = self.random.loads.between(1_000, 900_000);
        self.schedule_at(probe_us, Event::Probe { node: index });
        self.schedule_at(load_us, Event::Load { node: index });
    }

    /// Schedules an event at an absolute virtual time, and records the current event as its cause.
    fn schedule_at(&mut self, at_us: u64, event: Event) {
        self.queue.push(at_us, (self.outcome.events, event));
    }

    /// Schedules an event relative to the current time.
    fn schedule_after(&mut self, delay_us: u64, event: Event) {
        self.schedule_at(self.now_us + delay_us, event);
    }

    /// Schedules a later step of a fault.
    fn follow_up(&mut self, delay_us: u64, next: FollowUp) {
        self.schedule_after(delay_us, Event::FollowUp(next));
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
        if let Event::Deliver { route, .. } = &event
            && let Some(frame) = self.network.next(*route)
            && frame.due_us > at_us
        {
            // The frame has been postponed since this delivery was scheduled.
            self.queue.push(frame.due_us, (cause, event));
            return true;
        }

        // Hash and describe the event first, because executing a delivery consumes its frame.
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

    /// Returns whether an event should be skipped, because its timer was rescheduled or its frame was dropped. The
    /// queue does not support cancellation, so such events are discarded when they come due.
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
                    || self.network.next(*route).is_none()
            }
            _ => false,
        }
    }

    /// Dispatches an event to its handler.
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
            Event::Fault { nth: index } => {
                if !self.is_recovering {
                    self.inject_fault(self.plan.events[index].fault);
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
            Event::Request => self.place_random_request(),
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

    /// Reads a gateway's monotonic clock.
    fn mono_time(&self, node: usize) -> MonoTime {
        self.slots[node].mono_time(self.now_us)
    }

    /// Reads a gateway's wall clock, which may be wrong.
    fn wall_time(&self, node: usize) -> WallMs {
        self.slots[node].clock.wall(self.now_us)
    }

    /// Increments a coverage counter to record that the run exercised a situation.
    fn increment_counter(&mut self, counter: &'static str) {
        *self.outcome.coverage_counters.entry(counter).or_default() += 1;
    }

    /// Records an invariant violation, which ends the run after the current event.
    fn report_violation(&mut self, invariant: &'static str, message: String) {
        self.outcome
            .violations
            .push(Violation::new(invariant, message));
    }
}
