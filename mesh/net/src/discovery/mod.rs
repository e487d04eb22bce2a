//! Peer discovery: finds the other gateways' addresses, and decides when to dial them.
//!
//! Start at [`dial_plan`], a state machine without I/O that gets addresses from the seeds and from [`membership`] gossip.
//! [`own_address`] and [`local_peer`] describe this gateway to its peers. [`addresses`] and [`refusals`] tell the
//! operator why a peer cannot be reached. The dials themselves are made in [`crate::links::dial`].

pub(crate) mod addresses;
pub(crate) mod dial_plan;
pub(crate) mod local_peer;
pub(crate) mod membership;
pub(crate) mod own_address;
pub(crate) mod refusals;
