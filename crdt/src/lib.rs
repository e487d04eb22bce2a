//! A CRDT that records which inference worker has which prompt prefixes in its KV cache.
//!
//! Every gateway owns a [`Replica`](replica::Replica). Replicas that have applied the same updates hold the same state,
//! regardless of order and duplicates, because all state merges by a [lattice join](lattice). The crate is
//! deterministic: it has no I/O, clock, randomness, async code or logging.
//!
//! # Terms
//!
//! - A prompt is divided into fixed-size *blocks*. Each block has a [chained hash](hash) that identifies the entire
//!   prefix up to that block.
//! - A *chain* is the sequence of blocks from the start of a prompt (the *root*) to some last block (the *tip*). A
//!   block's *depth* is its position in the chain, counted from 1.
//! - A *holder* is one cache: a worker, a [keyspace] and a [lane]. Its *coverage* is the set of blocks that it holds.
//! - [*Placed* coverage](placed) is inferred from the requests that gateways send to the worker. Each request becomes a
//!   *placement*, which *touches* its blocks as in an LRU cache.
//! - [*Stored* coverage](stored) is reported by the engine through KV events. The replicated sequence of these reports
//!   is the worker's *feed*.
//! - An *incarnation* is one lifetime of a worker's cache. An engine restart begins a new incarnation without coverage.
//!
//! Labels such as I9, P2 and R5 refer to the numbered invariants and rules in Covey's `mesh/PROTOCOL.md`.
//!
//! # Where to start
//!
//! - [`replica`] applies [ops](op) and emits [changes](change), from which the router builds its lookup index.
//! - [`repair`] implements anti-entropy: it compares two replicas and transfers the difference.
//! - [`codec`] defines the wire format.

pub mod change;
pub mod codec;
pub mod digest;
pub mod hash;
pub mod id;
pub mod keyspace;
pub mod lane;
pub mod lattice;
pub mod limits;
// Not part of the API. The module is public only because Covey's other crates also contain mutants.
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
    //! Stored coverage: the contents of a worker's caches as reported by its KV events.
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
    //! Worker records and per-worker coverage totals.
    pub use crate::state::record::{TIME_MARKER, WorkerMeta, WorkerRecord};
    pub use crate::state::worker::Totals;
}
