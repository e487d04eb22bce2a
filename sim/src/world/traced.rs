//! Reports simulation events to an optional tracer, which records them for debugging. Events are only formatted if
//! there is a tracer.

use covey_mesh::mesh_event::MeshEvent;

use super::{Event, World};
use crate::check::trace::{Step, node_name};

/// Subscriber events are truncated to this length, because a KV event batch can contain thousands of blocks.
const SUBSCRIBER_CHARS_MAX: usize = 160;

impl World {
    /// Returns whether a tracer wants a description of every event.
    pub(super) fn is_traced(&self) -> bool {
        self.options.tracer.is_some()
    }

    /// Describes an event that is about to execute. `cause` is the sequence number of the event that scheduled it.
    /// [`Self::finish_step`] fills in the results afterwards.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "most events have a short `Debug` text"
    )]
    pub(super) fn describe(&self, cause: u64, event: &Event) -> Step {
        let (cause, text) = match event {
            Event::Deliver { route, .. } => {
                let frame = self
                    .network
                    .next(*route)
                    .expect("a delivery event should have a frame unless it is outdated");
                let kind = covey_mesh::frame_kind(&frame.bytes).unwrap_or("unreadable");
                let text = format!(
                    "frame {kind} from {}, {} bytes",
                    node_name(route.from),
                    frame.bytes.len()
                );
                (frame.cause, text)
            }
            Event::Fault { nth: index } => (cause, format!("{:?}", self.plan.events[*index].fault)),
            Event::Subscriber(_) => (
                cause,
                format!("{event:?}")
                    .chars()
                    .take(SUBSCRIBER_CHARS_MAX)
                    .collect(),
            ),
            // Each check is scheduled by the previous one, which is not a useful cause to show.
            Event::Check { .. } => (0, format!("{event:?}")),
            _ => (cause, format!("{event:?}")),
        };

        Step {
            t_us: self.now_us,
            seq: self.outcome.events,
            node: self.event_gateway(event),
            cause,
            digest: None,
            hash: self.outcome.trace,
            text,
            is_frame: matches!(event, Event::Deliver { .. }),
            mesh_events: Vec::new(),
        }
    }

    /// Returns the index of the gateway where an event occurs, or `None` if it is not tied to one gateway.
    fn event_gateway(&self, event: &Event) -> Option<usize> {
        match event {
            Event::Deliver { route, .. } => Some(route.to),
            Event::Timer { node }
            | Event::Start { node }
            | Event::Dial { one: node, .. }
            | Event::Connected { one: node, .. }
            | Event::LinkTimeout { one: node, .. }
            | Event::LinkClosed { one: node, .. }
            | Event::LinkDown { node, .. }
            | Event::MemberDown { node, .. }
            | Event::ReplicaIdTaken { node, .. }
            | Event::Member { node, .. }
            | Event::CheckBlocked { node, .. }
            | Event::Resume { node }
            | Event::Save { node }
            | Event::Probe { node }
            | Event::Load { node } => Some(*node),
            Event::Stall { broken } => Some(self.plan.broken[*broken].node),
            Event::ProbeReply(reply) => Some(reply.node),
            Event::Subscriber(event) => Some(event.node),
            Event::Fault { .. }
            | Event::FollowUp(_)
            | Event::Request
            | Event::Serving(_)
            | Event::Engine { .. }
            | Event::Check { .. }
            | Event::Recovery => None,
        }
    }

    /// Adds an executed event's results to its description, and passes it to the tracer.
    pub(super) fn finish_step(&mut self, step: Option<Step>) {
        let Some(mut step) = step else { return };
        step.mesh_events = std::mem::take(&mut self.mesh_events);
        let node = step.node.and_then(|index| self.slots[index].node.as_ref());
        step.digest = node.map(|node| node.replica().digest());

        if let Some(tracer) = &mut self.options.tracer {
            tracer.step(step);
        }
    }

    /// Attaches a node's mesh event to the current step, unless it is a routine `Sent` or `Applied` event.
    pub(super) fn trace_event(&mut self, node: usize, event: &MeshEvent) {
        if self.is_traced() && !matches!(event, MeshEvent::Sent { .. } | MeshEvent::Applied { .. })
        {
            self.mesh_events.push((node, format!("{event:?}")));
        }
    }
}
