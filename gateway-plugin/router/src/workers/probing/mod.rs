//! The state of one worker's probes. [`crate::probes`] sends the probes, and applies their results.
//!
//! | question | modules |
//! |---|---|
//! | Which probes are there? | `probe` |
//! | Who probes, and when? | `schedule`, `reads`, `read_error` |
//! | What do gateways tell each other? | `results` |
//! | When is a silent request abandoned? | `liveness` |

mod liveness;
mod probe;
mod read_error;
mod reads;
mod results;
mod schedule;

pub(crate) use self::liveness::SilentRequest;
pub use self::liveness::{PING_PATH, PING_TIMEOUT, Ping, SILENCE_CHECK_DELAY, Silence};
pub use self::probe::{Probe, ProbeFailures};
pub use self::read_error::BODY_BYTES_MAX;
pub(crate) use self::read_error::ReadError;
pub(crate) use self::reads::{Access, FAILURES_MAX};
pub(crate) use self::results::{
    CacheSizes, Measurement, Owner, ProbeResults, decode_description, encode_description,
};
pub(crate) use self::schedule::{Duty, Probing, REQUESTED_PAUSE, Situation};
