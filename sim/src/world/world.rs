//! [`World`] owns the parts of a run, takes the next event, and dispatches it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use covey_mesh::input::{Input, MonoTime};
use covey_mesh::node::Node;

use super::checkers::{CHECK_US, FULL_CHECK_US, RequestCheckers, Scene};
use super::event::Event;
use super::handlers::requests::{self, RequestPath};
use super::handlers::{
    Autoscaler, Discovery, Faults, Lifecycle, Mesh, RandomTraffic, Routers, Subscriptions, TICK_US,
    Transport, schedule_opening,
};
use super::hosts::running;
use super::links::WireBytes;
use super::meters::Origins;
use super::outcome::{Outcome, RunOptions};
use super::signal::Signal;
use super::snapshot::WorldSnapshot;
use super::timeline::{Phase, Purpose, Timeline};
use super::traced;
use super::traffic::{Reply, Served, Service};
use super::workers::{Feeds, Fleet};
use crate::check::invariants::{RejectedRequest, Violation};
use crate::check::oracle::Oracle;
use crate::check::trace::panic_text;
use crate::scenario::{Checks, FeedPlan, Method, Plan};

const HAS_FEEDS: &str = "only a plan with KV events should have events for subscribers";
const HAS_CLIENTS: &str = "only a plan with clients should have serving events";

