//! The replicated state. Start at [`replica`], which contains the other parts:
//!
//! ```text
//! Replica
//! ├── Worker (one per worker)
//! │   ├── WorkerRecord   incarnation, capacity and labels
//! │   ├── Placed         coverage inferred from requests (one per keyspace)
//! │   └── FeedState      coverage reported by KV events (one StoredSet per lane)
//! ├── Tombstones         removed workers
//! └── Shared             root digest, counters and pending changes
//!     └── Chains         the prefix tree of block hashes that all coverage refers to
//! ```

pub(crate) mod address;
pub(crate) mod ages;
pub(crate) mod applied_placement;
pub mod chain;
pub(crate) mod essentials;
pub(crate) mod expanded;
pub(crate) mod feed;
pub(crate) mod hashes;
pub(crate) mod lanes;
pub(crate) mod maintenance;
pub(crate) mod names;
pub mod placed;
pub(crate) mod record;
pub(crate) mod replica;
mod segment;
pub(crate) mod shared;
pub(crate) mod stored;
pub(crate) mod stored_set;
mod tombstones;
pub(crate) mod worker;
