//! [`RequestContext`]: the state that all attempts of one request share.

use std::sync::Arc;

use axum::http::Response;
use axum::http::header::RETRY_AFTER;
use covey::{Api, Dispatch, Rejection, Request};
use tracing::{debug, warn};
use xxhash_rust::xxh3::xxh3_64;

use super::frontend::Frontend;
use super::in_flight::InFlight;
use super::readers::Job;
use crate::http::fault::{self, Fault};
use crate::http::keys::KeyGuard;
use crate::telemetry::log_limit::LogLimit;
use crate::telemetry::record::RequestRecord;

/// An admitted request. It counts as in flight until the last clone is dropped.
#[derive(Clone)]
pub(crate) struct RequestContext {
    pub(crate) frontend: Arc<Frontend>,
    /// Declared, and thus dropped, before `in_flight`, so that metrics include a request by the time it stops being in
    /// flight.
    pub(crate) record: Arc<RequestRecord>,
    pub(super) in_flight: Arc<InFlight>,
}

impl RequestContext {
    /// Admits a request, unless its tenant has used up its fair share of `limits.requests`.
    pub(crate) fn enter(
        frontend: &Arc<Frontend>,
        record: &Arc<RequestRecord>,
        key: Option<KeyGuard>,
    ) -> Result<Self, Fault> {
        Ok(Self {
            in_flight: frontend
                .enter(record.identity.tenant, key)
                .ok_or(Fault::Overloaded)?,
            frontend: Arc::clone(frontend),
            record: Arc::clone(record),
        })
    }

    /// Enforces `limits.requests` once the request's model is known. In a full gateway, the request takes a place from a
    /// tenant or a model with a longer queue.
    ///
    /// # Errors
    /// [`Fault::Overloaded`] if there is no such queue.
    pub(crate) fn make_room(&self, request: &Request) -> Result<(), Fault> {
        let is_full = self.in_flight.exceeds_limit && self.frontend.budgets.requests.is_exceeded();
        if is_full && !self.frontend.router.push_out_for(request) {
            return Err(Fault::Overloaded);
        }
        Ok(())
    }

    /// Tells the operator about a request that may be crashing engines.
    pub(crate) fn log_if_suspect(&self, dispatch: &Dispatch) {
        static LINES: LogLimit = LogLimit::new();
        if dispatch.has_broken_two_workers() && LINES.allows() {
            warn!(
                request_id = self.record.id.as_str(),
                tenant = self.record.identity.name.as_deref(),
                "a request has failed on two workers: if their engines crashed, this request may be the cause"
            );
        }
    }

    /// Runs CPU-bound `work` on a request body, offloading it to another thread if it could delay other requests.
    pub(super) fn read_body<T: Send + 'static>(
        &self,
        api: Option<Api>,
        body_bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> {
        let job = Job {
            in_flight: &self.in_flight,
            body_bytes,
            is_slow: self.frontend.router.is_slow_to_read(api, body_bytes),
            is_multi_tenant: self.frontend.config.load().keys.len() > 1,
        };
        self.frontend.parsers.run(job, work)
    }

    /// Logs and counts a rejection by the router, and builds the error response.
    pub(crate) fn reject<B: From<String>>(
        &self,
        rejection: &Rejection,
        dispatch: &Dispatch,
    ) -> Response<B> {
        let fault = Fault::from(rejection);
        let request_id = self.record.id.as_str();

        static LINES: LogLimit = LogLimit::new();
        if fault == Fault::NoWorker && LINES.allows() {
            warn!(request_id, "a request failed: {rejection}");
        } else {
            debug!(request_id, "a request was rejected: {rejection}");
        }
        self.record.rejected(fault);

        // The router's message lists all models, which a tenant with a model allowlist must not see.
        let hides_models = fault == Fault::ModelNotFound
            && self.in_flight.key().is_some_and(|key| key.models.is_some());
        let mut response = if hides_models {
            fault.response()
        } else {
            fault::rejected(rejection)
        };

        if matches!(rejection, Rejection::QueueFull | Rejection::QueueTimeout)
            && let Some(wait) = dispatch.expected_wait()
        {
            // Add up to 50% jitter, so that clients that were rejected together do not retry together.
            let jitter = f64::from(xxh3_64(request_id.as_bytes()) as u16) / f64::from(u16::MAX);
            let wait_s = wait
                .as_secs_f64()
                .min(fault::RETRY_AFTER_S_MAX as f64 / 1.5);
            let seconds = (wait_s * (1.0 + jitter / 2.0)).ceil().max(1.0) as u64;
            response.headers_mut().insert(RETRY_AFTER, seconds.into());
        }
        response
    }
}