/// A run in progress.
pub struct World {
    pub(crate) timeline: Timeline,
    pub(crate) fleet: Fleet,
    pub(crate) mesh: Mesh,
    /// `None` in a plan without clients.
    pub(crate) service: Option<Service>,
    pub(crate) autoscaler: Option<Autoscaler>,
    /// `None` in a plan without KV events.
    feeds: Option<Feeds>,
    random_traffic: RandomTraffic,
    request_checkers: RequestCheckers,
    options: RunOptions,
    /// The hash of all events so far.
    trace: u64,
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
        let purpose = match options.checks {
            Checks::Off => Purpose::Benchmark,
            Checks::Digests | Checks::AtEnd | Checks::Full => Purpose::ProtocolTest,
        };
        Self::create(plan, options, purpose, Phase::Faults)
    }

    /// Creates a simulation that begins in `phase`. A benchmark's results do not depend on `options`.
    pub(crate) fn create(
        mut plan: Plan,
        options: RunOptions,
        purpose: Purpose,
        phase: Phase,
    ) -> Self {
        // This routing method needs KV events, even if the plan does not configure them.
        let serving = plan.serving.as_ref();
        if serving.is_some_and(|serving| serving.method == Method::CoveyEvents) {
            plan.feeds.get_or_insert(FeedPlan::RELIABLE);
        }

        let mut fleet = Fleet::new(&plan);
        let mut mesh = Mesh::new(&plan);
        mesh.meter.traced_events = options.tracer.is_some().then(Vec::new);
        let mut random_traffic = RandomTraffic::new(&plan);
        let mut timeline = Timeline::new(plan, purpose, phase, options.checks);
        schedule_opening(
            &mut timeline,
            &mut fleet,
            &mut mesh.links,
            &mut random_traffic,
        );

        let plan = &timeline.plan;
        let serving = plan.serving.as_ref();
        let autoscaler = serving.and_then(|serving| serving.autoscaler);
        let mut world = Self {
            service: serving.map(|serving| Service::new(plan, serving, &fleet)),
            autoscaler: autoscaler.map(|autoscaler| Autoscaler::new(autoscaler, plan.workers)),
            feeds: plan.feeds.map(|feeds| Feeds::new(plan.seed, feeds)),
            request_checkers: RequestCheckers::new(plan),
            timeline,
            fleet,
            mesh,
            random_traffic,
            options,
            trace: 0,
        };
        world.lifecycle().begin();
        if purpose == Purpose::ProtocolTest {
            world.schedule_checks();
        }
        world
    }

    /// Executes the next event. Returns `false` if the run has ended.
    pub fn step(&mut self) -> bool {
        let Some((cause, event)) = self.timeline.advance(self.options.until_us) else {
            return false;
        };
        let now_us = self.timeline.now_us;

        // The queue cannot cancel events, so those whose timer or frame has changed are dealt with when they come due.
        let mut frame = None;
        if let Event::Deliver { route, connection } = event {
            frame = self.mesh.links.frame_for(route, connection);
            let Some(frame) = frame else { return true };
            if frame.due_us > now_us {
                self.timeline.postpone(frame.due_us, cause, event);
                return true;
            }
        } else if matches!(event, Event::Timer { node } if self.mesh.hosts[node].timer_us != Some(now_us))
        {
            return true;
        }

        // Hash and describe the event first, because executing a delivery consumes its frame.
        self.trace = event.trace(frame, now_us, self.trace);
        self.timeline.events += 1;
        let describe = || traced::describe(&self.timeline, cause, &event, frame, self.trace);
        let step = self.options.tracer.is_some().then(describe);

        self.dispatch(event);
        if let Some(mut subscriptions) = self.subscriptions() {
            subscriptions.run_tasks();
        }

        if let (Some(step), Some(tracer)) = (step, &mut self.options.tracer) {
            let step = traced::complete(step, &self.mesh.hosts, &mut self.mesh.meter);
            tracer.step(step);
        }
        self.timeline.violations.is_empty() && !self.timeline.is_done()
    }

    fn dispatch(&mut self, event: Event) {
        let timeline = &mut self.timeline;
        let fleet = &mut self.fleet;
        let mesh = &mut self.mesh;
        match event {
            Event::Timer { node } => {
                mesh.hosts[node].timer_us = None;
                mesh.handle(timeline, node, Input::Elapsed);
            }
            Event::Save { node } => mesh.hosts[node].continue_save(timeline),
            Event::Deliver { route, .. } => Transport { timeline, mesh }.deliver(route),
            Event::Link(event) => Transport { timeline, mesh }.handle(event),

            Event::Probe { node } => Discovery::new(timeline, fleet, mesh).probe_round(node),
            Event::ProbeReply(reply) => Discovery::new(timeline, fleet, mesh).deliver(*reply),
            Event::Request => self
                .random_traffic
                .place(timeline, fleet, mesh, self.feeds.as_mut()),
            Event::Load { node } => self.random_traffic.change_load(timeline, fleet, mesh, node),
            Event::Engine { worker } => self.subscriptions().expect(HAS_FEEDS).generate(worker),
            Event::Subscriber(signal) => self.subscriptions().expect(HAS_FEEDS).deliver(signal),
            Event::Serving(signal) => self.serve(signal),

            Event::Fault { .. } | Event::FollowUp(_) if timeline.is_recovering() => {}
            Event::Fault { nth } => {
                let fault = timeline.plan.events[nth].fault;
                let actions = self.faults().inject(fault);
                self.lifecycle().perform(actions);
            }
            Event::FollowUp(next) => {
                let action = self.faults().follow(next);
                self.lifecycle().perform(action);
            }
            Event::Stall { broken } => self.faults().stall(broken),
            Event::Resume { node } => {
                let now_us = timeline.now_us;
                self.faults().resume(node, now_us);
            }
            Event::Start { node } => self.lifecycle().start(node),
            Event::Recovery => {
                self.autoscaler = None;
                self.lifecycle().recover();
            }
            Event::Check { is_full } => {
                timeline.after(if is_full { FULL_CHECK_US } else { CHECK_US }, event);
                self.check(is_full);
            }
        }
    }

    /// Dispatches an event on the request path, then polls any waiting requests that it woke.
    fn serve(&mut self, signal: Signal) {
        match signal {
            Signal::Send { session } => requests::send_next(&mut self.request_path(), session),
            Signal::Timeout { request_id: id } => requests::time_out(&mut self.request_path(), id),
            Signal::Transferred { request_id } => {
                requests::receive(&mut self.request_path(), request_id, Reply::Transferred)
            }
            Signal::Arrival { request_id } => {
                requests::advance_connection(&mut self.request_path(), request_id)
            }
            Signal::ProbeArrival { node } => self.routers().advance_probes(node),
            Signal::Total {
                node,
                worker,
                requests,
                accounted,
            } => self
                .routers()
                .record_total(node, worker, requests, accounted),
            Signal::Sample { node } => self.mesh.sample_router(&mut self.timeline, node),
            Signal::Step { worker } => self.step_engine(worker),
            Signal::Tick => self.tick(),
        }

        let mut path = self.request_path();
        requests::route_woken(&mut path);

        // These checks first poll the woken requests. Any earlier in the tick, that would change a benchmark's results.
        if matches!(signal, Signal::Tick) && path.timeline.purpose == Purpose::Benchmark {
            requests::check_routers(&mut path);
        }
    }

    /// Passes the results of an engine's step to the subscribers and to the requests.
    fn step_engine(&mut self, worker: usize) {
        let engines = &mut self.service.as_mut().expect(HAS_CLIENTS).engines;
        let Some(output) = engines.step(&mut self.timeline, &self.fleet, worker) else {
            return;
        };

        if let Some(mut subscriptions) = self.subscriptions() {
            for batch in output.batches {
                subscriptions.publish_events(worker, batch);
            }
        }
        let crash = requests::forward_events(&mut self.request_path(), worker, output.events);
        self.lifecycle().perform(crash);
    }

    /// Runs the periodic work of the autoscaler, the routers and the clients.
    fn tick(&mut self) {
        self.timeline.after(TICK_US, Signal::Tick);

        if let (Some(autoscaler), Some(service)) = (&mut self.autoscaler, &self.service) {
            let Mesh { hosts, links, .. } = &self.mesh;
            let snapshot =
                || WorldSnapshot::take(&self.timeline, hosts, &links.network, &self.fleet, None);
            let actions = autoscaler.tick(&self.timeline, &service.engines, snapshot);
            self.lifecycle().perform(actions);
        }
        for gateway in 0..self.mesh.hosts.len() {
            self.routers().tick(gateway);
        }

        let mut path = self.request_path();
        if path.timeline.purpose == Purpose::ProtocolTest {
            requests::check_routers(&mut path);
        }
        requests::tick(&mut path, TICK_US);
    }

    /// Schedules the periodic checks of the mesh, and the recovery phase.
    pub(crate) fn schedule_checks(&mut self) {
        let timeline = &mut self.timeline;
        timeline.after(CHECK_US, Event::Check { is_full: false });
        timeline.after(FULL_CHECK_US, Event::Check { is_full: true });
        timeline.at(timeline.faults_end_us(), Event::Recovery);
    }

    /// Runs the expensive checks of the mesh if `is_full` is set, or else the cheap ones.
    pub(crate) fn check(&mut self, is_full: bool) {
        let scene = Scene {
            timeline: &self.timeline,
            hosts: &self.mesh.hosts,
            links: &self.mesh.links,
            fleet: &self.fleet,
            feeds: self.feeds.as_ref(),
            recent_queries: &self.request_checkers.audit.recent,
        };
        let checkers = &mut self.mesh.checkers;
        if is_full {
            let findings = checkers.check_fully(scene);
            return self.timeline.report(findings);
        }

        let mut findings = checkers.check_digests(scene);
        if self.timeline.is_recovering() {
            if let Some(service) = self.service.as_ref().filter(|service| !service.is_idle()) {
                // Requests in flight still change the replicated state, so the deadline waits until they finish.
                checkers.deadline.bound_ms += CHECK_US / 1_000;
                let audit = &mut self.request_checkers.audit;
                findings.add(audit.check_progress(self.timeline.now_us, service));
            } else {
                findings.add(checkers.check_recovery(scene));
            }
        }
        self.timeline.report(findings);

        if self.mesh.checkers.has_recovered() {
            self.timeline.phase = Phase::Finished;
            if self.service.is_some() && self.timeline.plan.quiet_ms > 0 {
                self.request_path().check(RequestCheckers::check_usage);
            }
        }
    }

    fn faults(&mut self) -> Faults<'_> {
        Faults {
            timeline: &mut self.timeline,
            fleet: &mut self.fleet,
            mesh: &mut self.mesh,
            service: self.service.as_mut(),
        }
    }

    fn subscriptions(&mut self) -> Option<Subscriptions<'_>> {
        Some(Subscriptions {
            timeline: &mut self.timeline,
            fleet: &mut self.fleet,
            mesh: &mut self.mesh,
            feeds: self.feeds.as_mut()?,
        })
    }

    fn routers(&mut self) -> Routers<'_> {
        Routers {
            timeline: &mut self.timeline,
            fleet: &mut self.fleet,
            mesh: &mut self.mesh,
            service: self.service.as_mut().expect(HAS_CLIENTS),
        }
    }

    fn request_path(&mut self) -> RequestPath<'_> {
        RequestPath {
            timeline: &mut self.timeline,
            fleet: &self.fleet,
            mesh: &mut self.mesh,
            service: self.service.as_mut().expect(HAS_CLIENTS),
            checkers: &mut self.request_checkers,
        }
    }

    fn lifecycle(&mut self) -> Lifecycle<'_> {
        Lifecycle {
            timeline: &mut self.timeline,
            fleet: &mut self.fleet,
            mesh: &mut self.mesh,
            feeds: self.feeds.as_mut(),
            service: self.service.as_mut(),
            checkers: &mut self.request_checkers,
        }
    }

    /// Executes events until the run ends. A panic ends the run and is recorded as a violation.
    pub fn run_to_end(&mut self) {
        self.run_observed(|_| {});
    }

    /// Like [`Self::run_to_end`], but calls `observe` between events.
    pub(crate) fn run_observed(&mut self, mut observe: impl FnMut(&mut Self)) {
        let run = || {
            while self.step() {
                observe(self);
            }
        };
        if let Err(panic) = catch_unwind(AssertUnwindSafe(run)) {
            let message = panic_text(panic.as_ref()).to_owned();
            self.timeline.report(vec![Violation::new("panic", message)]);
        }
    }

    /// Ends the run and returns its result.
    #[must_use]
    pub fn finish(mut self) -> Outcome {
        let has_expiry_moved = self.oracle().expiry_changes() > 0;
        self.timeline.count_if(has_expiry_moved, "expiry-moved");
        self.outcome()
    }

    /// Returns the result so far.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        let checkers = &self.mesh.checkers;
        let converged_at_ms = checkers.converged_at_ms();
        Outcome {
            violations: self.timeline.violations.clone(),
            trace: self.trace,
            events: self.timeline.events,
            core_events: self.mesh.meter.core_events,
            ops: checkers.oracle.written(),
            frames: self.mesh.meter.frames,
            bytes: self.mesh.meter.bytes,
            replication: self.mesh.meter.replication,
            converged_ms: converged_at_ms.map(|at_ms| at_ms - self.plan().faults_ms),
            bound_ms: checkers.deadline.bound_ms,
            coverage_counters: self.timeline.coverage_counters.clone(),
            ended_us: self.now_us(),
        }
    }

    /// Returns the virtual time in microseconds.
    #[must_use]
    pub const fn now_us(&self) -> u64 {
        self.timeline.now_us
    }

    /// Returns the virtual time from which the scenario file counts.
    #[must_use]
    pub fn timeline_start_us(&self) -> u64 {
        self.timeline.start_us()
    }

    /// Returns whether the fault phase has ended.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.timeline.is_recovering()
    }

    /// Returns whether an automatic warm-up is in progress.
    #[must_use]
    pub fn is_warming_up(&self) -> bool {
        self.timeline.phase == Phase::WarmUp
    }

    /// Returns the plan.
    #[must_use]
    pub const fn plan(&self) -> &Plan {
        &self.timeline.plan
    }

    /// Returns all requests so far, in arrival order.
    #[must_use]
    pub fn served(&self) -> &[Served] {
        self.service
            .as_ref()
            .map_or(&[], |service| &service.clients.served)
    }

    /// Returns the oracle, the reference model that replicas are checked against.
    #[must_use]
    pub const fn oracle(&self) -> &Oracle {
        &self.mesh.checkers.oracle
    }

    /// Returns the index, mesh node and monotonic time of each running gateway.
    pub fn running(&self) -> impl Iterator<Item = (usize, &Node, MonoTime)> {
        running(&self.mesh.hosts)
            .map(|(host, node)| (host.index, node, host.mono_time(self.now_us())))
    }

    /// Returns the bytes that all gateways together have sent since the run started.
    #[must_use]
    pub fn wire_bytes(&self) -> WireBytes {
        self.mesh.links.sent_bytes(self.now_us())
    }

    /// Returns the mesh as the gateway `viewer` sees it, or the global view if `viewer` is `None`.
    ///
    /// Returns `None` if the viewer is stopped or suspended, or if the timeline has not started. In benchmark runs,
    /// the timeline starts with the traffic, as it does in the scenario file.
    #[must_use]
    pub fn snapshot(&self, viewer: Option<usize>) -> Option<WorldSnapshot> {
        let Mesh { hosts, links, .. } = &self.mesh;
        WorldSnapshot::take(&self.timeline, hosts, &links.network, &self.fleet, viewer)
    }

    /// Starts recording where each prompt's prefix was cached. Memory use grows with every distinct block in the run.
    pub fn record_origins(&mut self) {
        self.request_checkers.origins = Some(Origins::new(self.fleet.block_tokens));
    }

    /// Starts recording the requests that routers reject.
    pub fn record_rejections(&mut self) {
        self.request_checkers.rejections = Some(Vec::new());
    }

    /// Returns the requests that routers have rejected since [`Self::record_rejections`].
    #[must_use]
    pub fn rejections(&self) -> &[RejectedRequest] {
        let recorded = self.request_checkers.rejections.as_deref();
        recorded.unwrap_or_default()
    }
}
