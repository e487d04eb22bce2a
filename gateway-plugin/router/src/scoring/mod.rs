//! Compares the workers that could serve a request.
//!
//! A worker's score is the work, in tokens, that sending the request there would cause, so the lowest score wins.
//! Whether the request may start at all is up to the scheduler. `selection` ties these steps together:
//!
//! 1. `candidates` presents the model's workers with their eligibility and load.
//! 2. `sources` predicts the cache hit at each worker from placements, KV events and the prompts in flight (`pending`).
//! 3. `prefixes` tells a widely shared prefix, such as a system prompt, from the history of one conversation.
//! 4. `score` ranks a few workers according to the [`Policy`](crate::Policy). `eviction` prices the cached tokens that they would
//!    lose.
//! 5. A [`Decision`] records the winner and the reasons.
//!
//! An embedding gateway with its own policy skips these steps, and gets only the list from `holders`.

mod candidates;
mod decision;
mod eviction;
mod holders;
mod pending;
mod prefixes;
mod score;
mod scorer;
mod selection;
mod sources;
mod worker_status;

pub(crate) use self::candidates::{Attempt, Candidates, Moment, has_exact_feed};
pub use self::decision::{
    Candidate, Decision, Outcome, Prediction, Reason, ScoreTerms, Shadow, Wait,
};
pub use self::eviction::eviction_cost;
pub use self::holders::Holder;
pub(crate) use self::holders::find_holders;
pub use self::pending::PendingCounts;
pub(crate) use self::pending::{AFTER_ABORT, AFTER_PLACEMENT, PendingId, PendingPrompts};
pub(crate) use self::prefixes::{History, Prefixes};
pub(crate) use self::score::{Ranking, Scored, Workers, rotated};
pub(crate) use self::scorer::Scorer;
pub(crate) use self::selection::{Comparison, Selection, in_grace};
pub use self::worker_status::WorkerStatus;
pub(crate) use self::worker_status::find_statuses;
