//! The index: which workers have how much of a prompt.
//!
//! It is derived from the changes of the replica, the load registers and the pending prompts. Readers ([`Index::load`]) take no
//! lock. Each replica ID of the node has one [`Writer`]. Not here: coverage (`covey-crdt`), the selection of a worker (`router`).

mod eviction;
mod model;
mod op;
mod overlap;
mod pending;
mod publish;
mod reuse;
mod runs;
mod seats;
#[cfg(test)]
mod tests;
mod walk;

pub use overlap::{Overlap, Step, Version};
pub use publish::{Index, LOG_OPS_MAX, PUBLISH_RETRY, Reading, Writer};
pub use reuse::{Limit, Reuse, ReuseLookup, ReuseSettings, UnknownRule, with_commas};
