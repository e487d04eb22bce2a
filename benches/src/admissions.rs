//! Admissions to a full pool: a request ends, and the first waiting one gets its slot.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use covey_router::{Clock, Config, Dispatch, Lease, Router, WorkerSpec};

use crate::decisions::{keyspace, worker};

/// A pool whose slots are all taken.
pub(crate) struct Admissions {
    router: std::sync::Arc<Router>,
    running: VecDeque<Lease>,
    waiting: VecDeque<Dispatch>,
}

impl Admissions {
    pub(crate) fn new(workers: usize, waiting: usize) -> Self {
        let spec = |no| {
            let mut spec = WorkerSpec::new(worker(no));
            (spec.models, spec.slots) = (vec![keyspace(0).model.clone()], 4.try_into().ok());
            spec
        };
        let config = Config::new((0..workers).map(spec).collect());
        let router = Router::new(config, 1, Clock::new(|| 0)).expect("valid settings");
        let mut pool = Self {
            router,
            running: VecDeque::new(),
            waiting: VecDeque::new(),
        };
        while pool.waiting.len() < waiting {
            pool.arrive();
        }
        // The first requests were not spread evenly, so the end of one of them may free no slot.
        (0..pool.running.len()).for_each(|_| pool.admit_one());
        pool
    }

    /// Ends requests until the first waiting one has a worker. A new one takes its place in the queue.
    pub(crate) fn admit_one(&mut self) {
        let mut first = self.waiting.pop_front().expect("requests wait");
        loop {
            match poll(&mut first) {
                Poll::Ready(lease) => break self.running.push_back(lease),
                Poll::Pending => drop(self.running.pop_front().expect("requests run")),
            }
        }
        self.arrive();
    }

    fn arrive(&mut self) {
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

fn poll(dispatch: &mut Dispatch) -> Poll<Lease> {
    dispatch
        .poll_lease(&mut Context::from_waker(Waker::noop()))
        .map(|lease| lease.expect("the queue has a place"))
}
