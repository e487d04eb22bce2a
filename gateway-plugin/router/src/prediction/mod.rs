//! Checks the predicted cache hits against what the engines report, and explains cache misses.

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
