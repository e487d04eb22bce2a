//! [`CheckResults`]: for which kinds of requests the KV events of a pool are proven to match the gateway's tokens.
//!
//! One success proves the path, so a kind passes at once. One failure shows that some of its requests differ, so a kind
//! needs many successes to pass again. The results are local to this gateway.

use covey_crdt::id::ModelName;
use covey_prompt::RequestKind;
use parking_lot::Mutex;
use strum::{EnumCount as _, VariantArray as _};
use tracing::{info, warn};

use super::detector::Mismatch;

/// Successes in a row that a kind needs after a failure. The number doubles each time that it loses its pass, so that a
/// rare shape of request with wrong tokens cannot lose its cache again and again.
const SUCCESSES_AFTER_FAILURE: u32 = 16;
const DOUBLINGS_MAX: u32 = 6;
/// Number of the last eight reports that must exceed the events for a failure. Single ones result from events in
/// transit.
const EXCESS_REPORTS_MIN: u32 = 4;

/// Result of the self-check for one kind of request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CheckState {
    /// No request has been checked. Events count only where they add to placements.
    #[default]
    Unchecked,
    /// Events overrule placements, so evictions are seen.
    Passed,
    /// A recent check has failed, with this likely cause. Events count only where they add to placements.
    Failed(Mismatch),
}

impl CheckState {
    /// Returns the name.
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

/// The checks of one kind of request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckResult {
    /// The present result.
    pub state: CheckState,
    /// Number of checks that have passed.
    pub passed: u64,
    /// Number of checks that have failed.
    pub failed: u64,
    /// The observation that shows the cause of a failure; empty in the other states.
    pub evidence: String,
    successes_needed: u32,
    losses: u32,
    /// One bit for each of the last reports: whether it exceeded the events.
    excess_reports: u8,
}

/// The results of one pool.
#[derive(Debug, Default)]
pub(crate) struct CheckResults([Mutex<CheckResult>; RequestKind::COUNT]);

impl CheckResults {
    pub(crate) fn state(&self, kind: RequestKind) -> CheckState {
        self.0[kind as usize].lock().state
    }

    /// Returns the results of all kinds that were checked.
    pub(crate) fn all(&self) -> impl Iterator<Item = (RequestKind, CheckResult)> {
        let of = |kind: &RequestKind| (*kind, self.0[*kind as usize].lock().clone());
        let all = RequestKind::VARIANTS.iter().map(of);
        all.filter(|(_, result)| result.state != CheckState::Unchecked)
    }

    pub(crate) fn passed(&self, model: &ModelName, kind: RequestKind) {
        let mut result = self.0[kind as usize].lock();
        result.passed += 1;
        result.successes_needed = result.successes_needed.saturating_sub(1);
        if result.successes_needed == 0 && result.state != CheckState::Passed {
            (result.state, result.evidence) = (CheckState::Passed, String::new());
            // Decisions must not wait for the log.
            drop(result);
            info!(%model, %kind, "KV events match the gateway's tokens: they overrule placements");
        }
    }

    pub(crate) fn failed(
        &self,
        model: &ModelName,
        kind: RequestKind,
        cause: Mismatch,
        evidence: String,
    ) {
        let mut result = self.0[kind as usize].lock();
        let is_new = result.state.cause().is_none();
        result.losses += u32::from(is_new);
        result.failed += 1;
        result.successes_needed = SUCCESSES_AFTER_FAILURE << (result.losses - 1).min(DOUBLINGS_MAX);
        (result.state, result.evidence) = (CheckState::Failed(cause), evidence.clone());
        drop(result);
        if is_new {
            warn!(
                %model, %kind, mismatch = cause.name(), evidence,
                "the self-check of KV events has failed, so placements are used: {}", cause.remedy()
            );
        }
    }

    /// Records whether a worker has reported clearly more cached tokens than its exact feed contained.
    pub(crate) fn reported(&self, model: &ModelName, kind: RequestKind, is_excess: bool) {
        let mut result = self.0[kind as usize].lock();
        result.excess_reports = result.excess_reports << 1 | u8::from(is_excess);
        let (state, count) = (result.state, result.excess_reports.count_ones());
        drop(result);
        // Wrong tokens have the same effect, and the checks name that cause better.
        let is_unexplained = matches!(
            state,
            CheckState::Passed | CheckState::Failed(Mismatch::Unreported)
        );
        if is_excess && count >= EXCESS_REPORTS_MIN && is_unexplained {
            let seen =
                format!("{count} of the last 8 requests had more cached tokens than the events");
            self.failed(model, kind, Mismatch::Unreported, seen);
        }
    }
}
