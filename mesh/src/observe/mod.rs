//! Observability: mesh events, node status, gossiped summaries, and paginated dumps of the replica.
//!
//! Replication does not depend on any of this data. Its only use in the protocol is to find a peer whose subscriber can
//! hand off its state.

pub(crate) mod directory;
pub(crate) mod gossip;
pub mod inspection;
pub mod mesh_event;
pub(crate) mod pages;
pub(crate) mod report;
mod reported;
pub(crate) mod routing_stats;
mod rows;
pub mod seeds;
pub mod status;
pub mod summary;
