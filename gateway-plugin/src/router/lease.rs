//! [`Lease`]: a request at its worker, from the selection to the end of the response.
//!
//! Upholds I6: a placement is recorded when the worker has the request, never at the selection, and is extended only by
//! output that was read. Decode workers are never holders.

use std::sync::Arc;

use covey_crdt::id::Incarnation;

use super::Router;
use super::decision::Decision;
use crate::fleet::{Observation, Pool, Worker};
use crate::request::{Request, RequestKey, RequestKind};
use crate::response::Output;
use crate::worker_spec::Role;

/// End of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum End {
    /// The response is complete.
    Completed,
    /// The client disconnected. The worker has cached the output until then.
    Aborted,
    /// The worker rejected the request, or the connection broke. Nothing is added to the coverage.
    Failed,
}

/// Counts a request as load of its worker until it ends. The driver reports the progress of the request to it.
///
/// If the client disconnects, drop it: the output that was read becomes coverage.
#[must_use = "the request counts as load of its worker only as long as the lease exists"]
pub struct Lease {
    router: Arc<Router>,
    request: Arc<Request>,
    worker: Arc<Worker>,
    /// That of the worker at the selection, so that a late placement does not count for a restarted engine.
    incarnation: Incarnation,
    pool: Arc<Pool>,
    decision: Arc<Decision>,
    output: Output,
    /// The tokens that count as queued at the worker, until the first token.
    queued_tokens: u64,
    started_us: u64,
    /// The part of the worker's slots by which its requests exceeded them at the selection.
    excess: f64,
    status: Option<u16>,
    is_placed: bool,
    has_first_token: bool,
    /// How the request ends when the lease is dropped.
    end: End,
}

impl Lease {
    /// Adds the request to the load of the worker, at which other gateways have `others` requests.
    pub(super) fn new(
        router: &Arc<Router>,
        request: &Arc<Request>,
        (worker, incarnation): (&Arc<Worker>, Incarnation),
        pool: &Arc<Pool>,
        decision: Decision,
        others: u32,
    ) -> Self {
        let (load, started_us) = (&worker.load, router.clock.now_us());
        let requests = load.own().requests.saturating_add(others).saturating_add(1);
        if decision.chosen.queued_tokens == 0 {
            load.progress.began(started_us);
        }
        let queued_tokens = decision.prompt_tokens - decision.chosen.predicted_tokens;
        load.add_request(queued_tokens);
        if load.slots.is_unsure(requests) {
            worker.report_wanted.raise();
        }
        router.link.load_changed();
        Self {
            router: Arc::clone(router),
            request: Arc::clone(request),
            worker: Arc::clone(worker),
            incarnation,
            pool: Arc::clone(pool),
            decision: Arc::new(decision),
            output: request.api.map_or_else(Output::ignored, Output::of),
            queued_tokens,
            started_us,
            excess: load.slots.excess(requests),
            status: None,
            is_placed: false,
            has_first_token: false,
            end: End::Aborted,
        }
    }

    /// Returns the worker to send the request to.
    #[must_use]
    pub const fn worker(&self) -> &Arc<Worker> {
        &self.worker
    }

    /// Returns why this worker was selected.
    #[must_use]
    pub const fn decision(&self) -> &Arc<Decision> {
        &self.decision
    }

    /// Returns the output that was read so far.
    #[must_use]
    pub const fn output(&self) -> &Output {
        &self.output
    }

    /// Returns whether the engine has computed the prompt.
    #[must_use]
    pub const fn has_first_token(&self) -> bool {
        self.has_first_token
    }

    /// Records that the engine has the request. All gateways then route follow-ups to this worker. Only the first call
    /// has an effect.
    ///
    /// For a non-streaming response, call it when the engine has had the request for 20 ms and has not rejected it.
    /// Otherwise, [`Self::responded`] is sufficient.
    pub fn sent(&mut self) {
        // With a decode worker, the next prompt is computed by a prefill worker again.
        if self.decision.role != Role::Decode && !std::mem::replace(&mut self.is_placed, true) {
            self.place(&self.request.prompt.key);
        }
    }

    /// Records the status of the response.
    pub fn responded(&mut self, status: u16) {
        self.status = Some(status);
        self.worker.health().record_seen(self.router.clock.now_us());
        // Engines send the head of a stream before they compute, so other gateways find a long prompt meanwhile. The
        // end of a non-streaming response follows its head immediately, and one placement for both is sufficient.
        if self.is_accepted() && (self.request.is_stream || self.request.api.is_none()) {
            self.sent();
        }
    }

    /// Reads a part of the response body. Set `is_last` if the body certainly ends with it. Content that cannot be read
    /// has no effect.
    pub fn read(&mut self, data: &[u8], is_last: bool) {
        if !data.is_empty() {
            self.output.read(data, is_last);
        }
        if is_last {
            self.output.end();
        }
        if let Some(id) = self.output.take_id() {
            // Every gateway finds the worker of a stored response by this placement.
            self.place(&self.router.response_key(&id));
        }
        let is_generating =
            self.output.has_begun() && !self.output.has_error() && !self.is_rejected();
        if is_generating {
            self.first_token();
        }
        let (health, now_us) = (self.worker.health(), self.router.clock.now_us());
        // The HTTP server of a stalled engine still answers the other APIs.
        if is_generating && self.request.api.is_some() {
            health.record_progress(now_us)
        } else {
            health.record_seen(now_us)
        }
    }

