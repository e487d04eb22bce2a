//! Observability: builds the node's [reports](crate::reports), and gossips summaries so that any gateway can report on
//! the whole mesh.
//!
//! Replication does not depend on any of this data. Its only use in the protocol is to find a peer whose subscriber can
//! hand off its state.

pub(crate) mod components;
pub(crate) mod directory;
pub(crate) mod observer;
pub(crate) mod pages;
mod rows;
