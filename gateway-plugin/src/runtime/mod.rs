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
//! No task holds a reference to [`Covey`], so dropping it stops them all. Tasks that panic are restarted, and every
//! queue has a fixed capacity (I9: memory is bounded).

mod client;
mod covey;
mod peers;
mod probes;
mod recorder;
mod registry;
mod subscribers;
#[cfg(test)]
mod tests;

pub use self::client::{
    IDLE_CONNECTION_TIMEOUT, check_ca_bundle, http_client, is_local_resource_error, lenient_timeout,
};
pub use self::covey::Covey;
pub use self::recorder::{RecordError, Recorded, Recorder};
pub use self::registry::NOT_ALLOWED;
pub use self::subscribers::SubscriberView;

/// Exposes this module's decoders to the fuzz targets.
#[cfg(feature = "fuzzing")]
pub mod fuzzing {
    pub use super::probes::fuzzing::read_page;
    pub use super::subscribers::read_zmtp;
}
