//! [`Exchange`]: one request at a real router. It makes the same calls as the proxy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::id::{ModelName, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::scope::Scope;
use covey_prompt::{Api, Client, Request, RequestKey};
use covey_router::{Decision, Dispatch, End, Failure, Lease, Rejection, Router};
use parking_lot::Mutex;

use super::super::Served;
use super::clients::{Clients, Sent};

/// Indexes of the waiting requests that their routers have woken.
pub(super) type Woken = Arc<Mutex<Vec<usize>>>;

/// A request between its arrival at a router and its end. Dropping it is a client that disconnects.
pub(super) struct Exchange {
    dispatch: Dispatch,
    lease: Option<Lease>,
    /// The lease of the worker that computes the prompt for a decode worker.
    prefill: Option<Lease>,
    /// Its decision, once it has done that.
    pub(super) prefill_decision: Option<Arc<Decision>>,
    waiter: Arc<Waiter>,
    is_first_attempt: bool,
    response: Response,
}

/// What a worker generates.
enum Response {
    Text(Vec<u8>),
    TokenIds(Vec<u32>),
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
    /// Passes a completion to a router. With `has_tokenizer`, the router also learns the tokens of a text.
    pub(super) fn new(
        router: &Arc<Router>,
        nth: usize,
        sent: &Sent,
        clients: &Clients,
        has_tokenizer: bool,
        woken: &Woken,
    ) -> Self {
        let (request, plan, block_tokens) =
            (&sent.request, clients.plan(sent), clients.block_tokens);
        let job = request.job(sent.served as u64, block_tokens);
        let key = || token_key(&plan.model, block_tokens, &job.prompt());
        let (mut routed, response) = match plan.bytes_per_token {
            Some(bytes_per_token) => {
                let (prompt, response) =
                    request.text(sent.served as u64, block_tokens, bytes_per_token);
                let head = format!(r#"{{"model":{},"prompt":""#, serde_json::json!(plan.model));
                let body = [head.as_bytes(), &prompt, br#""}"#].concat();
                let mut routed = router.read(Some(Api::Completions), &body);
                // A gateway sees this in the messages of a chat.
                routed.prompt.is_first_turn = !request.is_followup;
                if has_tokenizer {
                    routed.prompt.set_engine_key(key());
                }
                (routed, Response::Text(response))
            }
            None => {
                let mut routed = Request::hashed(key());
                (routed.api, routed.model) = (Some(Api::Completions), Some(plan.model.clone()));
                (routed, Response::TokenIds(job.answer().into_owned()))
            }
        };
        routed.is_stream = sent.is_stream;
        routed.session = request.session;
        routed.priority = plan.priority;
        routed.client = Client::new(request.client);
        routed.client.weight = plan.weight.unwrap_or(1.0);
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
            prefill: None,
            prefill_decision: None,
            response,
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

    /// Returns the worker that computes the prompt, unless the selected one does that itself.
    pub(super) fn select_prefill(&mut self) -> Option<WorkerId> {
        // A decode worker of vLLM can do without one, so there is no rejection.
        self.prefill = self.dispatch.prefill(self.lease.as_mut()?).ok()?;
        self.prefill
            .as_ref()
            .map(|lease| lease.worker().id().clone())
    }

    /// Records that the prefill worker has failed. Returns whether the request can continue.
    pub(super) fn fail_prefill(&mut self, failure: Failure) -> bool {
        let mut lease = self
            .prefill
            .take()
            .expect("the attempt has a prefill worker");
        if let Failure::Status(status) = failure {
            lease.responded(status);
        }
        if failure == Failure::Unreachable {
            lease.unreachable();
        } else {
            lease.finish(End::Failed);
        }
        self.dispatch.prefill_failed(failure)
    }

    /// Passes the response of the prefill worker to the router.
    pub(super) fn complete_prefill(&mut self, served: &Served) {
        if let Some(lease) = self.prefill.take() {
            self.prefill_decision = Some(Arc::clone(lease.decision()));
            complete(
                lease,
                r#""text":"x""#,
                &Served {
                    output_tokens: 1,
                    ..*served
                },
            );
        }
    }

    /// Returns the hashes by which the router places the prompt.
    pub(super) fn key(&self) -> &RequestKey {
        &self.dispatch.request().prompt.key
    }

    /// Returns the blocks of the prompt and the response.
    pub(super) fn chain(&self) -> Arc<[BlockHash]> {
        match &self.response {
            Response::Text(text) => self.key().extended(text),
            Response::TokenIds(ids) => self.key().extended_by(ids),
        }
    }

    pub(super) fn first_token(&mut self) {
        if let Some(lease) = &mut self.lease {
            lease.responded(200);
            lease.first_token();
        }
    }

    /// Passes the end of the response to the router: the output and the usage.
    pub(super) fn complete(mut self, served: &Served) {
        let output = match &self.response {
            Response::Text(text) => format!(r#""text":"{}""#, String::from_utf8_lossy(text)),
            Response::TokenIds(ids) => format!(r#""token_ids":{ids:?}"#),
        };
        if let Some(lease) = self.lease.take() {
            complete(lease, &output, served);
        }
    }

    /// Records that the connection to the worker has broken.
    pub(super) fn fail(mut self) {
        if let Some(lease) = self.lease.take() {
            lease.finish(End::Failed);
        }
    }
}

/// Returns the hashes by which KV events name these tokens.
pub(super) fn token_key(model: &str, block_tokens: u32, tokens: &[u32]) -> RequestKey {
    let model = ModelName::new(model).expect("the plan is checked");
    let keyspace = Keyspace::new(model, Unit::Tokens, block_tokens, HashKey::ZERO.id());
    let keyspace = Arc::new(keyspace.expect("a workload has a valid block size"));
    RequestKey::of_tokens(&keyspace, &HashKey::ZERO, Scope::default(), tokens)
}

fn complete(mut lease: Lease, output: &str, served: &Served) {
    let body = format!(
        r#"{{"choices":[{{"index":0,{output}}}],"usage":{{"prompt_tokens":{},"completion_tokens":{},"prompt_tokens_details":{{"cached_tokens":{}}}}}}}"#,
        served.prompt_tokens, served.output_tokens, served.cached_tokens,
    );
    lease.responded(200);
    lease.read(body.as_bytes(), true);
    lease.finish(End::Completed);
}
