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
use covey_prompt::{Api, Completion, Request, RequestKey, Tenant, Work};
use covey_router::workers::Worker;
use covey_router::{
    Decision, Dispatch, End, Failure, Instant, Lease, LimitReached, Rejection, Router,
};
use covey_status::own::FinishedRequest;
use parking_lot::Mutex;

use super::clients::{Clients, Sent};
use super::response::{Response, UsageDetail};
use super::served::Served;
use crate::scenario::EnginePlan;
use crate::workload::{RequestForm, chat_body};

/// The IDs of waiting requests that are ready to be polled again.
pub(crate) type Woken = Arc<Mutex<Vec<usize>>>;

/// A request's state at its router. Dropping it simulates a client disconnect.
pub(crate) struct Exchange {
    /// A gateway that shuts down keeps ticking for as long as an exchange holds its router.
    router: Arc<Router>,
    dispatch: Dispatch,
    lease: Option<Lease>,
    /// The prefill worker's lease, while a disaggregated prefill is running.
    prefill: Option<Lease>,
    /// The routing decision for the prefill worker, once the prefill has completed.
    pub(crate) prefill_decision: Option<Arc<Decision>>,
    waiter: Arc<Waiter>,
    is_first_attempt: bool,
    /// Whether a worker has answered that the request is invalid.
    pub(crate) has_client_error: bool,
    /// The HTTP status of the router's rejection, if it has rejected the request.
    rejection_status: Option<u16>,
    response: Response,
    /// Whether the response includes token counts. A stream has them only if the client asks.
    has_usage: bool,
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
    /// Submits a request to a router. Fails if the request exceeds its tenant's rate limits.
    pub(crate) fn new(
        router: &Arc<Router>,
        request_id: usize,
        sent: &Sent,
        clients: &Clients,
        has_tokenizer: bool,
        woken: &Woken,
    ) -> Result<Self, LimitReached> {
        let request = &sent.request;
        let plan = clients.plan(sent);
        let (mut routed, response) = read_request(router, sent, clients, has_tokenizer);

        routed.sequences = plan.form.claimed_sequences();
        routed.is_stream = sent.is_stream;
        routed.is_client_retry = clients.served[sent.served].retries > 0;
        routed.session = request.session;
        routed.priority = plan.priority;
        routed.tenant = Tenant::new(request.tenant);
        routed.tenant.priority_min = plan.priority_min.unwrap_or(i32::MIN);
        routed.tenant.weight = plan.weight.unwrap_or(1.0);
        routed.tenant.is_single_tenant = !clients.is_multi_tenant;
        if let Some(number) = clients.named_tenant(sent) {
            routed.tenant = routed.tenant.named(&number.to_string());
        }

        let permit = plan
            .limits
            .map(|limits| router.rate_limiter().permit(routed.tenant, limits.into()))
            .transpose()?;
        if let Some(permit) = &permit {
            permit.reserve(&routed)?;
        }

        let waiter = Waiter {
            request_id,
            woken: Arc::clone(woken),
            is_woken: AtomicBool::new(false),
        };
        Ok(Self {
            router: Arc::clone(router),
            dispatch: router.dispatch(routed).with_permit(permit.map(Arc::new)),
            lease: None,
            waiter: Arc::new(waiter),
            is_first_attempt: true,
            has_client_error: false,
            rejection_status: None,
            prefill: None,
            prefill_decision: None,
            has_usage: !(sent.is_stream && plan.omits_stream_usage),
            response,
        })
    }

    /// Returns whether the request is still waiting for a worker.
    pub(crate) const fn is_waiting(&self) -> bool {
        self.lease.is_none()
    }

    /// Returns whether the router woke the request since it was last polled.
    pub(crate) fn is_woken(&self) -> bool {
        self.waiter.is_woken.load(Ordering::Relaxed)
    }

    /// Returns whether no worker has failed the request.
    pub(crate) const fn is_first_attempt(&self) -> bool {
        self.is_first_attempt
    }

    pub(crate) const fn is_queued(&self) -> bool {
        self.dispatch.is_queued()
    }

    /// Returns the routing decision for the current worker.
    pub(crate) fn decision(&self) -> Option<&Decision> {
        self.lease.as_ref().map(|lease| &**lease.decision())
    }

    /// Returns the worker that was selected to generate the response.
    pub(crate) fn worker(&self) -> Option<&Arc<Worker>> {
        self.lease.as_ref().map(Lease::worker)
    }

    /// Returns whether the request has an attempt on this router's `worker`, for its response or its prefill.
    pub(crate) fn has_lease_on(&self, worker: &Arc<Worker>) -> bool {
        self.lease
            .iter()
            .chain(&self.prefill)
            .any(|lease| Arc::ptr_eq(lease.worker(), worker))
    }

