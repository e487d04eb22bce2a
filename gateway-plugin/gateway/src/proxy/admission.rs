//! Requests that wait in the gateway because requests already wait in every engine.
//!
//! A request that waits here goes to the first worker that is free, and urgent requests overtake others. In the queue of an engine,
//! it would be bound to that engine. Clients with different API keys take turns.
//!
//! Not here: which workers are full (`covey::router`), the maximum number of requests (`counters`).

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use crate::app::gateway::Gateway;

/// Pause between two checks of the workers while requests wait. The gateway is not notified when requests of other gateways end.
const CHECK_PAUSE: Duration = Duration::from_millis(20);

/// Position in the queue: priority, then turn, then order of arrival.
type Position = (i32, u64, u64);

#[derive(Debug, Default)]
struct Queue {
    waiting: BTreeMap<Position, oneshot::Sender<()>>,
    /// Turn of the last request of each client, by priority.
    turns: HashMap<(i32, u64), u64>,
    arrivals: u64,
}

impl Queue {
    /// Adds a request. The requests of one client have consecutive turns, so that those of other clients go between them.
    fn join(&mut self, priority: i32, client: u64, admit: oneshot::Sender<()>) -> Position {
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
        self.waiting.insert(position, admit);
        position
    }

    fn next(&mut self) -> Option<oneshot::Sender<()>> {
        self.waiting.pop_first().map(|(_, admit)| admit)
    }
}

/// The queue.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    queue: Mutex<Queue>,
    length: AtomicU64,
    joined: Notify,
}

/// A request in the queue. It leaves the queue when this is dropped.
struct Waiting<'a> {
    admission: &'a Admission,
    position: Position,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.admission
            .change(|queue| queue.waiting.remove(&self.position));
    }
}

impl Admission {
    /// Returns the number of waiting requests.
    pub(crate) fn len(&self) -> u64 {
        self.length.load(Ordering::Relaxed)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut queue);
        if queue.waiting.is_empty() {
            queue.turns.clear();
        }
        self.length
            .store(queue.waiting.len() as u64, Ordering::Relaxed);
        result
    }

    /// Waits until a worker can take the request. Lower priorities go first. Returns the waiting time.
    pub(crate) async fn enter(&self, gateway: &Gateway, priority: i32, client: u64) -> Duration {
        if self.len() == 0 && !gateway.plugin().is_full() {
            return Duration::ZERO;
        }
        let start = Instant::now();
        let (admit, admitted) = oneshot::channel();
        let position = self.change(|queue| queue.join(priority, client, admit));
        let _waiting = Waiting {
            admission: self,
            position,
        };
        self.joined.notify_one();
        // The sender is dropped only after it was used.
        let _ = admitted.await;
        start.elapsed()
    }

    /// Admits the next request if a worker can take it. Call this when a request has ended, and when an admitted request counts as
    /// load of its worker, so that the decision about the next one includes it.
    pub(crate) fn admit(&self, gateway: &Gateway) {
        while self.len() > 0 && !gateway.plugin().is_full() {
            // A client that disconnected does not need its turn.
            if self
                .change(Queue::next)
                .is_none_or(|admit| admit.send(()).is_ok())
            {
                return;
            }
        }
    }
}

/// Admits requests as workers of other gateways' requests become free, and requests reports of the engines while requests wait.
pub(crate) async fn watch(gateway: Arc<Gateway>) {
    loop {
        gateway.admission().joined.notified().await;
        while gateway.admission().len() > 0 {
            gateway
                .workers()
                .all()
                .iter()
                .for_each(|worker| worker.request_report());
            sleep(CHECK_PAUSE).await;
            gateway.admission().admit(&gateway);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_take_turns_and_urgent_requests_go_first() {
        let mut queue = Queue::default();
        let mut join = |priority, client| queue.join(priority, client, oneshot::channel().0).2;
        let order = [(0, 1), (0, 1), (0, 1), (0, 2), (0, 2), (-1, 1), (0, 3)]
            .map(|(priority, client)| join(priority, client));
        let mut left = Vec::new();
        while let Some(((_, _, arrival), _)) = queue.waiting.pop_first() {
            left.push(arrival);
        }
        let [a1, a2, a3, b1, b2, urgent, c1] = order;
        assert_eq!(left, [urgent, a1, b1, c1, a2, b2, a3]);
    }
}
