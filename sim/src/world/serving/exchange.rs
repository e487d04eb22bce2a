//! Drives one request through a real router, making the same calls as the HTTP proxy.
//!
//! The router grants a [`Lease`] for each selected worker, which counts the request as load until it ends. With
//! prefill/decode (P/D) disaggregation, a request holds a second lease for its prefill worker. There is no async
//! runtime: a waker adds the request to a shared list, and the simulator polls it again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::id::{ModelName, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::scope::Scope;
use covey_prompt::{Api, Request, RequestKey, Tenant};
use covey_router::{Decision, Dispatch, End, Failure, Lease, Rejection, Router};
use parking_lot::Mutex;

use super::super::Served;
use super::clients::{Clients, Sent};

/// The IDs of waiting requests that are ready to be polled again.
pub(super) type Woken = Arc<Mutex<Vec<usize>>>;

/// A request's state at its router. Dropping it simulates a client disconnect.
pub(super) struct Exchange {
    dispatch: Dispatch,
    lease: Option<Lease>,
    /// The prefill worker's lease, while a disaggregated prefill is running.
    prefill: Option<Lease>,
    /// The routing decision for the prefill worker, once the prefill has completed.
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

/// A request's waker.
struct Waiter {
    request_id: usize,
    woken: Woken,
    /// Whether the request was woken since it was last polled.
    is_woken: AtomicBool,
}

impl Wake for Waiter {
    fn wake(self: Arc<Self>) {
        let mut woken = self.woken.lock();
        woken.push(self.request_id);
        self.is_woken.store(true, Ordering::Relaxed);
    }
}

impl Exchange {
    /// Submits a completion request to a router. The prompt is sent as text if the workload sets `bytes_per_token`, and
    /// as token IDs otherwise. With `has_tokenizer`, a text prompt also gets its token hashes.
    pub(super) fn new(
        router: &Arc<Router>,
        request_id: usize,
        sent: &Sent,
        clients: &Clients,
        has_tokenizer: bool,
        woken: &Woken,
    ) -> Self {
        let request = &sent.request;
        let plan = clients.plan(sent);
        let block_tokens = clients.block_tokens;
        let job = request.job(sent.served as u64, block_tokens);
        let hash_tokens = || token_key(&plan.model, block_tokens, &job.prompt());

        let (mut routed, response) = match plan.bytes_per_token {
            Some(bytes_per_token) => {
                let (prompt, response) =
                    request.text(sent.served as u64, block_tokens, bytes_per_token);
                let head = format!(r#"{{"model":{},"prompt":""#, serde_json::json!(plan.model));
                let body = [head.as_bytes(), &prompt, br#""}"#].concat();
                let mut routed = router.read(Some(Api::Completions), &body);

                // A real gateway infers this from the chat messages.
                routed.prompt.is_first_turn = !request.is_followup;
                if has_tokenizer {
                    routed.prompt.set_engine_key(hash_tokens());
                }
                (routed, Response::Text(response))
            }
            None => {
                let mut routed = Request::hashed(hash_tokens());
                routed.api = Some(Api::Completions);
                routed.model = Some(plan.model.clone());
                (routed, Response::TokenIds(job.response().into_owned()))
            }
        };

        routed.is_stream = sent.is_stream;
        routed.session = request.session;
        routed.priority = plan.priority;
        routed.tenant = Tenant::new(request.tenant);
        routed.tenant.weight = plan.weight.unwrap_or(1.0);
        routed.tenant.is_single_tenant = !clients.is_multi_tenant;

        let waiter = Waiter {
            request_id,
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

    /// Returns whether the request is still waiting for a worker.
    pub(super) const fn is_waiting(&self) -> bool {
        self.lease.is_none()
    }

    /// Returns whether the router woke the request since it was last polled.
    pub(super) fn is_woken(&self) -> bool {
        self.waiter.is_woken.load(Ordering::Relaxed)
    }

    /// Returns whether no worker has failed the request.
    pub(super) const fn is_first_attempt(&self) -> bool {
        self.is_first_attempt
    }

    /// Returns the routing decision for the current worker.
    pub(super) fn decision(&self) -> Option<&Decision> {
        self.lease.as_ref().map(|lease| &**lease.decision())
    }

    /// Polls the router for a worker, and keeps the lease if one is granted.
    pub(super) fn select(&mut self) -> Poll<Result<WorkerId, Rejection>> {
        self.waiter.is_woken.store(false, Ordering::Relaxed);
        let waker = Waker::from(Arc::clone(&self.waiter));
        let polled = self.dispatch.poll_lease(&mut Context::from_waker(&waker));
        polled.map_ok(|lease| self.lease.insert(lease).worker().id().clone())
    }

    /// Reports a failed attempt. Returns whether the router will retry the request.
    pub(super) fn retry(&mut self, failure: Failure) -> bool {
        let lease = self
            .lease
            .take()
            .expect("the attempt should hold a worker lease");
        self.is_first_attempt = false;
        self.dispatch.retry(lease, failure)
    }

    /// Selects a prefill worker. Returns `None` if the decode worker should compute the prompt itself.
    pub(super) fn select_prefill(&mut self) -> Option<WorkerId> {
        // A vLLM decode worker can prefill locally, so the request is not rejected if no prefill worker is available.
        self.prefill = self.dispatch.prefill(self.lease.as_mut()?).ok()?;
        self.prefill
            .as_ref()
            .map(|lease| lease.worker().id().clone())
    }

    /// Releases the prefill lease after a failure. Returns whether the request can continue.
    pub(super) fn fail_prefill(&mut self, failure: Failure) -> bool {
        let mut lease = self
            .prefill
            .take()
            .expect("the attempt should have a prefill worker");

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

    /// Reports a successful prefill to the router, as a response with one output token.
    pub(super) fn complete_prefill(&mut self, served: &Served) {
        let Some(lease) = self.prefill.take() else {
            return;
        };
        self.prefill_decision = Some(Arc::clone(lease.decision()));

        let usage = Served {
            output_tokens: 1,
            ..*served
        };
        complete(lease, r#""text":"x""#, &usage);
    }

    /// Returns the prompt hashes that the router uses for cache-aware routing.
    pub(super) fn key(&self) -> &RequestKey {
        &self.dispatch.request().prompt.key
    }

    /// Returns the block hashes of the prompt followed by the response.
    pub(super) fn chain(&self) -> Arc<[BlockHash]> {
        match &self.response {
            Response::Text(text) => self.key().extended(text),
            Response::TokenIds(ids) => self.key().extended_by(ids),
        }
    }

    /// Reports the first streamed token to the router.
    pub(super) fn first_token(&mut self) {
        if let Some(lease) = &mut self.lease {
            lease.responded(200);
            lease.first_token();
        }
    }

    /// Reports the finished response and its token usage to the router.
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

/// Hashes tokens the same way as the blocks in KV events.
pub(super) fn token_key(model: &str, block_tokens: u32, tokens: &[u32]) -> RequestKey {
    let model =
        ModelName::new(model).expect("model names should have been validated with the plan");
    let keyspace = Keyspace::new(model, Unit::Tokens, block_tokens, HashKey::ZERO.id());
    let keyspace = Arc::new(keyspace.expect("the workload's block size should be valid"));
    RequestKey::from_tokens(&keyspace, &HashKey::ZERO, Scope::default(), tokens)
}

/// Feeds an OpenAI-style response body to a lease and finishes it. `output` is the JSON field with the generated
/// output.
fn complete(mut lease: Lease, output: &str, served: &Served) {
    let body = format!(
        r#"{{"choices":[{{"index":0,{output}}}],"usage":{{"prompt_tokens":{},"completion_tokens":{},"prompt_tokens_details":{{"cached_tokens":{}}}}}}}"#,
        served.prompt_tokens, served.output_tokens, served.cached_tokens,
    );
    lease.responded(200);
    lease.read(body.as_bytes(), true);
    lease.finish(End::Completed);
}
