//! [`Routing`] follows a generation request through SMG's attempts.
//!
//! SMG's hooks find it in a task-local variable. Where there is none, SMG's own policy applies.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{ready, Context, Poll};

use axum::response::{IntoResponse, Response};
use covey::{Failure, Lease, WorkerId};
use covey_gateway::embedded::TrackedRequest;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use smg::routers::common::retry::{is_retryable_response, mark_non_retryable};
use smg::routers::error::extract_error_code_from_response;
use smg::worker::{Worker, WorkerType};

use crate::workers::id_of;

tokio::task_local! {
    pub(crate) static CURRENT: Arc<Mutex<Routing>>;
}

/// The state that a request's handler, its tasks and its response share.
pub(crate) struct Routing {
    pub(crate) request: TrackedRequest,
    /// Whether the client has named a worker, which only SMG's policy understands.
    has_target: bool,
    /// Covey's choice for the current attempt.
    choice: Option<WorkerId>,
    is_disaggregated: bool,
}

/// Waits until the next attempt may start.
pub(crate) async fn admit() -> Result<(), Response> {
    poll_fn(|cx| {
        let polled = CURRENT.try_with(|routing| routing.lock().poll_admit(cx));
        polled.unwrap_or(Poll::Ready(Ok(())))
    })
    .await
}

/// Returns the index of the attempt's worker among SMG's candidates.
pub(crate) fn select(
    workers: &[Arc<dyn Worker>],
    policy: &dyn Fn() -> Option<usize>,
) -> Option<usize> {
    let selected = CURRENT.try_with(|routing| routing.lock().select(workers, policy));
    selected.unwrap_or_else(|_| policy())
}

/// Ends the attempt if SMG may retry it.
pub(crate) fn attempted(response: &Response) {
    if is_retryable_response(response) {
        let _ = CURRENT.try_with(|routing| routing.lock().on_failure(response));
    }
}

pub(crate) fn prefill_ended() {
    let _ = CURRENT.try_with(|routing| routing.lock().request.with_lease(Lease::prefill_ended));
}

/// Makes the current request visible in a task that SMG is about to spawn.
pub(crate) fn inherit(task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
    match CURRENT.try_with(Arc::clone) {
        Ok(routing) => Box::pin(CURRENT.scope(routing, task)),
        Err(_) => task,
    }
}

impl Routing {
    pub(crate) fn new(request: TrackedRequest, has_target: bool) -> Self {
        Self {
            request,
            has_target,
            choice: None,
            is_disaggregated: false,
        }
    }

    fn poll_admit(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Response>> {
        self.choice = match ready!(self.request.poll_admit(cx)) {
            Ok(_) if self.has_target => None,
            Ok(worker) => Some(worker),
            Err(rejection) if rejection.status() == 429 => {
                let mut response = self.request.reject(&rejection).into_response();
                mark_non_retryable(&mut response);
                return Poll::Ready(Err(response));
            }
            // Only overload is Covey's verdict. SMG decides whether a model exists or a worker is left.
            Err(_) => None,
        };
        Poll::Ready(Ok(()))
    }

    fn select(
        &mut self,
        workers: &[Arc<dyn Worker>],
        policy: &dyn Fn() -> Option<usize>,
    ) -> Option<usize> {
        // SMG can rule out Covey's choice, for example if a prefill worker has no compatible decode worker.
        let chosen = self.choice.as_ref().and_then(|choice| {
            workers.iter().position(|worker| {
                id_of(worker.as_ref()).as_ref() == Some(choice) && worker.is_available()
            })
        });
        let index = chosen.or_else(policy)?;

        let worker = workers[index].as_ref();
        if let Some(id) = id_of(worker) {
            self.request.start(&id);
        }
        self.is_disaggregated = *worker.worker_type() == WorkerType::Prefill;
        if self.is_disaggregated {
            self.request.with_lease(Lease::set_prefill_only);
        }
        Some(index)
    }

    fn on_failure(&mut self, response: &Response) {
        let is_unreachable =
            extract_error_code_from_response(response) == "call_upstream_connection_failed";
        let failure = if is_unreachable && !self.is_disaggregated {
            Failure::Unreachable
        } else {
            Failure::Status(response.status().as_u16())
        };

        // SMG's retry settings apply, whatever Covey would advise.
        self.request.retry(failure);
    }
}
