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
//! | Who probes, and when? | `workers::probing` |
//! | What do gateways tell each other? | `sharing`, `owners` |
//! | How do results affect routing? | [`Probes`] |

mod checker;
mod describer;
mod engine;
mod inputs;
mod owners;
mod prober;
mod reply;
mod reporter;
mod restarts;
mod scraper;
mod sharing;

pub use self::engine::{Action, EngineProcess, ProbeRequest};
pub use self::inputs::Probes;
pub(crate) use self::owners::Owners;
pub use self::prober::Prober;
pub use self::reply::Reply;
pub use self::reporter::Reporter;
pub use self::scraper::REGISTERS_SETTLE;
pub use self::sharing::poll_due;
pub use crate::workers::probing::{
    BODY_BYTES_MAX, PING_PATH, PING_TIMEOUT, Ping, Probe, ProbeFailures, SILENCE_CHECK_DELAY,
    Silence,
};
