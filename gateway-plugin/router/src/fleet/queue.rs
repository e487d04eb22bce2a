//! [`Queue`]: the requests that wait for a pool whose engines are all full, in the order in which they are admitted.
//!
//! Lower priorities go first. Clients that may claim the same priority take turns, whatever they do claim, so none can
//! starve another (I14). When a request has to wait is decided in `router::admission`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use covey_prompt::Client;
use parking_lot::Mutex;

use crate::shares::{Limit, Shares};

/// The queue of one pool.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    order: Mutex<Order>,
    /// Lets requests pass an empty queue without the lock.
    len: AtomicUsize,
    /// Number of [`Place`]s, including those of requests that were admitted and have no worker yet.
    places: AtomicUsize,
}

#[derive(Debug, Default)]
struct Order {
    /// By arrival, so the first one has the earliest deadline.
    waiting: BTreeMap<u64, Waiter>,
    /// By client. Lines are never empty.
    lines: BTreeMap<u64, Line>,
    shares: Shares,
    /// Counts arrivals and admissions.
    clock: u64,
}

#[derive(Debug)]
struct Waiter {
    client: u64,
    priority: i32,
    deadline_us: u64,
    waker: Waker,
}

/// The requests of one client.
#[derive(Debug)]
struct Line {
    priority_min: i32,
    /// Time on the queue's clock since which the client waits for its turn.
    since: u64,
    /// Priorities and arrivals.
    requests: BTreeSet<(i32, u64)>,
}

/// A request in a queue. It leaves the queue when this is dropped.
#[derive(Debug)]
pub(crate) struct Place {
    queue: Arc<Queue>,
    arrival: u64,
    pub(crate) deadline_us: u64,
}

impl Queue {
    pub(crate) fn len(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }

    /// Returns whether a request was admitted and does not count as load yet.
    pub(crate) fn is_admitting(&self) -> bool {
        self.places.load(Ordering::Relaxed) > self.len()
    }

    /// Adds a request, unless its client has used its share of the places.
    pub(crate) fn join(
        self: &Arc<Self>,
        client: Client,
        priority: i32,
        deadline_us: u64,
        places: Limit,
    ) -> Option<Place> {
        let arrival = self.change(|order| {
            let has_place = order.shares.take(client.id, 1, places);
            has_place.then(|| order.insert(client, priority, deadline_us))
        })?;
        self.places.fetch_add(1, Ordering::Relaxed);
        Some(Place {
            queue: Arc::clone(self),
            arrival,
            deadline_us,
        })
    }

    /// Admits the first request.
    pub(crate) fn admit_first(&self) {
        if let Some(waker) = self.change(Order::remove_first) {
            waker.wake();
        }
    }

    /// Removes and wakes the requests whose deadline is not after `now_us`.
    pub(crate) fn expire(&self, now_us: u64) {
        let due = self.change(|order| {
            let next = || {
                let (arrival, entry) = order.waiting.first_key_value()?;
                order.remove(Some(*arrival).filter(|_| entry.deadline_us <= now_us)?)
            };
            std::iter::from_fn(next).collect::<Vec<_>>()
        });
        due.into_iter().for_each(Waker::wake);
    }

    /// Admits all requests, because the pool no longer exists.
    pub(super) fn admit_all(&self) {
        self.expire(u64::MAX);
    }

    fn change<T>(&self, change: impl FnOnce(&mut Order) -> T) -> T {
        let mut order = self.order.lock();
        let result = change(&mut order);
        self.len.store(order.waiting.len(), Ordering::Relaxed);
        result
    }
}

impl Order {
    fn insert(&mut self, client: Client, priority: i32, deadline_us: u64) -> u64 {
        self.clock += 1;
        let (arrival, priority) = (self.clock, priority.max(client.priority_min));
        let line = self.lines.entry(client.id).or_insert_with(|| Line {
            priority_min: client.priority_min,
            since: arrival,
            requests: BTreeSet::new(),
        });
        line.requests.insert((priority, arrival));
        let entry = Waiter {
            client: client.id,
            priority,
            deadline_us,
            waker: Waker::noop().clone(),
        };
        self.waiting.insert(arrival, entry);
        arrival
    }

