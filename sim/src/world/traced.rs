//! Describes simulation events for the optional tracer, which records them for debugging.

use super::event::Event;
use super::hosts::Host;
use super::meters::MeshMeter;
use super::timeline::Timeline;
use crate::check::trace::{Step, node_name};
use crate::network::Frame;

/// Subscriber events are truncated to this length, because a KV event batch can contain thousands of blocks.
const SUBSCRIBER_CHARS_MAX: usize = 160;

/// Describes an event that is about to execute, apart from its results. `cause` is the number of the event that scheduled it,
/// `frame` is the frame that it delivers, and `hash` is the trace hash up to and including it.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "most events have a short `Debug` text"
)]
pub(super) fn describe(
    timeline: &Timeline,
    cause: u64,
    event: &Event,
    frame: Option<&Frame>,
    hash: u64,
) -> Step {
    let (cause, text) = match event {
        Event::Deliver { route, .. } if let Some(frame) = frame => {
            let kind = covey_mesh::frame_kind(&frame.bytes).unwrap_or("unreadable");
            let from = node_name(route.from);
            let text = format!("frame {kind} from {from}, {} bytes", frame.bytes.len());
            (frame.cause, text)
        }
        Event::Fault { nth } => (cause, format!("{:?}", timeline.plan.events[*nth].fault)),
        Event::Link(event) => (cause, format!("{event:?}")),
        Event::Subscriber(_) => (
            cause,
            format!("{:.SUBSCRIBER_CHARS_MAX$}", format!("{event:?}")),
        ),
        // Each check is scheduled by the previous one, which is not a useful cause to show.
        Event::Check { .. } => (0, format!("{event:?}")),
        _ => (cause, format!("{event:?}")),
    };

    Step {
        t_us: timeline.now_us,
        seq: timeline.events,
        node: event.gateway(&timeline.plan),
        cause,
        digest: None,
        hash,
        text,
        is_frame: frame.is_some(),
        mesh_events: Vec::new(),
    }
}

/// Adds the results of an executed event to its description.
pub(super) fn complete(mut step: Step, hosts: &[Host], meter: &mut MeshMeter) -> Step {
    let node = step.node.and_then(|index| hosts[index].node.as_ref());
    step.digest = node.map(|node| node.replica().digest());
    step.mesh_events = meter.traced_events.replace(Vec::new()).unwrap_or_default();
    step
}
