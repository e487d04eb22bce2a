//! [`Lookup`] is a hashed prompt with its holders, for a host that has its own routing policy.

use std::sync::Arc;

use covey_prompt::Request;
use covey_router::{Holder, Router};

use super::prompt::Prompt;

/// The result of [`Member::lookup`](crate::Member::lookup). It keeps the prompt's hashes, so recording the choice of a
/// worker, or a retry, does not hash the prompt again.
#[derive(Debug)]
pub struct Lookup {
    /// This gateway's workers that have a prefix of the prompt, longest prefix first. Cached tokens win ties.
    pub holders: Vec<Holder>,
    pub(super) request: Arc<Request>,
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
