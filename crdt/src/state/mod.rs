//! The replicated state. `replica` is the entry point; the other modules are its parts, from the chain store up.
//!
//! Not here: transfer of state between replicas (`repair`).

pub(crate) mod address;
pub mod chain;
pub(crate) mod expanded;
pub(crate) mod feed;
mod feeds;
pub(crate) mod inspect;
pub(crate) mod lanes;
pub(crate) mod names;
pub mod placed;
pub(crate) mod record;
pub(crate) mod replica;
mod segment;
pub(crate) mod shared;
pub mod stored;
mod stored_set;
mod tombstones;
pub(crate) mod touched;
pub(crate) mod worker;
