//! Fields of a plan that describe the network and its connections.

use serde::{Deserialize, Serialize};

/// Small send queues with a limited rate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SendQueuePlan {
    /// Gateways with such queues.
    pub nodes: Vec<usize>,
    /// Size of the queue of each class and peer in bytes.
    pub bytes: u64,
    /// Bytes per second that leave each queue.
    pub bytes_per_s: u64,
}

/// Delays and faults of the network during the fault phase.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NetworkPlan {
    /// Delay of every frame in milliseconds.
    pub delay_ms: u64,
    /// The part of the delay that is below a millisecond, in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_rest_us: Option<u16>,
    /// Largest additional delay in milliseconds. Frames of one class stay in order, and classes overtake each other.
    pub jitter_ms: u64,
    /// Probability per frame that its link breaks. All frames in transit on the link are lost.
    pub break_chance: f64,
    /// Small send queues. A link breaks if its queue overflows.
    pub queues: Option<SendQueuePlan>,
}

/// Behaviour of connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LinkPlan {
    /// Smallest and largest time between two connection attempts of a pair in milliseconds.
    pub redial_ms: (u64, u64),
    /// A connection without any packet breaks after this time, in milliseconds. Shorter interruptions delay its frames.
    pub idle_timeout_ms: u64,
    /// One-way delays between the start of a handshake and the first frame.
    pub handshake_delays: u64,
}

impl Default for LinkPlan {
    fn default() -> Self {
        Self {
            redial_ms: (700, 1_300),
            idle_timeout_ms: 3_000,
            handshake_delays: 3,
        }
    }
}
