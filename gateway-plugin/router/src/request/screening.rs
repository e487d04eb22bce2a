//! [`Screening`] makes a request wait for the [quarantine](crate::quarantine)'s verdicts.
//!
//! A request is screened twice per attempt: before it asks for a worker, and again when it has one, because copies of
//! it may have crashed engines while it was queued.

use std::collections::BTreeMap;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use covey_prompt::Request;

use super::lease::{Lease, Unsent};
use super::rejection::Rejection;
use crate::Router;
use crate::quarantine::Verdict;

/// The longest wait for one verdict. It exceeds the timeout for confirming a crash.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// A lease after its screening.
pub(super) enum Screened {
    Cleared(Lease),
    /// The worker has failed its health check, and the lease is withdrawn.
    Unhealthy(Lease),
    /// The lease was given back, because the request has to wait until earlier crashes are confirmed.
    Released,
}

/// One request's wait for the quarantine.
#[derive(Default)]
pub(crate) struct Screening {
    held: Unsent,
    waiting_since_us: Option<u64>,
}

impl Screening {
    /// Screens a request that cannot wait.
    pub(crate) fn check_now(router: &Router, request: &Request) -> Result<(), Rejection> {
        match router.quarantine.screen_request(request) {
            Verdict::Send | Verdict::Reselect => Ok(()),
            Verdict::Wait => Err(Rejection::QueueTimeout),
            Verdict::Quarantined { request, remaining } => Err(Rejection::Quarantined {
                id: request.to_string(),
                remaining,
            }),
        }
    }

    /// Completes when the request may ask for a worker.
    pub(super) fn poll_request(
        &mut self,
        router: &Router,
        request: &Request,
        cx: &Context<'_>,
    ) -> Poll<Result<(), Rejection>> {
        self.poll_verdict(router, router.quarantine.screen_request(request), cx)
    }

    /// Returns the lease that [`Self::poll_lease`] kept when it was last pending.
    pub(super) fn take_held(&mut self) -> Option<Lease> {
        self.held.take()
    }

    pub(super) const fn is_waiting(&self) -> bool {
        self.waiting_since_us.is_some()
    }

    pub(super) fn held(&self) -> Option<&Lease> {
        self.held.get()
    }

    /// Completes when the request may be sent to the lease's worker. Keeps the lease while a trial is being prepared.
    pub(super) fn poll_lease(
        &mut self,
        router: &Router,
        mut lease: Lease,
        cx: &Context<'_>,
    ) -> Poll<Result<Screened, Rejection>> {
        let verdict = lease.screen();

        // A confirmation can take many seconds. Meanwhile, the lease would block a slot and make an idle engine look stalled.
        if verdict == Verdict::Wait
            && router.quarantine.screen_request(lease.request()) == Verdict::Wait
        {
            lease.withdraw();
            return Poll::Ready(Ok(Screened::Released));
        }

        let Poll::Ready(result) = self.poll_verdict(router, verdict, cx) else {
            self.held = Unsent::new(Some(lease));
            return Poll::Pending;
        };

        if verdict == Verdict::Send {
            return Poll::Ready(Ok(Screened::Cleared(lease)));
        }
        lease.withdraw();
        Poll::Ready(result.map(|()| Screened::Unhealthy(lease)))
    }

    fn poll_verdict(
        &mut self,
        router: &Router,
        verdict: Verdict,
        cx: &Context<'_>,
    ) -> Poll<Result<(), Rejection>> {
        let result = match verdict {
            Verdict::Send | Verdict::Reselect => Ok(()),
            Verdict::Wait => Err(ready!(self.poll_give_up(router, cx))),
            Verdict::Quarantined { request, remaining } => Err(Rejection::Quarantined {
                id: request.to_string(),
                remaining,
            }),
        };

        self.waiting_since_us = None;
        Poll::Ready(result)
    }

    /// Completes if the request cannot wait any longer.
    fn poll_give_up(&mut self, router: &Router, cx: &Context<'_>) -> Poll<Rejection> {
        // Registering first ensures that a concurrent shutdown is not missed.
        router.quarantine.wake_at_tick(cx.waker());
        if router.is_closed() {
            return Poll::Ready(Rejection::NoWorker(BTreeMap::new()));
        }

        let since_us = *self
            .waiting_since_us
            .get_or_insert_with(|| router.clock.now_us());
        if router.clock.since(since_us) >= WAIT_MAX {
            return Poll::Ready(Rejection::QueueTimeout);
        }
        Poll::Pending
    }
}
