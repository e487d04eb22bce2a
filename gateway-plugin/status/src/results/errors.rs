//! The ways in which a request can fail ([`FailureClass`]), and a tally of the most common [`Errors`].

use covey_mesh::input::sanitize_text;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// How many different errors a tally keeps.
const ERRORS_MAX: usize = 6;

/// Why a client did not get its answer. The classes differ in how much they say about the health of the service.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::EnumCount, strum::VariantArray,
)]
pub(crate) enum FailureClass {
    /// A worker or the gateway failed.
    Broken,
    /// Load shedding rejected the request.
    Shed,
    /// The client gave up waiting for the first token.
    Abandoned,
    /// A 4xx status or an empty answer, for a client that was certainly served before.
    Refused,
    /// A 4xx status or an empty answer for a recently served source that now uses another key, path or model.
    Unfamiliar,
    /// The request exceeded the context length, and its client was served before.
    ContextOverflow,
    /// The client disconnected just after sending its request, or long after the first token.
    Cancelled,
    /// The tenant exceeded a rate limit or quota.
    RateLimited,
}

/// Counts errors by name in bounded memory. When the tally is full, a new error replaces the rarest one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Errors(Vec<ErrorCount>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct ErrorCount {
    class: FailureClass,
    name: SmolStr,
    count: u64,
}

impl Errors {
    /// Counts occurrences of an error. The name may come from a client or a peer, so it is sanitized.
    pub(crate) fn record(&mut self, class: FailureClass, name: &str, count: u64) {
        let known = self
            .0
            .iter_mut()
            .find(|error| error.class == class && error.name == name);
        if let Some(known) = known {
            known.count = known.count.saturating_add(count);
            return;
        }

        let name = sanitize_text(name);
        let error = ErrorCount { class, name, count };
        if self.0.len() < ERRORS_MAX {
            self.0.push(error);
        } else if let Some(rarest) = self.0.iter_mut().min_by_key(|error| error.count) {
            *rarest = error;
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for error in &other.0 {
            self.record(error.class, &error.name, error.count);
        }
    }

    /// Returns the most common error in any of these classes.
    pub(crate) fn most_common(&self, classes: &[FailureClass]) -> Option<&str> {
        let errors = self.0.iter().filter(|error| classes.contains(&error.class));
        Some(&errors.max_by_key(|error| error.count)?.name)
    }
}
