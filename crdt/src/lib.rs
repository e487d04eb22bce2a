//! A CRDT that records which inference worker has which prompt prefixes in its KV cache.
//!
//! Every gateway owns a [`Replica`](replica::Replica). Replicas that have applied the same updates hold the same state,
//! regardless of order and duplicates, because all state merges by a [lattice join](lattice). The crate is
//! deterministic: it has no I/O, clock, randomness, async code or logging.
//!
//! # Example
//!
//! Three prompts are sent to a worker whose cache has room for only two. Two replicas learn of these placements in
//! opposite orders. A plain LRU cache would evict whichever arrived first, so the replicas would disagree. Here, both
//! make the same *capacity cut*: they evict the prompt with the oldest timestamp.
//!
//! ```
//! # use std::sync::Arc;
//! # use covey_crdt::hash::BlockHash;
//! # use covey_crdt::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
//! # use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
//! # use covey_crdt::replica::Replica;
//! # use covey_crdt::timestamp::{Hlc, Timestamp};
//! # use covey_crdt::worker::WorkerRecord;
//! // The worker's cache holds 64 tokens, which are four blocks of 16.
//! let worker = WorkerId::new("worker-0", 0)?;
//! let incarnation = Incarnation::unknown().next(BootId::new("first-boot")?);
//! let record = WorkerRecord {
//!     capacity_tokens: Some(64),
//!     ..WorkerRecord::new(incarnation.clone())
//! };
//! let keyspace = Keyspace::new(ModelName::new("llama")?, Unit::Tokens, 16, HashKeyId(0));
//! let keyspace = Arc::new(keyspace.unwrap());
//!
//! // Each prompt has two blocks, and was sent to the worker at the given time in milliseconds.
//! let oldest = ([BlockHash(10), BlockHash(11)], 1_000);
//! let middle = ([BlockHash(20), BlockHash(21)], 2_000);
//! let newest = ([BlockHash(30), BlockHash(31)], 3_000);
//!
//! let replica_after = |placements: [([BlockHash; 2], u64); 3]| {
//!     let mut replica = Replica::default();
//!     let _ = replica.merge_record(&worker, &record);
//!
//!     for (prompt, sent_at_ms) in placements {
//!         let timestamp = Timestamp {
//!             hlc: Hlc::new(sent_at_ms, 0),
//!             replica_id: ReplicaId(1),
//!         };
//!         let (last_block, _) = replica.insert_chain(&prompt).unwrap();
//!         let _ = replica.place(&worker, &keyspace, &incarnation, last_block, timestamp);
//!         replica.release(last_block);
//!     }
//!     replica
//! };
//!
//! let in_order = replica_after([oldest, middle, newest]);
//! let reversed = replica_after([newest, middle, oldest]);
//! assert_eq!(in_order.digest(), reversed.digest());
//!
//! for mut replica in [in_order, reversed] {
//!     let cached_blocks = [oldest, middle, newest].map(|(prompt, _)| {
//!         let (last_block, _) = replica.insert_chain(&prompt).unwrap();
//!         replica.chains().covered_depth(last_block)
//!     });
//!     assert_eq!(cached_blocks, [0, 2, 2], "only the oldest prompt was evicted");
//! }
//! # Ok::<(), covey_crdt::id::NameError>(())
//! ```
//!
//! # Terms
//!
//! - A prompt is divided into fixed-size *blocks*. Each block has a [chained hash](hash) that identifies the entire
//!   prefix up to that block.
//! - A *chain* is the sequence of blocks from the start of a prompt (the *root*) to some last block (the *tip*). A
//!   block's *depth* is its position in the chain, counted from 1.
//! - A *holder* is one cache: a worker, a [keyspace] and a [lane]. Its *coverage* is the set of blocks that it holds.
//! - [*Placed* coverage](placed) is inferred from the requests that gateways send to the worker. Each request becomes a
//!   *placement*, which makes its blocks the most recently used, as in an LRU cache.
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
//! - [`time`] and [`subscriber`] have the few types that the mesh shares with the KV event subscriber and the engine model.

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
pub mod subscriber;
pub mod table;
pub mod time;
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
    pub use crate::state::essentials::{Essentials, StoredResponse};
    pub use crate::state::maintenance::{
        DISABLED, is_maintenance, maintained_worker, maintenance_id,
    };
    pub use crate::state::record::{DRAINED, TIME_MARKER, WorkerMeta, WorkerRecord};
    pub use crate::state::worker::Totals;
}
