//! I11: the mesh never fails or delays a request. If a gateway lists a worker that no operator has withdrawn, a new
//! request gets a worker at once, unless it waits in the queue. This holds in every state of the replica, the links
//! and the clocks.

use covey_router::Rejection;

use super::Violation;

/// The router's answer to a request that no worker has received yet.
#[derive(Clone, Copy, Debug)]
pub enum Unrouted<'a> {
    /// It waits outside the queue for full engines.
    Delayed,
    /// It gets no worker.
    Rejected(&'a Rejection),
}

/// Checks the answer of a gateway that lists `usable_workers`. Their health does not matter: a router that finds no
/// healthy worker tries the others.
#[must_use]
pub fn check(name: &str, answer: Unrouted<'_>, usable_workers: usize) -> Option<Violation> {
    let is_overload = matches!(
        answer,
        Unrouted::Rejected(Rejection::QueueFull | Rejection::QueueTimeout)
    );
    let what =
        || format!("{name} has {usable_workers} usable workers, but a request is {answer:?}");
    (usable_workers > 0 && !is_overload).then(|| Violation::new("I11", what()))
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