    /// Asks the router for a hedge of the attempt that was sent at `sent_at`. The hedge gets the ID `request_id`.
    pub(crate) fn hedge(&mut self, request_id: usize, sent_at: Instant) -> Option<Self> {
        let lease = self.prefill.as_ref().or(self.lease.as_ref())?;
        let dispatch = self.dispatch.hedge(lease.worker(), sent_at)?;

        let waiter = Waiter {
            request_id,
            woken: Arc::clone(&self.waiter.woken),
            is_woken: AtomicBool::new(false),
        };
        Some(Self {
            router: Arc::clone(&self.router),
            dispatch,
            lease: None,
            prefill: None,
            prefill_decision: None,
            waiter: Arc::new(waiter),
            is_first_attempt: false,
            response: self.response.clone(),
            ..*self
        })
    }

    /// Lets the request's hedge lead.
    pub(crate) fn promote_hedge(&self) {
        self.dispatch.branch().promote_hedge();
    }

    /// Reports the failure of an attempt whose request goes on with its other one. `is_at_prefill` says that the worker
    /// which would generate the response never got the request.
    pub(crate) fn lose_race(&mut self, failure: Failure, is_at_prefill: bool) {
        let branch = self.dispatch.branch();
        if branch.is_hedge() && !failure.may_have_started() {
            branch.hedge_refused();
        }

        match self.lease.take() {
            Some(mut lease) if is_at_prefill => lease.withdraw(),
            Some(lease) => lease.finish(End::Failed(failure)),
            None => {}
        }
    }

    /// Polls the router for a worker, and keeps the lease if one is granted.
    pub(crate) fn select(&mut self) -> Poll<Result<WorkerId, Rejection>> {
        self.waiter.is_woken.store(false, Ordering::Relaxed);
        let waker = Waker::from(Arc::clone(&self.waiter));
        let polled = self.dispatch.poll_lease(&mut Context::from_waker(&waker));
        if let Poll::Ready(Err(rejection)) = &polled {
            self.rejection_status = Some(rejection.status());
        }

        polled.map_ok(|lease| self.lease.insert(lease).worker().id().clone())
    }

    /// Reports a failed attempt. Returns whether the router will retry the request.
    pub(crate) fn retry(&mut self, failure: Failure) -> bool {
        let lease = self
            .lease
            .take()
            .expect("the attempt should hold a worker lease");
        self.is_first_attempt = false;
        self.has_client_error |=
            matches!(failure, Failure::Status(status @ 400..500) if status != 429);
        self.dispatch.retry(lease, failure)
    }

    /// Returns whether the gateway's response lets OpenAI's SDK retry a failed request. The SDK retries only some
    /// statuses, and obeys `x-should-retry: false`.
    pub(crate) fn allows_client_retry(&self) -> bool {
        matches!(self.rejection_status, None | Some(408 | 409 | 429 | 500..))
            && !self.dispatch.forbids_client_retry()
    }

    /// Selects a prefill worker. Returns `None` if the decode worker should compute the prompt itself.
    pub(crate) fn select_prefill(&mut self) -> Option<WorkerId> {
        // A vLLM decode worker can prefill locally, so the request is not rejected if no prefill worker is available.
        self.prefill = self.dispatch.prefill(self.lease.as_mut()?).ok()?;
        Some(self.prefill.as_ref()?.worker().id().clone())
    }

    /// Releases the prefill lease if its failure ends the whole attempt. Returns the failure to report for the attempt.
    pub(crate) fn fail_prefill_abroad(&mut self, failure: Failure) -> Option<Failure> {
        let attempt_failure = self.dispatch.prefill_failure_abroad(failure)?;
        self.prefill.take()?.finish(End::Failed(failure));
        self.lease.as_mut()?.withdraw();
        Some(attempt_failure)
    }

    /// Releases the prefill lease after a failure. Returns whether the request can continue.
    pub(crate) fn fail_prefill(&mut self, failure: Failure) -> bool {
        let lease = self
            .prefill
            .take()
            .expect("the attempt should have a prefill worker");

        lease.finish(End::Failed(failure));
        self.dispatch.prefill_failed(failure)
    }

    /// Reports a successful prefill to the router, as a response with one output token.
    pub(crate) fn complete_prefill(&mut self, served: &Served, engine: &EnginePlan) {
        let Some(mut lease) = self.prefill.take() else {
            return;
        };
        self.prefill_decision = Some(Arc::clone(lease.decision()));

        let usage = Served {
            output_tokens: 1,
            ..*served
        };
        // A prefill request never streams, so its response always has usage.
        let body = Response::Text(b"x".to_vec()).body(&usage, usage_detail(engine));
        lease.responded(200);
        lease.read(body.as_bytes(), true);
        lease.finish(End::Completed);
    }

    /// Returns the prompt hashes that the router uses for cache-aware routing.
    pub(crate) fn key(&self) -> &RequestKey {
        &self.dispatch.request().prompt.key
    }

    /// Returns the block hashes of the prompt followed by the response.
    pub(crate) fn chain(&self) -> Arc<[BlockHash]> {
        match &self.response {
            Response::Text(text) => self.key().extended(text),
            Response::Chat(content) => {
                let mut completion = Completion::default();
                completion.push_content(content);
                completion.finish();
                self.dispatch.request().prompt.extended(&completion)
            }
            Response::TokenIds(ids) => self.key().extended_by(ids),
        }
    }

    /// Reports the first streamed token to the router.
    pub(crate) fn first_token(&mut self) {
        if let Some(lease) = &mut self.lease {
            lease.responded(200);
            lease.first_token();
        }
    }

