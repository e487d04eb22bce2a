//! One step of the retry loop: leases a worker, sends the request, and races a hedge against it if it seems stuck.
//!
//! Neither attempt of a race is cancelled before the other one has output (I20).

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey::{Dispatch, Failure, Lease, Rejection};
use covey_router::Decision;
use covey_router::engine::EngineKind;
use covey_router::workers::Worker;
use tokio::time::{Instant, sleep};
use tracing::Instrument as _;

use super::context::RequestContext;
use super::exchange::{AttemptOutcome, exchange};
use super::isolation::Protection;
use super::observer::Observer;
use super::outgoing::Outgoing;
use super::prefill::{self, Stopped};
use super::request;
use super::watchdog::Watchdog;
use crate::http::fault::Fault;
use crate::telemetry::spans;

/// How long a request that requires isolation waits for its worker's engine type to become known.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(5);
const DESCRIPTION_POLL: Duration = Duration::from_millis(20);

/// Why an attempt did not reach a worker.
pub(super) enum NotSent {
    Rejected(Rejection),
    /// A reload revoked the tenant's access after the request arrived.
    Revoked(Fault),
}

/// The result of an attempt, with its routing decision.
pub(super) type Attempted = Result<(AttemptOutcome, Arc<Decision>), NotSent>;

/// Makes one attempt, and hedges it if its worker seems stuck. If the result is the hedge's, the hedge replaces `dispatch`.
pub(super) async fn hedged_attempt(
    context: &RequestContext,
    dispatch: &mut Dispatch,
    outgoing: &Outgoing,
) -> Attempted {
    let watchdog = Watchdog::default();
    let (attempted, hedge) = {
        let mut original = pin!(attempt(context, dispatch, outgoing, &watchdog));
        let mut hedge = tokio::select! {
            biased;
            attempted = &mut original => return attempted,
            hedge = watchdog.hedge() => hedge,
        };

        // Box the future, so that other requests do not pay for its size.
        let attempted = Box::pin(race(context, original, &mut hedge, outgoing)).await;
        (attempted, hedge)
    };

    if !hedge.branch().is_spare() {
        *dispatch = *hedge;
    }
    attempted
}

/// Runs a hedge beside the `original` attempt, until one of them has output. If one fails, the other one decides.
async fn race(
    context: &RequestContext,
    mut original: Pin<&mut impl Future<Output = Attempted>>,
    hedge: &mut Dispatch,
    outgoing: &Outgoing,
) -> Attempted {
    let branch = hedge.branch().clone();
    let watchdog = Watchdog::default();
    let mut second = pin!(attempt(context, hedge, outgoing, &watchdog));

    tokio::select! {
        biased;
        attempted = &mut original => {
            if attempted.as_ref().is_ok_and(|(outcome, _)| outcome.is_final()) {
                return attempted;
            }
            branch.promote_hedge();
            drop(attempted);
            second.await
        }
        attempted = &mut second => {
            match &attempted {
                Ok((outcome, _)) if outcome.has_output => {
                    branch.promote_hedge();
                    return attempted;
                }
                Ok((outcome, _)) if outcome.may_have_started() => {}
                Ok(_) | Err(_) => branch.hedge_refused(),
            }
            drop(attempted);
            original.await
        }
    }
}

