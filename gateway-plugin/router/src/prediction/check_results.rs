//! [`CheckResults`] records for which kinds of request a pool's KV events are proven to match the gateway's tokens.
//!
//! One successful self-check proves that tokenization works, so a kind passes at once. One
//! failure shows that some requests of that kind are tokenized differently, so the kind then needs many successes to
//! pass again. The results are local to this gateway.

use covey_crdt::id::ModelName;
use covey_prompt::RequestKind;
use parking_lot::Mutex;
use strum::{EnumCount as _, VariantArray as _};
use tracing::{info, warn};

use super::detector::Mismatch;

/// The consecutive successes that a kind needs after a failure. The number doubles whenever the kind fails anew, so
/// that rare requests with wrong tokens do not keep losing their cache hits.
const SUCCESSES_AFTER_FAILURE: u32 = 16;
/// How often [`SUCCESSES_AFTER_FAILURE`] can double.
const DOUBLINGS_MAX: u32 = 6;
/// A kind fails if this many of its last eight usage reports show more cached tokens than the KV events did. Isolated
/// cases are normal, because events can still be in transit.
const EXCESS_REPORTS_MIN: u32 = 4;

/// The state of the self-check for one kind of request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CheckState {
    /// No request has been checked yet. KV events can raise a prediction, but not lower it.
    #[default]
    Unchecked,
    /// KV events overrule placements, so predictions reflect evictions.
    Passed,
    /// A recent check failed, with this likely cause. KV events can raise a prediction, but not lower it.
    Failed(Mismatch),
}

impl CheckState {
    /// Returns the state's name in snake case.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the likely cause of a failure.
    #[must_use]
    pub const fn cause(self) -> Option<Mismatch> {
        match self {
            Self::Failed(cause) => Some(cause),
            Self::Unchecked | Self::Passed => None,
        }
    }
}

/// The self-check history of one kind of request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckResult {
    /// The current state.
    pub state: CheckState,
    /// The number of checks that passed.
    pub passed: u64,
    /// The number of checks that failed.
    pub failed: u64,
    /// The observation that points to the cause of a failure. Empty unless the state is [`CheckState::Failed`].
    pub evidence: String,
    /// The consecutive successes that are still needed to pass again.
    successes_needed: u32,
    /// How often the state has changed to [`CheckState::Failed`].
    losses: u32,
    /// One bit for each of the last eight usage reports, set if it showed more cached tokens than the KV events.
    excess_reports: u8,
}

/// The self-check results of one pool, indexed by [`RequestKind`].
#[derive(Debug, Default)]
pub(crate) struct CheckResults([Mutex<CheckResult>; RequestKind::COUNT]);

impl CheckResults {
    pub(crate) fn state(&self, kind: RequestKind) -> CheckState {
        self.0[kind as usize].lock().state
    }

    /// Returns the results of all kinds that were checked.
    pub(crate) fn all(&self) -> impl Iterator<Item = (RequestKind, CheckResult)> {
        RequestKind::VARIANTS
            .iter()
            .map(|kind| (*kind, self.0[*kind as usize].lock().clone()))
            .filter(|(_, result)| result.state != CheckState::Unchecked)
    }

    /// Records a successful check. `model` is only used for logging.
    pub(crate) fn passed(&self, model: &ModelName, kind: RequestKind) {
        let mut result = self.0[kind as usize].lock();
        result.passed += 1;
        result.successes_needed = result.successes_needed.saturating_sub(1);

        if result.successes_needed == 0 && result.state != CheckState::Passed {
            result.state = CheckState::Passed;
            result.evidence = String::new();

            // Routing decisions take this lock, and must not wait for the logger.
            drop(result);
            info!(%model, %kind, "KV events match the gateway's tokens: they overrule placements");
        }
    }

    /// Records a failed check, and logs a warning unless the kind was already failing.
    pub(crate) fn failed(
        &self,
        model: &ModelName,
        kind: RequestKind,
        cause: Mismatch,
        evidence: String,
    ) {
        let mut result = self.0[kind as usize].lock();
        let is_new_failure = result.state.cause().is_none();
        if is_new_failure {
            result.losses += 1;
        }

        result.failed += 1;
        result.successes_needed = SUCCESSES_AFTER_FAILURE << (result.losses - 1).min(DOUBLINGS_MAX);
        result.state = CheckState::Failed(cause);
        result.evidence.clone_from(&evidence);
        drop(result);

        if is_new_failure {
            warn!(
                %model, %kind, mismatch = cause.name(), evidence,
                "the self-check of KV events has failed, so placements are used: {}", cause.remedy()
            );
        }
    }

    /// Records whether a worker reported clearly more cached tokens than its complete feed contained. The kind fails if
    /// that keeps happening.
    pub(crate) fn reported(&self, model: &ModelName, kind: RequestKind, is_excess: bool) {
        let mut result = self.0[kind as usize].lock();
        result.excess_reports = result.excess_reports << 1 | u8::from(is_excess);
        let state = result.state;
        let count = result.excess_reports.count_ones();
        drop(result);

        // Wrong tokenization has the same symptom, so keep a more specific cause if a check has found one.
        let is_unexplained = matches!(
            state,
            CheckState::Passed | CheckState::Failed(Mismatch::Unreported)
        );
        if is_excess && count >= EXCESS_REPORTS_MIN && is_unexplained {
            let evidence =
                format!("{count} of the last 8 requests had more cached tokens than the events");
            self.failed(model, kind, Mismatch::Unreported, evidence);
        }
    }
}
