//! Anti-entropy repair: compares two replicas, and transfers the state that one of them lacks.
//!
//! The *receiver* sends a [`DiffRequest`], and the *donor* returns one or more [`DiffReply`]s. They repeat this until
//! the receiver's [`Walk`] is done. As with a Merkle tree, the comparison descends only where fingerprints differ, so
//! the traffic depends on the size of the difference:
//!
//! 1. The receiver sends a *window*: one fingerprint for each of its next workers.
//! 2. The donor sends the full state of every worker that the receiver lacks. For a worker that differs, it sends an
//!    *outline* of each cache (*holder*). An outline groups the holder's [segments](crate::placed::Segment) into
//!    *buckets* by timestamp, and has one fingerprint per bucket.
//! 3. The receiver sends a *question* for each holder that differs, which lists the segments that it has in the
//!    mismatched buckets.
//! 4. The donor sends the segments that are not listed.
//!
//! # Concurrent updates
//!
//! Both replicas may change during a session. The receiver still ends up with at least the state that the donor had at
//! the start:
//!
//! - Both states only grow. Anything that was equal when it was compared already includes the donor's initial state.
//! - Buckets are compared in timestamp order, and reusing a block only moves it to a newer timestamp. A block that
//!   leaves a bucket before the comparison therefore shows up in a later bucket.
//!
//! # Modules
//!
//! The receiver's side is in `walk`, `question` and `merge`, and the donor's side is in `answer` and `outline`. Both
//! use `request`, `reply` and `fingerprint`. `section` reuses the reply format to save a replica.

mod answer;
mod fingerprint;
mod merge;
mod outline;
mod question;
pub(crate) mod reply;
pub(crate) mod request;
mod section;
mod walk;

pub use answer::DonorResponse;
pub use reply::{DiffReply, ReplySizes};
pub use request::DiffRequest;
pub use section::{IncompleteSection, Section};
pub use walk::{MergeError, MergedReply, Walk, WalkSizes};
