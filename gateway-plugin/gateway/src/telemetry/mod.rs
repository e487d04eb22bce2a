//! Records of requests for operators: counters, metrics, traces, the access log and the log of decisions.

pub(crate) mod counters;
pub(crate) mod decisions;
pub(crate) mod log_limit;
pub(crate) mod metrics;
pub(crate) mod model_counters;
#[cfg(feature = "otel")]
pub mod otel;
pub(crate) mod record;
pub(crate) mod tokens;
pub(crate) mod trace;

pub use counters::{Counters, Latency, TokenSums};
pub use decisions::{
    AnswerShown, CandidateShown, DecisionShown, Decisions, ShadowShown, SourcesShown, ViewShown,
};
pub use record::ACCESS_TARGET;
#[cfg(feature = "otel")]
pub(crate) use trace::DECISION_TARGET;
