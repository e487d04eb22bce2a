//! The parts of a plan that configure the simulated network between gateways.

use serde::{Deserialize, Serialize};

/// Small, rate-limited send queues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SendQueuePlan {
    /// The gateways that use these queues.
    pub nodes: Vec<usize>,
    /// Queue capacity in bytes. Each peer and traffic class has a separate queue.
    pub bytes: u64,
    /// The rate at which each queue drains.
    pub bytes_per_s: u64,
}

/// Network delays and failures during the fault phase.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NetworkPlan {
    /// Delay of every frame in milliseconds.
    pub delay_ms: u64,
    /// The sub-millisecond part of the delay, in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_rest_us: Option<u16>,
    /// Maximum random extra delay in milliseconds. Frames stay in order within a traffic class, but not across classes.
    pub jitter_ms: u64,
    /// Probability per frame that its link breaks. All frames in transit on the link are lost.
    pub break_chance: f64,
    /// Small send queues. A link breaks if its queue overflows.
    pub queues: Option<SendQueuePlan>,
}

/// Connection setup and timeouts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LinkPlan {
    /// Minimum and maximum time between attempts to connect two gateways, in milliseconds.
    pub redial_ms: (u64, u64),
    /// A connection breaks after this many milliseconds without a packet. Shorter interruptions only delay frames.
    pub idle_timeout_ms: u64,
    /// Handshake duration, as a multiple of the one-way delay.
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
