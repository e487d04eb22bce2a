//! Records of requests for operators.
//!
//! ```text
//! front end ─▶ RequestRecord ── at its end ──▶ Summary ─▶ counters, results, span, access log, `covey trace`
//!                 └─ Attempt ◀── log of decisions
//! ```
//! A new metric of requests is a field in `counters`. One that reads the state of another part is a call in `metrics`.

pub(crate) mod attempt;
pub(crate) mod counters;
pub(crate) mod decisions;
pub(crate) mod log_limit;
mod metric_set;
pub(crate) mod metrics;
#[cfg(feature = "otel")]
pub mod otel;
mod page;
pub(crate) mod record;
mod repeats;
pub(crate) mod spans;
pub(crate) mod summary;

pub use counters::Counters;
pub use decisions::{
    CandidateView, DecisionView, Decisions, IndexVersion, ResponseView, ShadowView, SourcesView,
};
pub use metric_set::{CounterBy, Latency};

/// Target of the lines of the access log.
pub const ACCESS_TARGET: &str = "covey::access";
/// Target of all spans of decisions.
pub(crate) const DECISION_TARGET: &str = "covey::decision";
