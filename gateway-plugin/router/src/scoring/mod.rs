//! Compares the workers that could serve a request.

mod candidates;
mod decision;
mod eviction;
mod pending;
mod policy;
mod prefixes;
mod score;
mod selection;
mod sources;

pub(crate) use self::candidates::{Attempt, Candidates, Moment, has_exact_feed};
pub use self::decision::{
    Candidate, Decision, Outcome, Prediction, Reason, ScoreTerms, Shadow, Wait,
};
pub use self::eviction::eviction_cost;
pub use self::pending::PendingCounts;
pub(crate) use self::pending::{AFTER_ABORT_US, AFTER_PLACEMENT_US, PendingId, PendingPrompts};
pub use self::policy::{Policy, RoutingMode, UnknownName};
pub(crate) use self::prefixes::Prefixes;
pub(crate) use self::score::{Ranking, Scored, Workers};
pub use self::selection::ENGINE_START_MAX;
pub(crate) use self::selection::{Comparison, Selection, in_grace, unknown_model};
