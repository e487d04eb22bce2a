//! Health checks, model lists and metrics scrapes, which the gateways share.
//!
//! A *probe* is a periodic request to an engine. Two gateways, the engine's *owners*, send the probes on behalf of the
//! mesh and publish what they read. This module makes every decision about probes, and its driver only performs HTTP
//! requests, so real gateways and the simulator follow the same rules.
//!
//! | question | modules |
//! |---|---|
//! | What is requested, and what does the reply mean? | [`Prober`], with `checker`, `describer` and `scraper` |
//! | What if an embedding gateway watches the worker? | [`Reporter`] |
//! | Has an engine without a start time restarted? | `restarts` |
//! | Who probes, and when? | `probing`, `reads` |
//! | What do gateways tell each other? | `sharing`, `results`, `owners` |
//! | How do results affect routing? | [`Probes`] |
//! | When is a silent request abandoned? | `liveness` |

mod checker;
mod describer;
mod engine;
mod inputs;
mod liveness;
mod owners;
mod probe;
mod prober;
mod probing;
mod reads;
mod reply;
mod reporter;
mod restarts;
mod results;
mod scraper;
mod sharing;

pub use self::engine::{Action, EngineProcess, ProbeRequest};
pub use self::inputs::Probes;
pub use self::liveness::{PING_PATH, PING_TIMEOUT, Patience, Ping, SILENCE_CHECK_DELAY, Silence};
pub(crate) use self::owners::Owners;
pub use self::probe::{Probe, ProbeFailures};
pub use self::prober::Prober;
pub(crate) use self::probing::Probing;
pub use self::reply::{BODY_BYTES_MAX, Reply};
pub use self::reporter::Reporter;
pub(crate) use self::results::Measurement;
pub use self::scraper::REGISTERS_SETTLE;
