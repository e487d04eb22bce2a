//! [`TrackedRequest`] wraps a [`Dispatch`] and its current [`Lease`], and records what happens to them.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::http::{HeaderMap, Response, StatusCode};
use covey::{Dispatch, Failure, Lease, Permit, Rejection, Request, WorkerId};

use crate::http::fault::Fault;
use crate::proxy::context::RequestContext;
use crate::proxy::frontend::Frontend;
use crate::proxy::observer::Observer;
use crate::telemetry::record::RequestRecord;

/// One request across its attempts. Dropping it releases its place in the queue or its worker.
///
/// For each attempt, call [`Self::admit`] and [`Self::start`]. Then either [`Self::retry`], or pass on the response with
/// [`Self::responded`], [`Self::read`] and [`Self::finish`].
#[must_use]
pub struct TrackedRequest {
    attempt: Option<Observer>,
    admitted: Unsent,
    dispatch: Dispatch,
    /// `None` if the member had `limits.requests` requests in flight.
    context: Option<RequestContext>,
    record: Arc<RequestRecord>,
}

/// A lease whose request has not been sent. Dropping it leaves no trace at its worker.
#[derive(Default)]
struct Unsent(Option<Lease>);

impl TrackedRequest {
    pub(super) fn new(
        frontend: &Arc<Frontend>,
        record: Arc<RequestRecord>,
        request: Request,
    ) -> Self {
        let context = RequestContext::enter(frontend, &record, None).ok();
        let context = context.filter(|context| context.make_room(&request).is_ok());

        Self {
            attempt: None,
            admitted: Unsent::default(),
            dispatch: frontend
                .router
                .dispatch(request)
                .with_id(record.id.as_str()),
            context,
            record,
        }
    }

    /// Charges the request's tokens to a rate limit. See [`Dispatch::with_permit`].
    pub fn with_permit(mut self, permit: Permit) -> Self {
        self.dispatch = self.dispatch.with_permit(Some(Arc::new(permit)));
        self
    }

    /// Waits for admission, and returns the selected worker. While an attempt is open, returns its worker at once.
    ///
    /// # Errors
    /// [`Rejection`] if the request gets no worker. [`Self::reject`] builds the response.
    pub async fn admit(&mut self) -> Result<WorkerId, Rejection> {
        poll_fn(|cx| self.poll_admit(cx)).await
    }

    /// The polling form of [`Self::admit`].
    ///
    /// # Errors
    /// [`Rejection`], as for [`Self::admit`].
    pub fn poll_admit(&mut self, cx: &mut Context<'_>) -> Poll<Result<WorkerId, Rejection>> {
        if let Some(attempt) = &self.attempt {
            return Poll::Ready(Ok(attempt.worker().id().clone()));
        }
        if self.context.is_none() {
            return Poll::Ready(Err(Rejection::QueueFull));
        }

        let lease = match &mut self.admitted.0 {
            Some(lease) => lease,
            empty => empty.insert(ready!(self.record.poll_lease(&mut self.dispatch, cx))?),
        };
        Poll::Ready(Ok(lease.worker().id().clone()))
    }

    /// Records that the client gets a rejection, and returns an error response in the format of its API.
    pub fn reject(&self, rejection: &Rejection) -> Response<String> {
        let mut response = match &self.context {
            Some(context) => context.reject(rejection, &self.dispatch),
            None => self.record.refuse(Fault::Overloaded),
        };
        self.record.adapt_to_api(&mut response);
        self.record.responded(response.status().as_u16());
        response
    }

    /// Starts an attempt. If the host overrules the selection, the load and the placement go to its `worker` instead.
    pub fn start(&mut self, worker: &WorkerId) {
        if self
            .attempt
            .as_ref()
            .is_some_and(|attempt| attempt.worker().id() == worker)
        {
            return;
        }
        self.with_lease(Lease::withdraw);
        self.attempt = None;

        let selected = self
            .admitted
            .0
            .take_if(|lease| lease.worker().id() == worker);
        self.admitted = Unsent::default();
        if let Some(context) = &self.context
            && let Some(lease) = selected.or_else(|| self.dispatch.redirected(worker))
        {
            self.attempt = Some(Observer::new(context, lease));
        }
    }

    /// Ends an attempt that failed before any output. Returns whether the request should be sent again.
    pub fn retry(&mut self, failure: Failure) -> bool {
        self.admitted = Unsent::default();
        let lease = self
            .attempt
            .take()
            .and_then(|attempt| attempt.into_failed_lease(failure));
        let will_retry = lease.is_some_and(|lease| self.dispatch.retry(lease, failure));

        if let Some(context) = &self.context {
            context.log_if_suspect(&self.dispatch);
        }
        will_retry
    }

    /// Records the HTTP status that the client gets, or its equivalent. `headers` may be empty.
    pub fn responded(&mut self, status: StatusCode, headers: &HeaderMap) {
        self.admitted = Unsent::default();
        self.record.responded(status.as_u16());
        if let Some(attempt) = &mut self.attempt {
            attempt.on_headers(status, headers);
        }
    }

    /// Reads a part of an HTTP response body. See [`Lease::read`].
    pub fn read(&mut self, data: &[u8], is_last: bool) {
        if let Some(attempt) = &mut self.attempt {
            attempt.on_data(data, is_last);
        }
    }

    /// Reports to the open attempt's lease, for example with [`Lease::generated`] or [`Lease::set_usage`].
    pub fn with_lease(&mut self, report: impl FnOnce(&mut Lease)) {
        if let Some(attempt) = &mut self.attempt {
            attempt.update(report, false);
        }
    }

    /// Records that the response is complete.
    pub fn finish(&mut self) {
        if let Some(attempt) = &mut self.attempt {
            attempt.end();
        }
    }

    /// Records that the response broke off. `cause` is logged.
    pub fn fail(&mut self, cause: &dyn std::fmt::Display) {
        if let Some(attempt) = &mut self.attempt {
            attempt.failed(Fault::Broken, cause);
        }
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        if let Some(lease) = &mut self.0 {
            lease.withdraw();
        }
    }
}