/// Makes one attempt: leases a worker, starts a remote prefill if needed, and sends the request.
async fn attempt(
    context: &RequestContext,
    dispatch: &mut Dispatch,
    outgoing: &Outgoing,
    watchdog: &Watchdog,
) -> Attempted {
    let span = context.record.spans.route();
    let mut lease = authorized_lease(context, dispatch, outgoing.unchecked_key.as_deref())
        .instrument(span.clone())
        .await?;
    let mut decision = Arc::clone(lease.decision());
    spans::record_decision(&span, &decision);
    drop(span);

    let usage_edit = outgoing.usage_edit.as_deref().filter(|_| {
        let paths = *lease.worker().description().engine.usage_chunk_paths;
        dispatch
            .request()
            .api
            .is_some_and(|api| paths.contains(&api.path()))
    });
    let mut protected = None;
    if let Some(isolation) = &outgoing.isolation {
        // This worker may have been unknown when the request arrived.
        if isolation.is_required && wait_for_engine_kind(lease.worker()).await.is_none() {
            lease.withdraw();
            let retryable = AttemptOutcome::retryable(Fault::NoWorker, lease, Failure::Unreachable);
            return Ok((retryable, decision));
        }
        let router = &context.frontend.router;
        let protection = isolation.protect(
            router,
            dispatch.request(),
            lease.worker(),
            decision.role,
            usage_edit.is_some(),
        );
        let Some(protection) = protection else {
            lease.withdraw();
            if !lease.is_spare() {
                context.record.rejected(Fault::NotIsolated);
            }
            return Ok((AttemptOutcome::fatal(Fault::NotIsolated), decision));
        };
        protected = Some(outgoing.protected(protection, decision.role));
    } else if let Some(edit) = usage_edit {
        let protection = Protection::for_usage(edit.clone());
        protected = Some(outgoing.protected(protection, decision.role));
    }
    let outgoing = protected.as_deref().unwrap_or(outgoing);

    let started = prefill::start(context, dispatch, outgoing, &mut lease, watchdog).await;
    if started.is_err() {
        lease.withdraw();
    }
    let mut prefilled = match started {
        Ok(prefilled) => prefilled,
        Err(Stopped::Rejected(rejection)) => return Err(NotSent::Rejected(rejection)),
        Err(Stopped::Broken) => return Ok((AttemptOutcome::fatal(Fault::Broken), decision)),
        Err(Stopped::FailedAbroad(failure)) => {
            let retryable = AttemptOutcome::retryable(Fault::Broken, lease, failure);
            return Ok((retryable, decision));
        }
    };
    if let Some(prefilled) = &prefilled {
        // Report the prefill worker's cache lookup, because that worker processes the prompt.
        let decision = Arc::make_mut(&mut decision);
        decision.outcome = prefilled.decision.outcome;
        decision.chosen.predicted_tokens = prefilled.decision.chosen.predicted_tokens;
    }
    if decision.role == covey::Role::Decode
        && dispatch
            .first_token_timeout()
            .is_some_and(|remaining| remaining.is_zero())
    {
        // The prefill used up the first-token timeout. Fail here, so that the decode worker is not blamed.
        lease.withdraw();
        if !lease.is_spare() {
            context.record.rejected(Fault::FirstTokenTimeout);
        }
        return Ok((AttemptOutcome::fatal(Fault::FirstTokenTimeout), decision));
    }

    let observer = Observer::new(context, lease);
    let exchanged = exchange(
        context,
        dispatch,
        outgoing,
        prefilled.as_mut(),
        observer,
        watchdog,
    )
    .await;
    Ok((exchanged, decision))
}

/// Waits for a worker. The wait can take minutes, so the tenant's access is checked again after every reload.
async fn authorized_lease(
    context: &RequestContext,
    dispatch: &mut Dispatch,
    unchecked_key: Option<&[u8]>,
) -> Result<Lease, NotSent> {
    loop {
        // Subscribing before the check ensures that no reload is missed.
        let keys_replaced = context.frontend.keys.replaced();
        request::check_access_again(context, dispatch.request(), unchecked_key)
            .map_err(NotSent::Revoked)?;

        let lease = poll_fn(|cx| {
            let poll = context.record.poll_lease(dispatch, cx);
            let is_queued = dispatch.is_queued() && !dispatch.is_cold_start();
            context
                .in_flight
                .is_queued
                .store(is_queued, Ordering::Relaxed);
            poll
        });

        // The request's place in the queue belongs to `dispatch`, so it survives the interruption.
        tokio::select! {
            biased;
            () = keys_replaced => {}
            lease = lease => return lease.map_err(NotSent::Rejected),
        }
    }
}

/// Waits until a worker's engine type is known. A worker with configured models can be selected before that. Returns
/// `None` on timeout or if the worker goes down.
async fn wait_for_engine_kind(worker: &Worker) -> Option<&'static EngineKind> {
    let start = Instant::now();
    loop {
        let engine = worker
            .reported_description()
            .map(|description| description.engine);
        if engine.is_some() || worker.health().is_down() || start.elapsed() >= DESCRIPTION_TIMEOUT {
            return engine;
        }
        sleep(DESCRIPTION_POLL).await;
    }
}
