//! Repair: comparison of two replicas, and transfer of the state that one of them is missing.
//!
//! A receiver sends a [`DiffRequest`], the donor returns a [`DiffReply`], and so on until the [`Walk`] of the receiver
//! is done. Comparison descends from workers to holders, buckets of segments and single segments, so the traffic
//! depends on the difference. After the walk, the receiver has at least the state that the donor had at the start, even
//! if both replicas changed in the meantime:
//! - Whatever was equal when it was compared is at the receiver at least as it was at the donor at the start, because
//!   both states only grow.
//! - The buckets of a holder are compared in the order of their timestamps. A touch moves blocks to newer timestamps
//!   only, so a block that leaves a bucket before the comparison appears in a later bucket.
//!
//! Modules of the receiver: `walk`, `question`, `merge`. Modules of the donor: `answer`, `outline`. Both use the
//! messages (`request`, `reply`) and their hashes (`fingerprint`). A saved replica consists of replies, too
//! (`section`).

mod answer;
mod fingerprint;
mod merge;
mod outline;
mod question;
pub(crate) mod reply;
pub(crate) mod request;
mod section;
mod walk;

pub use answer::Answer;
pub use reply::{DiffReply, ReplySizes};
pub use request::DiffRequest;
pub use section::{IncompleteSection, Section};
pub use walk::{MergeError, MergedReply, Walk, WalkSizes};