    /// Passes the finished response to the router, with the usage that `engine` would report to this client.
    pub(crate) fn read_response(&mut self, served: &Served, engine: &EnginePlan) {
        let Some(lease) = &mut self.lease else {
            return;
        };
        let detail = if self.has_usage {
            usage_detail(engine)
        } else {
            UsageDetail::Absent
        };

        lease.responded(200);
        lease.read(self.response.body(served, detail).as_bytes(), true);
    }

    /// Returns a record for the gateway's statistics that has only the token counts, as read from the response or
    /// estimated. All are `None` until the response has been read.
    pub(crate) fn record_with_tokens(&self) -> FinishedRequest<'_> {
        let lease = self.lease.as_ref();
        let Some(lease) = lease.filter(|lease| lease.output().has_begun()) else {
            return FinishedRequest::default();
        };

        let counts = lease.output().tokens();
        let prompt_tokens = counts.prompt_tokens(lease.request(), lease.estimated_prompt_tokens());
        FinishedRequest {
            prompt_tokens: Some(prompt_tokens),
            cached_tokens: lease.output().usage().and_then(|usage| usage.cached_tokens),
            output_tokens: Some(counts.output()),
            ..FinishedRequest::default()
        }
    }

    /// Ends the request, and tells the router how its attempt ended.
    pub(crate) fn finish(mut self, end: End) {
        if let Some(lease) = self.lease.take() {
            lease.finish(end);
        }
    }
}

/// Builds a request and lets the router read it. Also returns the response that a worker will generate.
///
/// The prompt is sent as text if the workload sets `bytes_per_token`, and as token IDs otherwise. With `has_tokenizer`,
/// a text prompt also gets its token hashes.
fn read_request(
    router: &Router,
    sent: &Sent,
    clients: &Clients,
    has_tokenizer: bool,
) -> (Request, Response) {
    let request = &sent.request;
    let plan = clients.plan(sent);
    let name = plan.requested_name();
    let block_tokens = clients.block_tokens;
    let job = request.job(sent.served as u64, block_tokens);
    let hash_tokens = || token_key(&plan.model, block_tokens, &job.prompt());

    if plan.form == RequestForm::Computation {
        let input = "word".repeat(request.prompt_tokens as usize);
        let body = serde_json::json!({"model": name, "input": input}).to_string();
        let mut routed = router.read(None, body.as_bytes());
        routed.work = Work::Computation;
        return (routed, Response::Text(Vec::new()));
    }

    let Some(bytes_per_token) = plan.bytes_per_token else {
        let mut routed = Request::hashed(hash_tokens());
        routed.api = Some(Api::Completions);
        routed.model = Some(name.to_owned());
        return (routed, Response::TokenIds(job.response().into_owned()));
    };

    let (prompt, response) = request.text(sent.served as u64, block_tokens, bytes_per_token);
    if let Some(chat) = &request.chat {
        let body = chat_body(name, chat, &prompt, bytes_per_token);
        let mut routed = router.read(Some(Api::Chat), &body);

        // A gateway's tokenizer cannot handle images.
        if has_tokenizer && routed.prompt.media_bytes == 0 {
            routed.prompt.set_engine_key(hash_tokens());
        }
        let content = String::from_utf8_lossy(&response).into_owned();
        return (routed, Response::Chat(content));
    }

    let head = format!(r#"{{"model":{},"prompt":""#, serde_json::json!(name));
    let ignored = ignored_text(plan.form, sent.served);
    let body = [head.as_bytes(), &prompt, &ignored, br#""}"#].concat();
    let mut routed = router.read(Some(Api::Completions), &body);

    // A real gateway infers this from the chat messages.
    routed.prompt.is_first_turn = !request.is_followup;
    if has_tokenizer && ignored.is_empty() {
        routed.prompt.set_engine_key(hash_tokens());
    }
    (routed, Response::Text(response))
}

/// Returns the part of a prompt that the engine ignores. It differs for each `request_number`.
fn ignored_text(form: RequestForm, request_number: usize) -> Vec<u8> {
    let RequestForm::IgnoredText(bytes) = form else {
        return Vec::new();
    };
    let unit = format!(" {request_number}");
    unit.bytes().cycle().take(bytes.into()).collect()
}

/// Hashes tokens the same way as the blocks in KV events.
pub(crate) fn token_key(model: &str, block_tokens: u32, tokens: &[u32]) -> RequestKey {
    let model =
        ModelName::new(model).expect("model names should have been validated with the plan");
    let keyspace = Keyspace::new(model, Unit::Tokens, block_tokens, HashKey::ZERO.id());
    let keyspace = Arc::new(keyspace.expect("the workload's block size should be valid"));
    RequestKey::from_tokens(&keyspace, &HashKey::ZERO, Scope::default(), tokens)
}

/// Returns the token counts that an engine includes when it reports usage.
const fn usage_detail(engine: &EnginePlan) -> UsageDetail {
    if engine.omits_cached_tokens {
        UsageDetail::Lengths
    } else {
        UsageDetail::Full
    }
}
