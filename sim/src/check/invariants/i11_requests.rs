//! I11: the mesh never fails or delays a request.
//!
//! As long as a gateway knows a worker that no operator has withdrawn, a new request is either routed immediately or
//! queued because of overload. This holds regardless of the state of the replica, the links and the clocks.

use covey_router::Rejection;

use super::Violation;

/// What the router did with a new request instead of routing or queueing it.
#[derive(Clone, Copy, Debug)]
pub enum Unrouted<'a> {
    /// The request is waiting somewhere other than in the queue for busy workers.
    Delayed,
    /// The request was rejected.
    Rejected(&'a Rejection),
}

/// Checks that gateway `name` had a valid reason not to route a request: overload, or no usable worker.
///
/// `usable_workers` includes unhealthy workers, because the router falls back to them if none is healthy.
#[must_use]
pub fn check(name: &str, outcome: Unrouted<'_>, usable_workers: usize) -> Option<Violation> {
    let is_overload = matches!(
        outcome,
        Unrouted::Rejected(Rejection::QueueFull | Rejection::QueueTimeout)
    );
    let message =
        format_args!("{name} has {usable_workers} usable workers, but a request is {outcome:?}");
    Violation::unless(usable_workers == 0 || is_overload, "I11", message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_overload_and_a_lack_of_workers_may_stop_a_request() {
        let no_worker = Rejection::NoWorker(Default::default());
        for answer in [Unrouted::Delayed, Unrouted::Rejected(&no_worker)] {
            assert!(check("gw-0", answer, 1).is_some());
            assert_eq!(check("gw-0", answer, 0), None);
        }
        let overload = Unrouted::Rejected(&Rejection::QueueFull);
        assert_eq!(check("gw-0", overload, 1), None);
    }
}
