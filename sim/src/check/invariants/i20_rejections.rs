//! I20: a guess never harms a request.
//!
//! A gateway rejects a valid request only at a limit that the operator can configure, or when no worker for it is
//! alive. Predicting that a limit will be reached is not enough.

use std::time::Duration;

use covey_router::Rejection;

use super::Violation;

/// A valid request that a router has rejected, and the ground truth at that moment.
#[derive(Clone, Debug)]
pub struct RejectedRequest {
    /// The request's index among all requests of the run, in arrival order.
    pub request: usize,
    /// The virtual time of the rejection.
    pub at: Duration,
    /// The reason that the router gave.
    pub rejection: Rejection,
    /// The time since the request arrived at its gateway.
    pub waited: Duration,
    /// The configured queue timeout.
    pub queue_timeout: Duration,
    /// The number of requests without a worker at the gateway, including the rejected one.
    pub waiting: usize,
    /// The configured queue size.
    pub waiting_max: usize,
    /// The number of workers that health checks must have found alive, and that have not failed the request.
    pub healthy_workers: usize,
    /// Whether a worker has answered with a 4xx status. If its cross-check finds no slot, the client gets that response.
    pub has_client_error: bool,
}

impl RejectedRequest {
    /// Checks that the request had no healthy worker, or really reached the limit that its rejection names.
    #[must_use]
    pub fn check(&self) -> Option<Violation> {
        let has_timed_out = self.rejection == Rejection::QueueTimeout
            && (self.waited >= self.queue_timeout || self.has_client_error);
        let is_queue_full =
            self.rejection == Rejection::QueueFull && self.waiting >= self.waiting_max;
        let is_justified = self.healthy_workers == 0 || has_timed_out || is_queue_full;
        let message =
            format_args!("a request was rejected although no limit was reached: {self:?}");
        Violation::unless(is_justified, "I20", message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn below_all_limits(rejection: Rejection) -> RejectedRequest {
        RejectedRequest {
            request: 0,
            at: Duration::from_secs(60),
            rejection,
            waited: Duration::from_secs(4),
            queue_timeout: Duration::from_secs(5),
            waiting: 5,
            waiting_max: 10,
            healthy_workers: 1,
            has_client_error: false,
        }
    }

    #[test]
    fn a_predicted_timeout_does_not_justify_a_rejection() {
        let mut rejected = below_all_limits(Rejection::QueueTimeout);
        assert!(rejected.check().is_some());

        rejected.waited = rejected.queue_timeout;
        assert_eq!(rejected.check(), None);
    }

    #[test]
    fn a_half_full_queue_does_not_justify_a_rejection() {
        let mut rejected = below_all_limits(Rejection::QueueFull);
        assert!(rejected.check().is_some());

        rejected.waiting = rejected.waiting_max;
        assert_eq!(rejected.check(), None);
    }

    #[test]
    fn a_healthy_worker_must_not_be_overlooked() {
        let mut rejected = below_all_limits(Rejection::NoWorker(Default::default()));
        assert!(rejected.check().is_some());

        rejected.healthy_workers = 0;
        assert_eq!(rejected.check(), None);
    }
}
