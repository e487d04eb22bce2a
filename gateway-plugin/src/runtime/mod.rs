//! The tasks that drive the router with real sockets and clocks.
//!
//! | question | module |
//! |---|---|
//! | What starts and stops the tasks? | `covey` |
//! | How are a worker's health, models and metrics read? | `probes` |
//! | How are its KV events read? | `subscribers` |
//! | How does the router learn about the other gateways? | `peers` |
//! | How do operators add and remove workers? | `registry` |
//! | How is a capture of an engine recorded? | `recorder` |
//!
//! No task refers to [`Covey`], so dropping it ends all of them. All queues are bounded (I9).
//! The supervisor restarts a task that panics.

mod client;
mod covey;
mod peers;
mod probes;
mod recorder;
mod registry;
mod subscribers;
#[cfg(test)]
mod tests;

pub use self::client::{POOL_IDLE, check_ca_bundle, http_client, is_local};
pub use self::covey::Covey;
pub use self::recorder::{RecordError, Recorded, Recorder};
pub use self::registry::NOT_ALLOWED;
pub use self::subscribers::SubscriberView;

/// Entry points to the decoders of this module, for fuzz targets.
#[cfg(feature = "fuzzing")]
pub mod fuzzing {
    pub use super::probes::fuzzing::read_page;
    pub use super::subscribers::read_zmtp;
}
