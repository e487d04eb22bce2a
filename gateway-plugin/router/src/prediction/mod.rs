//! Checks the predicted cache hits against what the engines report, and explains cache misses.
//!
//! The router predicts a cache hit before it sends a request, and learns the truth from the usage report in the
//! response. Everything that it learns in this way stays local to this gateway.
//!
//! These modules improve later predictions:
//!
//! - `self_checks` tests whether the gateway's tokens match the KV events, and `check_results` keeps the verdicts.
//!   Events overrule placements only after a passed check (I13).
//! - `feed_lag` notices that a worker's KV events have stopped arriving.
//! - `correction` lowers estimates that a worker's reports keep contradicting.
//! - `density` learns the number of tokens per byte of text.
//!
//! These modules inform operators:
//!
//! - `predictions` counts prediction errors, and `detector` diagnoses their cause.
//! - `miss_causes` tells new content from evicted, misrouted and lost content.
//! - `curve` estimates the hit rate at other cache sizes, from the placements that `curves` passes to it.

mod check_results;
mod correction;
mod curve;
pub(crate) mod curves;
mod density;
mod detector;
mod feed_lag;
mod miss_causes;
mod predictions;
mod self_checks;

pub(crate) use self::check_results::CheckResults;
pub use self::check_results::{CheckResult, CheckState};
pub use self::correction::Correction;
pub(crate) use self::correction::Corrections;
pub(crate) use self::curve::CacheCurve;
pub use self::curve::{CURVE_SIZES, Curve};
pub(crate) use self::density::TokenDensity;
pub use self::detector::{Detector, Diagnosis, FeedState, Mismatch, Observation};
pub(crate) use self::feed_lag::FeedLag;
pub(crate) use self::miss_causes::{LastHolders, grid};
pub use self::miss_causes::{MissEvidence, MissesByCause};
pub use self::predictions::{ERROR_BUCKETS_TOKENS, PredictionStats, Predictions};
pub(crate) use self::self_checks::{SelfCheck, SelfChecks};
