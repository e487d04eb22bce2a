//! [`Queue`]: the requests that wait for a pool whose engines are all full, in the order in which they are admitted.
//!
//! Lower priorities go first, and clients take turns. When a request has to wait is decided in
//! `router::admission`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

/// Priority, then turn, then order of arrival.
type Position = (i32, u64, u64);

/// The queue of one pool.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    order: Mutex<Order>,
    /// Lets requests pass an empty queue without the lock.
    len: AtomicUsize,
}

#[derive(Debug, Default)]
struct Order {
    waiting: BTreeMap<Position, Waker>,
    /// Turn of the last waiting request of each priority and client.
    turns: HashMap<(i32, u64), u64>,
    arrivals: u64,
}

/// A request in a queue. It leaves the queue when this is dropped.
#[derive(Debug)]
pub(crate) struct Place {
    queue: Arc<Queue>,
    position: Position,
    client: u64,
}

impl Queue {
    pub(crate) fn len(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }

    /// Adds a request, unless `len_max` requests wait.
    pub(crate) fn join(
        self: &Arc<Self>,
        priority: i32,
        client: u64,
        len_max: usize,
    ) -> Option<Place> {
        let position = self.change(|order| {
            (order.waiting.len() < len_max).then(|| order.join(priority, client))
        })?;
        Some(Place {
            queue: Arc::clone(self),
            position,
            client,
        })
    }

    /// Admits the first request.
    pub(crate) fn admit_first(&self) {
        if let Some((_, waker)) = self.change(|order| order.waiting.pop_first()) {
            waker.wake();
        }
    }

    /// Admits all requests, because the pool no longer exists.
    pub(super) fn admit_all(&self) {
        self.change(|order| std::mem::take(&mut order.waiting))
            .into_values()
            .for_each(Waker::wake);
    }

    fn change<T>(&self, change: impl FnOnce(&mut Order) -> T) -> T {
        let mut order = self.order.lock();
        let result = change(&mut order);
        if order.waiting.is_empty() {
            order.turns.clear();
        }
        self.len.store(order.waiting.len(), Ordering::Relaxed);
        result
    }
}

impl Order {
    /// The requests of one client have consecutive turns, so that those of other clients go between them.
    fn join(&mut self, priority: i32, client: u64) -> Position {
        let first = self
            .waiting
            .range((priority, 0, 0)..)
            .next()
            .filter(|((of, _, _), _)| *of == priority);
        let current = first.map_or(0, |((_, turn, _), _)| *turn);
        let turn = self
            .turns
            .get(&(priority, client))
            .map_or(current, |last| current.max(last + 1));
        self.turns.insert((priority, client), turn);
        self.arrivals += 1;
        let position = (priority, turn, self.arrivals);
        self.waiting.insert(position, Waker::noop().clone());
        position
    }
}

impl Place {
    /// Completes when the request is admitted.
    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        match self.queue.order.lock().waiting.get_mut(&self.position) {
            Some(waker) => waker.clone_from(cx.waker()),
            None => return Poll::Ready(()),
        }
        Poll::Pending
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let (priority, turn, _) = self.position;
        self.queue.change(|order| {
            order.waiting.remove(&self.position);
            // Clients choose their priorities, so the turns must not outlast the requests.
            if order.turns.get(&(priority, self.client)) == Some(&turn) {
                order.turns.remove(&(priority, self.client));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the indexes of the requests, each a priority and a client, in the order of their admission.
    fn admitted(requests: &[(i32, u64)]) -> Vec<usize> {
        let queue = Arc::new(Queue::default());
        let join = |(at, (priority, client)): (usize, &(i32, u64))| {
            (at, queue.join(*priority, *client, 99))
        };
        let mut places: Vec<_> = requests.iter().enumerate().map(join).collect();
        let is_admitted = |place: &Place| {
            place
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_ready()
        };
        let mut next = || {
            queue.admit_first();
            let at = places
                .iter()
                .position(|(_, place)| place.as_ref().is_some_and(is_admitted))?;
            Some(places.remove(at).0)
        };
        std::iter::from_fn(&mut next).collect()
    }

    #[test]
    fn urgent_requests_go_first_and_clients_take_turns() {
        assert_eq!(admitted(&[(0, 1), (5, 1), (-1, 1), (0, 1)]), [2, 0, 3, 1]);
        assert_eq!(
            admitted(&[(0, 1), (0, 1), (0, 1), (0, 2), (0, 2)]),
            [0, 3, 1, 4, 2]
        );
    }

    #[test]
    fn the_queue_is_bounded_and_a_dropped_request_frees_its_place() {
        let queue = Arc::new(Queue::default());
        let _first = queue.join(0, 0, 2).expect("room");
        for priority in 1..100 {
            let _second = queue.join(priority, 0, 2).expect("room");
            assert!(queue.join(0, 0, 2).is_none());
        }
        assert_eq!((queue.len(), queue.order.lock().turns.len()), (1, 1));
    }
}
