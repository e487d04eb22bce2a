//! *Links*: the authenticated connections that carry the protocol's frames, one per peer.
//!
//! Start at [`network`], which opens the QUIC endpoint and spawns its tasks. A connection then takes this path:
//!
//! 1. [`dial`] opens or accepts the connection.
//! 2. [`handshake`] identifies the peer and creates a [`link`].
//! 3. [`link_table`] keeps one link per peer, and reports it to the node. Its [`failure_detector`] notices silent peers.
//! 4. [`streams`] writes the frames from each [`send_queue`], and reads the peer's frames.
//! 5. [`reauthentication`] closes the link if the peer's secret is revoked.
//!
//! The table runs on the driver loop. Everything else runs in tasks, which share a [`context`] and send events to the loop.

pub(crate) mod context;
pub(crate) mod dial;
pub(crate) mod failure_detector;
mod handshake;
pub(crate) mod link;
pub(crate) mod link_table;
mod loss_meter;
pub(crate) mod network;
pub(crate) mod reauthentication;
pub(crate) mod send_queue;
mod streams;
