//! [`Findings`]: what a checker returns instead of changing the run that it judges.

use crate::check::invariants::Violation;

/// The violations that a check has found, and the situations of interest that it has seen.
#[derive(Debug, Default)]
#[must_use = "findings only count once they are reported to the timeline"]
pub(crate) struct Findings {
    pub(crate) violations: Vec<Violation>,
    /// The names of the [coverage counters](crate::check::coverage_counters) to increment.
    pub(crate) situations: Vec<&'static str>,
}

impl Findings {
    pub(crate) fn add(&mut self, found: impl Into<Self>) {
        let mut found = found.into();
        self.violations.append(&mut found.violations);
        self.situations.append(&mut found.situations);
    }

    /// Notes a situation, if it has `occurred`.
    pub(crate) fn count_if(&mut self, occurred: bool, situation: &'static str) {
        self.situations.extend(occurred.then_some(situation));
    }
}

impl From<Vec<Violation>> for Findings {
    fn from(violations: Vec<Violation>) -> Self {
        Self {
            violations,
            ..Self::default()
        }
    }
}

impl From<Option<Violation>> for Findings {
    fn from(violation: Option<Violation>) -> Self {
        Vec::from_iter(violation).into()
    }
}
