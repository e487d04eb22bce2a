//! The replicated state. `replica` is the entry point; the other modules are its parts, from the chain store up.

pub(crate) mod address;
pub(crate) mod ages;
pub mod chain;
pub(crate) mod expanded;
pub(crate) mod feed;
pub(crate) mod hashes;
pub(crate) mod lanes;
pub(crate) mod names;
pub mod placed;
pub(crate) mod record;
pub(crate) mod replica;
mod segment;
pub(crate) mod shared;
pub(crate) mod stored;
pub(crate) mod stored_set;
mod tombstones;
pub(crate) mod touched;
pub(crate) mod worker;
