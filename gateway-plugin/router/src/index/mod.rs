//! The prefix index, which finds the workers that have a prefix of a prompt cached.
//!
//! The index is a read-optimized view of the mesh's replicated state, the other gateways' load, and their prompts in
//! flight. Readers take a snapshot with [`Index::load`], without locking. The mesh thread applies changes through an
//! [`IndexWriter`].

mod local_ids;
mod op;
mod overlap;
mod pending;
mod publish;
mod reuse;
mod reuse_ages;
mod runs;
mod tables;
#[cfg(test)]
mod tests;
mod walk;

pub use overlap::{Overlap, Step, Version};
pub use publish::{Index, IndexSnapshot, IndexWriter, LOG_OPS_MAX, PUBLISH_RETRY};
pub use reuse::{Reuse, ReuseLimit, ReuseLookup, UnknownRule, with_commas};
