//! Soft state: values that matter only while the gateway that wrote them is alive. They are not part of the replica.
//!
//! Each value has a single writer, and is pushed along with that gateway's ops. Start with [`loads`], which stores
//! all of them: the load on each worker, [`listings`], [`pending`] prompts and named [`registers`].

pub(crate) mod listings;
pub mod load_sample;
pub(crate) mod loads;
pub(crate) mod pending;
pub(crate) mod registers;
