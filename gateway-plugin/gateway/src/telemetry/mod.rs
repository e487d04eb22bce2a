//! Records of requests for operators: counters, metrics, traces and the log of decisions.

pub(crate) mod counters;
pub(crate) mod decisions;
pub(crate) mod metrics;
#[cfg(feature = "otel")]
pub mod otel;
pub(crate) mod trace;

pub use counters::{Counters, Latency, TokenSums};
pub use decisions::{
    AnswerShown, CandidateShown, DecisionShown, Decisions, ShadowShown, ViewShown,
};
#[cfg(feature = "otel")]
pub(crate) use trace::DECISION_TARGET;
