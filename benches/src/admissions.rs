//! Benchmarks admission control in a saturated pool: a request ends, and the head of the queue takes over its slot.
//!
//! A queued request is a [`Dispatch`]. Once admitted, it becomes a [`Lease`], which holds a worker slot until dropped.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use covey_router::{Clock, Config, Dispatch, Lease, Router, WorkerSpec};

use crate::decisions::keyspace;
use crate::gateway::worker_id;

/// A pool in which every worker is at its concurrency limit, with a queue of constant length.
pub(crate) struct Admissions {
    router: Arc<Router>,
    running: VecDeque<Lease>,
    waiting: VecDeque<Dispatch>,
}

impl Admissions {
    /// Creates a pool of workers with four slots each, and submits requests until `queue_length` of them are waiting.
    pub(crate) fn new(workers: usize, queue_length: usize) -> Self {
        let config = Config::new((0..workers).map(worker_spec).collect());
        let router = Router::new(config, 1, Clock::new(|| covey_router::Instant::ZERO))
            .expect("the router settings should be valid");
        let mut pool = Self {
            router,
            running: VecDeque::new(),
            waiting: VecDeque::new(),
        };

        while pool.waiting.len() < queue_length {
            pool.submit();
        }

        // The initial requests are spread unevenly, so ending one may not free a slot. Replace them all to reach a
        // steady state.
        for _ in 0..pool.running.len() {
            pool.admit_one();
        }
        pool
    }

    /// Ends the oldest running requests until the head of the queue is admitted, then refills the queue.
    pub(crate) fn admit_one(&mut self) {
        let mut head = self
            .waiting
            .pop_front()
            .expect("a request should be waiting");
        let lease = loop {
            match poll(&mut head) {
                Poll::Ready(lease) => break lease,
                Poll::Pending => drop(
                    self.running
                        .pop_front()
                        .expect("a request should be running"),
                ),
            }
        };
        self.running.push_back(lease);

        self.submit();
    }

    /// Submits a minimal request, which either starts or joins the queue.
    fn submit(&mut self) {
        let request = self
            .router
            .read(Some(covey_prompt::Api::Completions), br#"{"prompt":"a"}"#);
        let mut dispatch = self.router.dispatch(request);

        match poll(&mut dispatch) {
            Poll::Ready(lease) => self.running.push_back(lease),
            Poll::Pending => self.waiting.push_back(dispatch),
        }
    }
}

fn worker_spec(index: usize) -> WorkerSpec {
    let mut spec = WorkerSpec::new(worker_id(index));
    spec.models = vec![keyspace(0).model.clone()];
    spec.slots = Some(4);
    spec
}

fn poll(dispatch: &mut Dispatch) -> Poll<Lease> {
    dispatch
        .poll_lease(&mut Context::from_waker(Waker::noop()))
        .map(|lease| lease.expect("the queue should not be full"))
}
