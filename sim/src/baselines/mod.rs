//! Models of other routers. In a benchmark, a `BaselineRouter` selects the workers in place of Covey's routers.

mod active_blocks;
mod prefix_lru;
mod router;
mod rules;

pub use prefix_lru::PrefixLru;
pub(crate) use router::{BaselineRouter, Candidate};
