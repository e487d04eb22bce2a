//! [`Cut`] selects paths between gateways (*nodes*), which are identified by their zero-based numbers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Gateways with consecutive numbers, such as those of a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Span {
    /// The first gateway.
    #[serde(rename = "first")]
    pub first: u16,
    /// The last gateway.
    #[serde(rename = "last")]
    pub last: u16,
}

impl Span {
    /// Creates the span from the gateway `first` to the gateway `last`.
    #[must_use]
    pub const fn new(first: usize, last: usize) -> Self {
        Self {
            first: first as u16,
            last: last as u16,
        }
    }

    /// Returns the gateways' numbers.
    #[must_use]
    pub const fn nodes(self) -> std::ops::RangeInclusive<usize> {
        self.first as usize..=self.last as usize
    }

    const fn contains(self, node: usize) -> bool {
        self.first as usize <= node && node <= self.last as usize
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "gw-{}", self.first)?;
        if self.last > self.first {
            write!(f, "..{}", self.last)?;
        }
        Ok(())
    }
}

/// A network partition, described by the gateway links that it blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Cut {
    /// Between two groups of gateways.
    #[serde(rename = "split")]
    Split {
        /// One group, as a bitmask.
        #[serde(rename = "side")]
        side: u64,
    },
    /// Between one gateway and all others.
    #[serde(rename = "isolate")]
    Isolate {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
    },
    /// From one gateway to another, but not in the other direction.
    #[serde(rename = "one-way")]
    OneWay {
        /// The sender.
        #[serde(rename = "from")]
        from: usize,
        /// The receiver.
        #[serde(rename = "to")]
        to: usize,
    },
    /// Between two gateways, in both directions.
    #[serde(rename = "pair")]
    Pair {
        /// One gateway.
        #[serde(rename = "one")]
        one: usize,
        /// The other gateway.
        #[serde(rename = "other")]
        other: usize,
    },
    /// From all others to one gateway.
    #[serde(rename = "inbound")]
    Inbound {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
    },
    /// From one gateway to all others.
    #[serde(rename = "outbound")]
    Outbound {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
    },
    /// Between two spans of gateways, which may overlap.
    #[serde(rename = "between")]
    Between {
        /// One span.
        #[serde(rename = "one")]
        one: Span,
        /// The other span.
        #[serde(rename = "other")]
        other: Span,
    },
    /// From one span of gateways to another, but not in the other direction.
    #[serde(rename = "directed")]
    Directed {
        /// The senders.
        #[serde(rename = "from")]
        from: Span,
        /// The receivers.
        #[serde(rename = "to")]
        to: Span,
    },
}

impl Cut {
    /// Returns the split between these gateways and all others. Their numbers must be distinct and below 64.
    pub(super) fn around(nodes: impl IntoIterator<Item = usize>) -> Self {
        let side = nodes.into_iter().map(|node| 1 << node).sum();
        Self::Split { side }
    }

    /// Returns one cut for each pair of spans. The earlier span of a pair is `one`.
    pub(super) fn between_pairs(spans: &[Span]) -> Vec<Self> {
        let mut cuts = Vec::new();
        for (index, &other) in spans.iter().enumerate() {
            for &one in &spans[..index] {
                cuts.push(Self::Between { one, other });
            }
        }
        cuts
    }

    /// Returns whether the partition blocks frames from `sender` to `receiver`.
    #[must_use]
    pub const fn stops(self, sender: usize, receiver: usize) -> bool {
        match self {
            Self::Split { side } => has_node(side, sender) != has_node(side, receiver),
            Self::Isolate { node } => sender == node || receiver == node,
            Self::OneWay { from, to } => from == sender && to == receiver,
            Self::Pair { one, other } => {
                (one == sender && other == receiver) || (one == receiver && other == sender)
            }
            Self::Inbound { node } => receiver == node,
            Self::Outbound { node } => sender == node,
            Self::Between { one, other } => {
                (one.contains(sender) && other.contains(receiver))
                    || (one.contains(receiver) && other.contains(sender))
            }
            Self::Directed { from, to } => from.contains(sender) && to.contains(receiver),
        }
    }
}

impl fmt::Display for Cut {
    /// Names the paths, as in `from gw-0 to gw-1`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Split { side } => {
                let nodes = (0..64).filter(|node| has_node(side, *node));
                let names: Vec<_> = nodes.map(|node| format!("gw-{node}")).collect();
                write!(f, "between {} and the others", names.join(", "))
            }
            Self::Isolate { node } => write!(f, "from and to gw-{node}"),
            Self::OneWay { from, to } => write!(f, "from gw-{from} to gw-{to}"),
            Self::Pair { one, other } => write!(f, "between gw-{one} and gw-{other}"),
            Self::Inbound { node } => write!(f, "to gw-{node}"),
            Self::Outbound { node } => write!(f, "from gw-{node}"),
            Self::Between { one, other } if one == other => write!(f, "among {one}"),
            Self::Between { one, other } => write!(f, "between {one} and {other}"),
            Self::Directed { from, to } => write!(f, "from {from} to {to}"),
        }
    }
}

/// Returns whether a gateway is in a bitmask. Bit 63 represents gateway 63 and all higher-numbered gateways.
pub(crate) const fn has_node(nodes: u64, node: usize) -> bool {
    let bit = if node < 64 { node } else { 63 };
    nodes >> bit & 1 == 1
}
