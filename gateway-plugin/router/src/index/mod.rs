//! The index: which workers have how much of a prompt.
//!
//! It is derived from the changes of the replica, the load registers and the pending prompts. Readers ([`Index::load`])
//! take no lock. Each replica ID of the node has one [`IndexWriter`].

mod op;
mod overlap;
mod pending;
mod publish;
mod reuse;
mod reuse_ages;
mod runs;
mod seats;
mod tables;
#[cfg(test)]
mod tests;
mod walk;

pub use overlap::{Overlap, Step, Version};
pub use publish::{Index, IndexWriter, LOG_OPS_MAX, PUBLISH_RETRY, Reading};
pub use reuse::{Reuse, ReuseLimit, ReuseLookup, ReuseSettings, UnknownRule, with_commas};
