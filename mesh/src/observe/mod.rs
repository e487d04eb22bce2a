//! Data for operators: mesh events, status, summaries of all gateways, and pages of the replica. The protocol makes no
//! decision from it.

pub(crate) mod directory;
pub(crate) mod gossip;
pub mod inspection;
pub mod mesh_event;
pub(crate) mod pages;
pub(crate) mod report;
mod reported;
pub(crate) mod routing_stats;
mod rows;
pub mod status;
pub mod summary;
