//! [`Lookup`] is a hashed prompt with its holders, for a host that has its own routing policy.

use std::sync::Arc;

use covey_prompt::Request;
use covey_router::{Holder, Router, WorkerStatus};

use super::prompt::Prompt;

/// The result of [`Member::lookup`](crate::Member::lookup). It keeps the prompt's hashes, so recording the choice of a
/// worker, or a retry, does not hash the prompt again.
pub struct Lookup {
    /// This gateway's workers that have a prefix of the prompt, longest prefix first. Cached tokens win ties.
    pub holders: Vec<Holder>,
    pub(super) request: Arc<Request>,
    pub(super) router: Arc<Router>,
}

impl Lookup {
    /// Returns all of this gateway's workers, each with its eligibility for the request, its load from all gateways, and
    /// the tokens that it could reuse. Eligibility and load are read at each call, so call this again for a retry.
    #[must_use]
    pub fn workers(&self) -> Vec<WorkerStatus> {
        self.router.worker_statuses(&self.request, &self.holders)
    }
}

impl std::fmt::Debug for Lookup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lookup")
            .field("holders", &self.holders)
            .finish_non_exhaustive()
    }
}

/// What can be looked up: a [`Prompt`], or a [`Request`] that has been hashed already.
pub trait IntoRequest {
    #[doc(hidden)]
    fn into_request(self, router: &Router) -> Request;
}

impl IntoRequest for Prompt<'_> {
    fn into_request(self, router: &Router) -> Request {
        self.hash(router)
    }
}

impl IntoRequest for Request {
    fn into_request(self, _: &Router) -> Request {
        self
    }
}
