//! The tasks that contact workers.
//!
//! | question | module |
//! |---|---|
//! | What starts and stops the tasks? | `covey` |
//! | How are a worker's health, models and metrics read? | `probes` |
//! | How do operators add and remove workers? | `registry` |
//! | How is a capture of an engine recorded? | `recorder` |
//!
//! No task holds a reference to [`Covey`], so dropping it stops them all. Tasks that panic are restarted, and every
//! queue has a fixed capacity (I9: memory is bounded).

mod client;
mod covey;
mod model_memory;
mod probes;
mod recorder;
mod registry;
#[cfg(test)]
mod tests;

pub use self::client::{
    HEADERS_MAX, IDLE_CONNECTION_TIMEOUT, check_ca_bundle, http_client, is_local_resource_error,
    lenient_timeout, tls_config,
};
pub use self::covey::Covey;
pub use self::recorder::{RecordError, Recorded, Recorder};
pub use self::registry::NOT_ALLOWED;

/// Exposes this module's decoders to the fuzz targets.
#[cfg(feature = "fuzzing")]
pub mod fuzzing {
    pub use super::probes::fuzzing::read_page;
    pub use crate::subscribers::read_zmtp;
}
