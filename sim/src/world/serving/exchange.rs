//! [`Exchange`]: one request at a real router. It makes the same calls as the proxy.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::id::WorkerId;
use covey_crdt::keyspace::Keyspace;
use covey_crdt::scope::Scope;
use covey_engine::Job;
use covey_prompt::{Api, Client, RequestKey};
use covey_router::{Decision, Dispatch, End, Failure, Lease, Rejection, Router};
use parking_lot::Mutex;

use super::clients::Clients;

/// Indexes of the waiting requests that their routers have woken.
pub(super) type Woken = Arc<Mutex<Vec<usize>>>;

/// A request between its arrival at a router and its end. Dropping it is a client that disconnects.
pub(super) struct Exchange {
    dispatch: Dispatch,
    lease: Option<Lease>,
    waiter: Arc<Waiter>,
    is_first_attempt: bool,
    key: RequestKey,
    /// Token IDs of the response.
    output: Vec<u32>,
}

struct Waiter {
    nth: usize,
    woken: Woken,
    /// Whether the request was woken since it was last polled.
    is_woken: AtomicBool,
}

impl Wake for Waiter {
    fn wake(self: Arc<Self>) {
        let mut woken = self.woken.lock();
        woken.push(self.nth);
        self.is_woken.store(true, Ordering::Relaxed);
    }
}

impl Exchange {
    /// Passes a completion whose prompt consists of token IDs to a router.
    pub(super) fn new(
        router: &Arc<Router>,
        keyspace: &Arc<Keyspace>,
        nth: usize,
        clients: &Clients,
        job: &Job,
        woken: &Woken,
    ) -> Self {
        let (request, tokens) = (clients.request(nth), job.token_ids());
        let (prompt, output) = tokens.split_at(job.prompt_tokens() as usize);
        let key = RequestKey::of_tokens(keyspace, &HashKey::ZERO, Scope::default(), prompt);
        let mut routed = covey_prompt::Request::hashed(key.clone());
        routed.api = Some(Api::Completions);
        routed.is_stream = true;
        routed.session = request.session;
        routed.client = Client::new(request.client);
        routed.client.is_alone = !clients.has_several_keys;
        let waiter = Waiter {
            nth,
            woken: Arc::clone(woken),
            is_woken: AtomicBool::new(false),
        };
        Self {
            dispatch: router.dispatch(routed),
            lease: None,
            waiter: Arc::new(waiter),
            is_first_attempt: true,
            key,
            output: output.to_vec(),
        }
    }

    /// Returns whether the request has no worker.
    pub(super) const fn is_waiting(&self) -> bool {
        self.lease.is_none()
    }

    /// Returns whether the router has ended the wait of the request, which has not continued yet.
    pub(super) fn is_woken(&self) -> bool {
        self.waiter.is_woken.load(Ordering::Relaxed)
    }

    /// Returns whether no worker has failed the request.
    pub(super) const fn is_first_attempt(&self) -> bool {
        self.is_first_attempt
    }

    /// Returns the decision for its present worker.
    pub(super) fn decision(&self) -> Option<&Decision> {
        self.lease.as_ref().map(|lease| &**lease.decision())
    }

    /// Returns the selected worker, unless the request waits.
    pub(super) fn select(&mut self) -> Poll<Result<WorkerId, Rejection>> {
        self.waiter.is_woken.store(false, Ordering::Relaxed);
        let waker = Waker::from(Arc::clone(&self.waiter));
        let polled = self.dispatch.poll_lease(&mut Context::from_waker(&waker));
        polled.map_ok(|lease| self.lease.insert(lease).worker().id().clone())
    }

    /// Records that the worker did not take the request. Returns whether it goes to another one.
    pub(super) fn retry(&mut self, failure: Failure) -> bool {
        let lease = self.lease.take().expect("the attempt has a worker");
        self.is_first_attempt = false;
        self.dispatch.retry(lease, failure)
    }

    /// Records that the connection has broken, if that is before the commit point. Returns whether the request goes to
    /// another worker.
    pub(super) fn retry_broken(&mut self) -> bool {
        let has_no_output = self.lease.as_ref().is_some_and(|it| !it.has_first_token());
        has_no_output && self.retry(Failure::Broken)
    }

    /// Returns the blocks of the prompt and the response.
    pub(super) fn chain(&self) -> Arc<[BlockHash]> {
        self.key.extended_by(&self.output)
    }

    pub(super) fn first_token(&mut self) {
        if let Some(lease) = &mut self.lease {
            lease.responded(200);
            lease.first_token();
        }
    }

    /// Passes the end of the response to the router: the generated tokens and the usage.
    pub(super) fn complete(mut self, cached_tokens: u32) {
        let Some(mut lease) = self.lease.take() else {
            return;
        };
        let mut body = String::from(r#"{"choices":[{"index":0,"token_ids":["#);
        for id in &self.output {
            let _ = write!(body, "{id},");
        }
        body.pop();
        let _ = write!(
            body,
            r#"]}}],"usage":{{"prompt_tokens":{},"completion_tokens":{},"prompt_tokens_details":{{"cached_tokens":{cached_tokens}}}}}}}"#,
            self.key.prompt_tokens(),
            self.output.len(),
        );
        lease.read(body.as_bytes(), true);
        lease.finish(End::Completed);
    }

    /// Records that the connection to the worker has broken.
    pub(super) fn fail(mut self) {
        if let Some(lease) = self.lease.take() {
            lease.finish(End::Failed);
        }
    }
}
