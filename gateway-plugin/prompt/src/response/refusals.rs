//! [`Refusals`] recognizes the errors with which an engine turns away a request that another worker could serve.

use memchr::memmem::find;

use super::error;

/// The ways in which an engine refuses a request without using a status that says so.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Refusals {
    /// The errors whose status is misleading.
    pub errors: &'static [Refusal],
    /// Whether a successful but unfinished response without any output is a refusal. It is treated as status 503.
    pub can_be_empty: bool,
}

/// An error whose message reveals that the engine has not started the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The status that the engine sends.
    pub status: u16,
    /// The whole message of a client error, or part of the message of a server error.
    pub message: &'static str,
    /// The status that describes the error correctly.
    pub treated_as: u16,
}

impl Refusals {
    /// For an engine whose statuses mean what they say.
    pub const NONE: Self = Self {
        errors: &[],
        can_be_empty: false,
    };

    /// Returns whether an error with this status may be a refusal, so that its message has to be read.
    #[must_use]
    pub fn may_use(&self, status: u16) -> bool {
        self.errors.iter().any(|error| error.status == status)
    }

    /// Returns the status that describes an error correctly. `data` is its body or its stream event.
    #[must_use]
    pub fn effective_status(&self, status: u16, data: &[u8]) -> u16 {
        let mut errors = self.errors.iter();
        let refusal = errors.find(|error| error.status == status && error.has_message(data));
        refusal.map_or(status, |refusal| refusal.treated_as)
    }
}

impl Refusal {
    fn has_message(&self, data: &[u8]) -> bool {
        if self.status >= 500 {
            return find(data, self.message.as_bytes()).is_some();
        }

        // A client error often quotes the request, which must not be able to make a worker look unavailable.
        error::message(data).is_some_and(|message| message == self.message)
    }
}
