//! [`Addresses`]: the addresses that peers advertise and that seeds list, for status reports.

use std::net::SocketAddr;

use covey_crdt::id::GatewayName;

/// What a gateway knows about the other gateways' addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    /// The peers that are connected, or were recently. Connected peers come last.
    pub peers: Vec<PeerAddress>,
    /// The addresses that a seed lists, and at which no gateway has ever answered.
    pub unanswered_seeds: Vec<SocketAddr>,
    /// The addresses that a seed still lists, although nothing has answered there for longer than a restart takes.
    pub overdue_seeds: Vec<SocketAddr>,
}

/// The address that a peer advertises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// The peer's name.
    pub name: GatewayName,
    /// The UDP address.
    pub address: SocketAddr,
    /// What is wrong with the address, if the peer is connected nevertheless.
    pub problem: Option<AddressProblem>,
}

/// Why an advertised address does not lead to its gateway. Peers then depend on that gateway to dial them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressProblem {
    /// Another running gateway advertises the same address.
    Duplicated,
    /// The gateway does not answer at the address.
    Unreachable,
}

impl AddressProblem {
    /// Returns the word for status reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Duplicated => "duplicated",
            Self::Unreachable => "unreachable",
        }
    }
}
