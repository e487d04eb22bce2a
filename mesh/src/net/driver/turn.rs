//! One turn of the mesh thread: it passes waiting events to the node, carries out the node's outputs and publishes the result.
//! It makes no protocol decisions.
//!
//! Not here: waiting for events, the network and replica IDs (`driver`).

use std::sync::Arc;

use tracing::{error, info};

use super::{Driver, End, Wake};
use crate::input::{Input, Local};
use crate::net::links::Links;
use crate::net::shared::{Condition, Stop};
use crate::observe::mesh_event::MeshEvent;
use crate::output::Output;

const TICK_MS: u64 = 250;
/// Limits of one turn, so that timers and the heartbeat are not delayed.
const COMMANDS_PER_TURN: usize = 512;
const EVENTS_PER_TURN: usize = 128;
/// Smallest interval between two turns that are caused by commands. A busy gateway submits thousands of them per second and must
/// not wake this thread for each one.
const COMMANDS_MS: u64 = 2;

impl Driver<'_> {
    /// Handles all waiting events up to the limits of a turn, then publishes the result.
    pub(super) fn turn(&mut self, wake: Wake) {
        match wake {
            Wake::Event(event) => self.on_links(|links| links.on_event(event)),
            Wake::Member(change) => self.on_links(|links| links.on_member(change)),
            Wake::Other => {}
        }
        for _ in 0..COMMANDS_PER_TURN {
            // Remaining commands are left to the next replica ID or thread.
            if self.end.is_some() || self.is_replaced() {
                break;
            }
            let Some(local) = self.setup.shared.commands.pop() else {
                break;
            };
            self.handle(Input::Local(local));
        }
        self.commands_at = self.now().plus_ms(COMMANDS_MS);
        for _ in 0..EVENTS_PER_TURN {
            let Some((network, _)) = &mut self.network else {
                break;
            };
            let Ok(event) = network.events.try_recv() else {
                break;
            };
            self.on_links(|links| links.on_event(event));
        }
        if self.node.next_deadline().is_some_and(|at| at <= self.now()) {
            self.handle(Input::Elapsed);
        }
        self.sample_load();
        self.tick();
        self.check_stop();
        self.publish();
        let may_save = self.end.is_none() && !self.is_replaced();
        if let Some(saver) = self.saver.as_mut().filter(|_| may_save) {
            saver.poll(&self.node);
        }
    }

    /// Applies a change to the links and handles the resulting inputs.
    fn on_links(&mut self, change: impl FnOnce(&mut Links)) {
        if let Some((_, links)) = &mut self.network {
            change(links);
        }
        self.handle_link_inputs();
    }

    fn handle_link_inputs(&mut self) {
        while let Some(input) = self
            .network
            .as_mut()
            .and_then(|(_, links)| links.poll_input())
        {
            self.handle_one(input);
        }
    }

    /// Passes an input to the node, then the inputs that result from its outputs.
    pub(super) fn handle(&mut self, input: Input) {
        self.handle_one(input);
        self.handle_link_inputs();
    }

    fn handle_one(&mut self, input: Input) {
        if self.end.is_some() || self.is_replaced() {
            return;
        }
        let platform = &self.setup.shared.platform;
        self.node.handle(platform.mono(), platform.wall(), input);
        self.carry_out_outputs();
    }

    pub(super) fn carry_out_outputs(&mut self) {
        while let Some(output) = self.node.poll_output() {
            if !self.is_replaced() {
                self.carry_out(output);
            }
        }
    }

    pub(super) fn carry_out(&mut self, output: Output) {
        match output {
            Output::Send { to, class, bytes } => {
                if let Some((_, links)) = &mut self.network {
                    links.send(to, class, bytes);
                }
            }
            Output::Close { peer } => {
                if let Some((_, links)) = &mut self.network {
                    links.close(peer);
                }
            }
            Output::Changed(ref change) => {
                if let Some(saver) = &mut self.saver {
                    saver.record_change(change);
                }
                self.host.on(output);
            }
            Output::MeshEvent(ref event) => {
                self.observe(event);
                self.host.on(output);
            }
            Output::Load { .. } | Output::Pending { .. } | Output::Feed(_) => self.host.on(output),
            Output::NewReplicaId { why, after_ms } => {
                self.setup.shared.counters.new_replica_ids.add(1);
                info!(replica_id = %self.node.replica_id(), why = why.name(), "the gateway takes a new replica ID");
                self.end = Some(End::NewReplicaId { after_ms });
            }
        }
    }

    fn observe(&mut self, event: &MeshEvent) {
        let shared = &self.setup.shared;
        self.event_log.write(event, || shared.platform.mono());
        if let MeshEvent::Applied { delay_ms } = event {
            shared.counters.propagation_ms.record(*delay_ms);
        }
        if let MeshEvent::OtherCluster { peer, theirs, .. } | MeshEvent::RefusedBy { peer, theirs } =
            event
            && let Some((_, links)) = &self.network
        {
            links.on_other_cluster(*peer, theirs);
        }
    }

    fn sample_load(&mut self) {
        if self.is_replaced() {
            return;
        }
        let (now, signal) = (self.now(), &self.setup.shared.load_signal);
        for local in self.sampler.sample(now, signal, &*self.host) {
            self.handle(Input::Local(local));
        }
    }

    /// Runs periodic work of links and network.
    fn tick(&mut self) {
        let now = self.now();
        self.on_links(|links| links.decide(now));
        if now < self.tick_at {
            return;
        }
        self.tick_at = now.plus_ms(TICK_MS);
        let Some((network, links)) = &mut self.network else {
            return;
        };
        self.setup.state.links.store(Arc::new(links.tick(now)));
        if let Err(error) = network.tick(now, self.setup.shared.platform.wall()) {
            self.setup.shared.counters.restarts_failed.add(1);
            error!(
                error,
                "the network failed; continuing with a new replica ID"
            );
            self.end = Some(End::NewReplicaId {
                after_ms: self.node.replica_id().started_ms(),
            });
        }
        self.handle_link_inputs();
    }

    fn check_stop(&mut self) {
        let stop = self.setup.shared.stop();
        if stop == Stop::Graceful {
            self.handle(Input::Local(Local::Leave));
        }
        if stop != Stop::No {
            self.end = Some(End::Stopped);
        }
    }

    /// Publishes the changes of this turn, and builds the values that readers have requested.
    fn publish(&mut self) {
        if self.is_replaced() {
            return;
        }
        let wait = self.host.publish();
        let now = self.now();
        self.publish_at =
            wait.map(|wait| now.plus_ms(u64::try_from(wait.as_millis()).unwrap_or(TICK_MS)));
        self.publish_condition();
        let state = &self.setup.state;
        state.status.serve(now, || self.node.status(now));
        state.view.serve(now, || self.node.view(now));
        // The host may have stalled until the thread was replaced.
        if !self.is_replaced() {
            self.setup.shared.queries.answer_one(&mut self.node);
        }
    }

    pub(super) fn publish_condition(&self) {
        let condition = Condition {
            replica_id: self.node.replica_id(),
            phase: self.node.phase(),
            clock: self.node.clock(),
        };
        let published = &self.setup.state.condition;
        if **published.load() != condition {
            published.store(Arc::new(condition));
        }
    }
}
