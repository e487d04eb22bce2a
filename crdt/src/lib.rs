//! Replicated coverage: which inference worker's KV cache holds which prompt-prefix blocks.
//!
//! All types are pure values: no I/O, clock, randomness, async code or logging. All state merges by a join. Replicas
//! that applied the same updates, in any order and any number of times, are bit-identical.
//!
//! - `state`: the replica and its parts: chains, placed and stored coverage, worker records
//! - [`repair`]: comparison of two replicas and transfer of the difference
//! - [`codec`]: byte encoding

pub mod change;
pub mod codec;
pub mod digest;
pub mod hash;
pub mod id;
pub mod keyspace;
pub mod lane;
pub mod lattice;
pub mod limits;
// Not part of the API: the other crates of the protocol have switches, too.
#[doc(hidden)]
pub mod mutant;
pub mod op;
pub mod repair;
pub mod scope;
mod state;
pub mod table;
pub mod timestamp;

pub use state::{chain, placed};

pub mod stored {
    //! Stored coverage: the contents of a worker's caches as its KV events report them.
    pub use crate::state::feed::FeedState;
    pub use crate::state::lanes::LaneKey;
    pub use crate::state::stored::*;
    pub use crate::state::stored_set::StoredSet;
}

pub mod replica {
    //! The replicated state of one gateway, and read-only views of it.
    pub use crate::state::expanded::{Blocks, Expanded, ExpandedFeed};
    pub use crate::state::replica::{ApplyError, HolderView, Replica, StoredPart};
    pub use crate::state::shared::Counts;
}

pub mod worker {
    //! Worker records, and totals over the holders of one worker.
    pub use crate::state::record::{WorkerMeta, WorkerRecord};
    pub use crate::state::worker::Totals;
}
