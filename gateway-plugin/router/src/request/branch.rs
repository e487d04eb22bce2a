//! [`Branch`] tells the two concurrent attempts of a hedged request apart.
//!
//! At any time, one branch *leads* and the other is a *spare*. The original attempt leads until the hedge takes over.
//! A spare costs its tenant nothing and records no stored response, so a hedged request is counted once.

use std::sync::Arc;

use parking_lot::Mutex;

/// How far a request's hedging has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Race {
    #[default]
    Unhedged,
    /// The hedge has been sent, and its worker may have started it.
    Hedged,
    /// The hedge has failed without starting.
    HedgeRefused,
    HedgeLeads,
}

/// Identifies a request's original attempts, or those of its hedge.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct Branch {
    race: Arc<Mutex<Race>>,
    is_hedge: bool,
}

impl Branch {
    /// Returns whether this is the branch of the hedge.
    #[must_use]
    pub const fn is_hedge(&self) -> bool {
        self.is_hedge
    }

    /// Returns whether the other branch leads.
    #[must_use]
    pub fn is_spare(&self) -> bool {
        self.is_hedge != (*self.race.lock() == Race::HedgeLeads)
    }

    /// Lets the hedge lead, because it has output or the original attempt has failed. Call this before you drop the
    /// original attempt.
    pub fn promote_hedge(&self) {
        *self.race.lock() = Race::HedgeLeads;
    }

    /// Records that no engine has started the hedge. The original attempt can then still be retried if it breaks.
    pub fn hedge_refused(&self) {
        *self.race.lock() = Race::HedgeRefused;
    }

    pub(super) fn is_hedged(&self) -> bool {
        *self.race.lock() != Race::Unhedged
    }

    /// Returns whether a second engine may have worked on the request because of its hedge.
    pub(super) fn may_have_run_twice(&self) -> bool {
        matches!(*self.race.lock(), Race::Hedged | Race::HedgeLeads)
    }

    /// Returns the branch for a hedge that has yet to find a worker.
    pub(super) fn for_hedge(&self) -> Self {
        Self {
            race: Arc::clone(&self.race),
            is_hedge: true,
        }
    }

    pub(super) fn start_race(&self) {
        *self.race.lock() = Race::Hedged;
    }
}
