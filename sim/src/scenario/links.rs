//! The parts of a plan that configure the simulated network between gateways.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Cut;

/// Probabilities in parts per million (ppm) are fractions of this number.
pub const MILLION: u64 = 1_000_000;

/// Other properties for some paths between gateways, such as those between two zones. `None` leaves a property as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PathOverride {
    /// The paths, described as the partition that would block them.
    #[serde(rename = "links")]
    pub links: Cut,
    /// The one-way delay in microseconds.
    #[serde(rename = "delay_us")]
    pub delay_us: Option<u64>,
    /// The maximum random extra delay in microseconds.
    #[serde(rename = "jitter_us")]
    pub jitter_us: Option<u64>,
    /// The packet loss in parts per million.
    #[serde(rename = "loss_ppm")]
    pub loss_ppm: Option<u64>,
    /// How much each gateway can send over all these paths together.
    #[serde(rename = "bytes_per_s")]
    pub bytes_per_s: Option<u64>,
}

impl PathOverride {
    /// Selects paths without changing them.
    #[must_use]
    pub const fn new(links: Cut) -> Self {
        Self {
            links,
            delay_us: None,
            jitter_us: None,
            loss_ppm: None,
            bytes_per_s: None,
        }
    }

    /// Lists the properties that are set, as in `40 ms delay, 5 % loss`.
    #[must_use]
    pub fn describe_properties(&self) -> String {
        let properties = [
            self.delay_us
                .map(|us| format!("{} ms delay", us as f64 / 1e3)),
            self.jitter_us
                .map(|us| format!("{} ms jitter", us as f64 / 1e3)),
            self.loss_ppm
                .map(|ppm| format!("{} % loss", ppm as f64 / 1e4)),
            self.bytes_per_s
                .map(|bytes| format!("{} Mbit/s", bytes as f64 / 125e3)),
        ];
        Vec::from_iter(properties.into_iter().flatten()).join(", ")
    }
}

impl fmt::Display for PathOverride {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.describe_properties(), self.links)
    }
}

/// Small, rate-limited send queues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SendQueuePlan {
    /// The gateways that use these queues.
    #[serde(rename = "nodes")]
    pub nodes: Vec<usize>,
    /// Queue capacity in bytes. Each peer and traffic class has a separate queue.
    #[serde(rename = "bytes")]
    pub bytes: u64,
    /// The rate at which each queue drains.
    #[serde(rename = "bytes_per_s")]
    pub bytes_per_s: u64,
}

/// The network between gateways. Broken links and small queues end with the fault phase, while all else remains.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NetworkPlan {
    /// Delay of every frame in milliseconds.
    #[serde(rename = "delay_ms")]
    pub delay_ms: u64,
    /// The sub-millisecond part of the delay, in microseconds.
    #[serde(rename = "delay_rest_us", skip_serializing_if = "Option::is_none")]
    pub delay_rest_us: Option<u16>,
    /// Maximum random extra delay in milliseconds. Frames stay in order within a traffic class, but not across classes.
    #[serde(rename = "jitter_ms")]
    pub jitter_ms: u64,
    /// The packet loss in parts per million.
    #[serde(rename = "loss_ppm")]
    pub loss_ppm: u64,
    /// How much each gateway can send to all its peers together, or `None` for no limit.
    #[serde(rename = "bytes_per_s")]
    pub bytes_per_s: Option<u64>,
    /// Paths with other properties. Later entries win.
    #[serde(rename = "overrides")]
    pub overrides: Vec<PathOverride>,
    /// Probability per frame that its link breaks. All frames in transit on the link are lost.
    #[serde(rename = "break_chance")]
    pub break_chance: f64,
    /// Small send queues. A link breaks if its queue overflows.
    #[serde(rename = "queues")]
    pub queues: Option<SendQueuePlan>,
}

impl NetworkPlan {
    /// Returns the one-way delay of the paths without an override, in microseconds.
    #[must_use]
    pub fn delay_us(&self) -> u64 {
        self.delay_ms * 1_000 + self.delay_rest_us.map_or(0, u64::from)
    }
}

impl fmt::Display for NetworkPlan {
    /// Describes the paths, as in `1 ms delay; 40 ms delay, 1 % loss between gw-0..1 and gw-2..3`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let default_path = PathOverride {
            links: Cut::Split { side: 0 },
            delay_us: Some(self.delay_us()),
            jitter_us: (self.jitter_ms > 0).then_some(self.jitter_ms * 1_000),
            loss_ppm: (self.loss_ppm > 0).then_some(self.loss_ppm),
            bytes_per_s: self.bytes_per_s,
        };
        f.write_str(&default_path.describe_properties())?;
        self.overrides
            .iter()
            .try_for_each(|change| write!(f, "; {change}"))
    }
}

/// Connection setup and timeouts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LinkPlan {
    /// Minimum and maximum time between attempts to connect two gateways, in milliseconds.
    #[serde(rename = "redial_ms")]
    pub redial_ms: (u64, u64),
    /// A connection breaks after this many milliseconds without a packet. Shorter interruptions only delay frames.
    #[serde(rename = "idle_timeout_ms")]
    pub idle_timeout_ms: u64,
    /// Handshake duration, as a multiple of the one-way delay.
    #[serde(rename = "handshake_delays")]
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
