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

/// Bounds of the number of admissions over which their interval is averaged.
const INTERVALS_MIN: u64 = 4;
const INTERVALS_MAX: u64 = 256;
/// Time without a queue after which that average is out of date, in microseconds.
const INTERVALS_AGE_US_MAX: u64 = 60_000_000;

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
    intervals: Intervals,
}

/// The times between admissions while requests waited. They include all that slows this queue down, also the requests
/// of other gateways.
#[derive(Debug, Default)]
struct Intervals {
    mean_us: f64,
    count: u64,
    last_admission_us: u64,
    /// Whether requests have waited ever since.
    is_open: bool,
}

impl Intervals {
    fn is_outdated(&self, now_us: u64) -> bool {
        !self.is_open && now_us > self.last_admission_us + INTERVALS_AGE_US_MAX
    }

    fn record_admission(&mut self, now_us: u64) {
        if self.is_outdated(now_us) {
            self.count = 0;
        } else if self.is_open {
            self.count = (self.count + 1).min(INTERVALS_MAX);
            let interval_us = now_us.saturating_sub(self.last_admission_us) as f64;
            self.mean_us += (interval_us - self.mean_us) / self.count as f64;
        }
        (self.last_admission_us, self.is_open) = (now_us, true);
    }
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
    pub(crate) fn admit_first(&self, now_us: u64) {
        let admit = |order: &mut Order| {
            let waker = order.remove_first()?;
            order.intervals.record_admission(now_us);
            Some(waker)
        };
        if let Some(waker) = self.change(admit) {
            waker.wake();
        }
    }

    /// Returns the mean time between two admissions; `None` if there were too few. `in_flight` are this gateway's
    /// requests at the workers. They can end in waves, so the mean must cover all of them.
    pub(crate) fn admission_interval_us(&self, in_flight: u64, now_us: u64) -> Option<u64> {
        let intervals = &self.order.lock().intervals;
        let is_known = intervals.count >= in_flight.clamp(INTERVALS_MIN, INTERVALS_MAX);
        (is_known && !intervals.is_outdated(now_us)).then_some(intervals.mean_us as u64)
    }

    /// Returns the number of waiting requests that would certainly be admitted before a new one. A client is not charged
    /// with the whole line of another one, because they take turns (I14).
    pub(crate) fn ahead(&self, client: Client, priority: i32) -> usize {
        let (order, priority) = (self.order.lock(), priority.max(client.priority_min));
        let own = order.lines.get(&client.id);
        let own = own.map_or(0, |line| line.up_to(priority));
        let ahead = |line: &Line| {
            if line.priority_min == client.priority_min {
                line.requests.len().min(own)
            } else {
                priority.checked_sub(1).map_or(0, |more| line.up_to(more))
            }
        };
        order.lines.values().map(ahead).sum()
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
        order.intervals.is_open &= !order.waiting.is_empty();
        self.len.store(order.waiting.len(), Ordering::Relaxed);
        result
    }
}

impl Line {
    /// Returns the number of its requests that have this priority, or a more urgent one.
    fn up_to(&self, priority: i32) -> usize {
        match self.requests.last() {
            // Most lines have one priority, and can be long.
            Some((last, _)) if *last <= priority => self.requests.len(),
            Some(_) | None => self.requests.range(..=(priority, u64::MAX)).count(),
        }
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
            queue.admit_first(0);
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
    fn the_expected_wait_follows_the_admissions_and_the_turns() {
        let queue = Arc::new(Queue::default());
        let join = |_| queue.join(A, -1, u64::MAX, places(99)).expect("room");
        let waiting: Vec<_> = (0..25).map(join).collect();
        for nth in 1..=5 {
            assert_eq!(queue.admission_interval_us(2, nth * 100), None);
            queue.admit_first(nth * 100);
        }
        assert_eq!(queue.admission_interval_us(2, 500), Some(100));
        assert_eq!(queue.admission_interval_us(8, 500), None);
        let ahead = [(A, -1), (A, -2), (B, 0), (LOW, 0)].map(|it| queue.ahead(it.0, it.1));
        assert_eq!(ahead, [20, 0, 0, 20]);
        drop(waiting);
        assert_eq!(
            queue.admission_interval_us(2, 501 + INTERVALS_AGE_US_MAX),
            None
        );
    }

    #[test]
    fn an_admitted_request_is_noticed_until_it_gives_up_its_place() {
        let queue = Arc::new(Queue::default());
        let [first, _second] = [A, B].map(|client| queue.join(client, 0, 1, places(99)));
        assert!(!queue.is_admitting());
        queue.admit_first(0);
        assert!(queue.is_admitting());
        drop(first);
        assert!(!queue.is_admitting());
    }
}