    /// The most urgent request selects a class of clients. Of these, the one that has waited longest is next.
    fn remove_first(&mut self) -> Option<Waker> {
        let urgency = |line: &&Line| (line.requests.first().map(|first| first.0), line.since);
        let class = self.lines.values().min_by_key(urgency)?.priority_min;
        let peers = self.lines.values_mut();
        let line = peers
            .filter(|line| line.priority_min == class)
            .min_by_key(|line| line.since)?;
        self.clock += 1;
        line.since = self.clock;
        let (_, arrival) = *line.requests.first()?;
        self.remove(arrival)
    }

    fn remove(&mut self, arrival: u64) -> Option<Waker> {
        let entry = self.waiting.remove(&arrival)?;
        let line = self.lines.get_mut(&entry.client).expect("it has a request");
        line.requests.remove(&(entry.priority, arrival));
        if line.requests.is_empty() {
            self.lines.remove(&entry.client);
        }
        self.shares.release(entry.client, 1);
        Some(entry.waker)
    }
}

impl Place {
    /// Completes when the request is admitted, or its deadline has passed.
    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        match self.queue.order.lock().waiting.get_mut(&self.arrival) {
            Some(entry) => entry.waker.clone_from(cx.waker()),
            None => return Poll::Ready(()),
        }
        Poll::Pending
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.queue.change(|order| order.remove(self.arrival));
        self.queue.places.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Client = client(1, -9);
    const B: Client = client(2, -9);
    const LOW: Client = client(3, 0);

    const fn client(id: u64, priority_min: i32) -> Client {
        let mut client = Client::new(id);
        client.priority_min = priority_min;
        client
    }

    const fn places(amount: u64) -> Limit {
        Limit {
            amount,
            is_shared: true,
        }
    }

    fn has_left(place: &Place) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        place.poll(&mut cx).is_ready()
    }

    /// Returns the indexes of the requests in the order of their admission.
    fn admitted(requests: &[(Client, i32)]) -> Vec<usize> {
        let queue = Arc::new(Queue::default());
        let join =
            |&(client, priority): &_| queue.join(client, priority, 1, places(99)).expect("room");
        let mut waiting: Vec<_> = requests.iter().map(join).enumerate().collect();
        let next = || {
            queue.admit_first();
            let at = waiting.iter().position(|(_, place)| has_left(place))?;
            Some(waiting.remove(at).0)
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn urgent_requests_go_first_and_clients_take_turns() {
        assert_eq!(admitted(&[(A, 0), (A, 5), (A, -1), (A, 0)]), [2, 0, 3, 1]);
        let equal = [(A, 0), (A, 0), (A, 0), (B, 0), (B, 0)];
        assert_eq!(admitted(&equal), [0, 3, 1, 4, 2]);
    }

    #[test]
    fn a_claim_overtakes_only_clients_that_could_not_make_it() {
        assert_eq!(admitted(&[(A, -9), (A, -9), (B, 0), (B, 0)]), [0, 2, 1, 3]);
        assert_eq!(admitted(&[(LOW, -9), (A, -1), (A, -1)]), [1, 2, 0]);
        assert_eq!(admitted(&[(A, 1), (LOW, 0), (LOW, 0)]), [1, 2, 0]);
    }

    #[test]
    fn a_client_gets_its_share_of_the_places_until_its_deadlines() {
        let queue = Arc::new(Queue::default());
        let join = |client, deadline_us| queue.join(client, 0, deadline_us, places(4));
        let [first, second] = [10, 20].map(|deadline_us| join(A, deadline_us).expect("room"));
        assert!(join(A, 30).is_none() && join(B, 30).is_some());
        queue.expire(10);
        assert!(has_left(&first) && !has_left(&second) && join(A, 30).is_some());
        drop(second);
        assert_eq!((queue.len(), queue.order.lock().lines.len()), (0, 0));
    }

    #[test]
    fn an_admitted_request_is_noticed_until_it_gives_up_its_place() {
        let queue = Arc::new(Queue::default());
        let [first, _second] = [A, B].map(|client| queue.join(client, 0, 1, places(99)));
        assert!(!queue.is_admitting());
        queue.admit_first();
        assert!(queue.is_admitting());
        drop(first);
        assert!(!queue.is_admitting());
    }
}
