//! The estimators that learn from the cache hits that an engine reports. Workers and pools own them.
//!
//! The router predicts a cache hit before it sends a request, and learns the truth from the usage report in the
//! response. Everything that it learns in this way stays local to this gateway.
//!
//! These modules improve later predictions:
//!
//! - `check_results` keeps the verdicts of self-checks. Events overrule placements only after a passed check (I13).
//! - `feed_lag` notices that a worker's KV events have stopped arriving.
//! - `correction` lowers estimates that a worker's reports keep contradicting.
//! - `density` learns the number of tokens per byte of text.
//!
//! These modules inform operators:
//!
//! - `detector` diagnoses the cause of prediction errors.
//! - `curve` estimates the hit rate at other cache sizes.

mod check_results;
mod correction;
mod curve;
mod density;
mod detector;
mod feed_lag;

pub(crate) use self::check_results::CheckResults;
pub use self::check_results::{CheckResult, CheckState};
pub use self::correction::Correction;
pub(crate) use self::correction::Corrections;
pub(crate) use self::curve::CacheCurve;
pub use self::curve::{CURVE_SIZES, Curve};
pub(crate) use self::density::TokenDensity;
pub use self::detector::{Detector, Diagnosis, FeedState, Mismatch, Observation};
pub(crate) use self::feed_lag::FeedLag;