    /// Excludes the response body from reading, because it is compressed.
    pub fn ignore_output(&mut self) {
        self.output = Output::ignored();
    }

    /// Records that the engine has computed the prompt. Only the first call has an effect. [`Self::read`] calls it.
    pub fn first_token(&mut self) {
        if !std::mem::replace(&mut self.has_first_token, true) {
            self.worker.load.progress.done(
                self.queued_tokens,
                &self.pool.state.pace,
                self.router.clock.now_us(),
            );
            self.unqueue();
        }
    }

    /// Records the end of the request. The output that was read becomes coverage, because the engine has cached it. A
    /// worker that fails several requests in a row is ejected for some seconds.
    pub fn finish(mut self, end: End) {
        if end == End::Completed {
            self.read(b"", true);
        }
        self.end = end;
    }

    /// Records that no connection to the worker can be established. Its engine is not used until a health check
    /// passes.
    pub fn unreachable(self) {
        self.router.probes().record_unreachable(&self.worker);
    }

    /// Removes the prompt from the worker's queued tokens, because it is computed, or another worker computes it.
    pub(super) fn unqueue(&mut self) {
        self.worker
            .load
            .remove_tokens(std::mem::take(&mut self.queued_tokens));
        self.router.link.load_changed();
    }

    fn is_accepted(&self) -> bool {
        self.status
            .is_some_and(|status| (200..300).contains(&status))
    }

    fn is_rejected(&self) -> bool {
        self.status.is_some() && !self.is_accepted()
    }

    fn place(&self, key: &RequestKey) {
        self.router.link.place(
            self.worker.id(),
            &self.incarnation,
            key.keyspace(),
            Arc::clone(key.chain()),
        );
    }

    /// Counts the request for or against its worker. This waits for the end, because a stream can fail after its head.
    fn record_result(&self, end: End, now_us: u64) {
        let is_failure = match (self.status, end) {
            (Some(status), _) if self.is_rejected() => status >= 500,
            (_, End::Aborted) => return,
            (_, End::Completed | End::Failed) => end == End::Failed,
        };
        if !is_failure {
            self.worker.ejection.succeeded(now_us);
        } else if self.worker.ejection.failed(now_us) {
            self.router.probes().eject(
                &self.worker,
                &self.pool,
                "failed several requests in a row",
            );
        }
    }

    /// Compares the usage that the worker reported with the estimated length and the predicted cached tokens.
    fn record_usage(&self, end: End) {
        // A decode worker counts received blocks as cached.
        let Some(usage) = self
            .output
            .usage()
            .filter(|_| self.decision.role != Role::Decode)
        else {
            return;
        };
        let prompt = &self.request.prompt;
        match prompt.token_count() {
            None => self
                .pool
                .state
                .record_length(prompt.tokens(), usage.prompt_tokens),
            Some(prompt_tokens) if usage.cached_tokens.is_some() || end == End::Completed => {
                let observation = Observation {
                    prompt_tokens,
                    reported_prompt_tokens: usage.prompt_tokens,
                    predicted_tokens: self.decision.chosen.predicted_tokens,
                    reported_tokens: usage.cached_tokens,
                    block_tokens: prompt.key.keyspace().block_units,
                    is_scoped: prompt.kind == RequestKind::Salted,
                };
                self.router.predictions.record(&self.worker, observation);
            }
            Some(_) => {}
        }
    }

    /// Publishes the prompt with its output.
    fn extend_placement(&mut self) {
        let answer = std::mem::take(&mut self.output).into_answer();
        let is_slow = self.request.prompt.is_slow_to_extend(&answer);
        let (link, request) = (Arc::clone(&self.router.link), Arc::clone(&self.request));
        let (worker, incarnation) = (self.worker.id().clone(), self.incarnation.clone());
        let extend = move || {
            let prompt = &request.prompt;
            link.place(
                &worker,
                &incarnation,
                prompt.key.keyspace(),
                prompt.extended(&answer),
            );
        };
        if is_slow {
            self.router.link.offload(Box::new(extend))
        } else {
            extend()
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let end = if self.is_rejected() || self.output.has_error() {
            End::Failed
        } else {
            self.end
        };
        let now_us = self.router.clock.now_us();
        self.record_result(end, now_us);
        self.record_usage(end);
        if self.decision.role == Role::Both && self.has_first_token && end != End::Failed {
            self.extend_placement();
        } else if self.is_accepted() {
            self.sent();
        }
        if end == End::Completed {
            self.pool
                .state
                .record_service(now_us.saturating_sub(self.started_us), self.excess);
        }
        self.worker.load.remove_request();
        self.unqueue();
        self.router.admit(&self.pool);
    }
}
