//! Observability: metrics, traces, the access log and the decision log.
//!
//! The proxy and the endpoint picker describe each request in a `RequestRecord`, with one `Attempt` per worker tried.
//! Attempts enter the decision log immediately. When the request ends, the record becomes a `Summary`, which feeds the
//! metrics, dashboard statistics, trace span, access log and `covey trace`.
//!
//! Metrics that requests update are declared in `counters`. Metrics that are read at scrape time are in `metrics`.

pub(crate) mod arrival;
pub(crate) mod attempt;
pub(crate) mod baselines;
pub(crate) mod counters;
pub(crate) mod decisions;
pub(crate) mod log_limit;
pub(crate) mod logging;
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
    CandidateView, DecisionView, Decisions, IndexVersion, QueuedView, ResponseView, ResultView,
    ShadowView, SourcesView,
};
pub use metric_set::CounterBy;

/// The `tracing` target for access log lines.
pub const ACCESS_TARGET: &str = "covey::access";
/// The `tracing` target for request and routing spans.
pub(crate) const DECISION_TARGET: &str = "covey::decision";
