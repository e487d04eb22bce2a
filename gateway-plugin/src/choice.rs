//! [`Choice`]: a request at the worker that was selected for it.
//!
//! Not here: the selection (`plugin`), the meaning of response bodies (`response`). Upholds I6: a placement is recorded when the
//! worker has the request, and extended only by content that was read. Decode workers are never holders.

use std::sync::Arc;

use tokio::runtime::Handle;
use tracing::warn;

use crate::fleet::Role;
use crate::prompt::Prompt;
use crate::response::Output;
use crate::router::{End, Observation, RequestKey, Routed, Ticket};
use crate::runtime::covey::Covey;
use crate::runtime::workers::{Worker, unreachable};

/// A request and its selected worker. The gateway reports the progress of the request to it.
///
/// If the client disconnects, drop it: the request no longer counts as load, and the output that was read becomes coverage.
#[must_use = "the request counts as load of its worker only as long as the choice exists"]
pub struct Choice {
    covey: Arc<Covey>,
    prompt: Arc<Prompt>,
    worker: Arc<Worker>,
    /// `None` after the end.
    routed: Option<Routed>,
    output: Output,
    lookup_us: u64,
    /// Whether the worker has responded with success; `None` before the head of the response.
    is_accepted: Option<bool>,
}

impl Choice {
    pub(crate) fn new(
        covey: Arc<Covey>,
        prompt: Arc<Prompt>,
        worker: Arc<Worker>,
        routed: Routed,
        lookup_us: u64,
    ) -> Self {
        let output = prompt.api.map_or_else(Output::ignored, Output::of);
        Self {
            covey,
            prompt,
            worker,
            routed: Some(routed),
            output,
            lookup_us,
            is_accepted: None,
        }
    }

    /// Returns the worker to send the request to.
    #[must_use]
    pub const fn worker(&self) -> &Arc<Worker> {
        &self.worker
    }

    /// Returns the decision: the predicted cached tokens, the reason, and the workers that were compared.
    #[must_use]
    pub const fn routed(&self) -> &Routed {
        self.routed.as_ref().expect("the request has not ended")
    }

    const fn ticket(&mut self) -> &mut Ticket {
        &mut self
            .routed
            .as_mut()
            .expect("the request has not ended")
            .ticket
    }

    /// Returns the time for hashing, lookup and selection, in microseconds.
    #[must_use]
    pub const fn lookup_us(&self) -> u64 {
        self.lookup_us
    }

    /// Returns the output that was read so far.
    #[must_use]
    pub const fn output(&self) -> &Output {
        &self.output
    }

    /// Records that the engine has the request. All gateways then route follow-ups to this worker.
    ///
    /// For a non-streaming response, call it when the engine has had the request for 20 ms and has not rejected it. Otherwise,
    /// [`Self::responded`] is sufficient.
    pub fn sent(&mut self) {
        if self.worker.role == Role::Decode {
            // The next prompt is computed by a prefill worker again.
            return;
        }
        let (plugin, prompt) = (Arc::clone(self.covey.plugin()), Arc::clone(&self.prompt));
        plugin.accepted(self.ticket(), &prompt.key);
    }

    /// Records the status of the response. A worker that fails several requests in a row is ejected for some
    /// seconds.
    pub fn responded(&mut self, status: u16) {
        self.record(status >= 500);
        self.worker.record_activity();
        let is_accepted = (200..300).contains(&status);
        self.is_accepted = Some(is_accepted);
        // The end of a non-streaming response follows its head immediately. One placement for both is sufficient.
        if is_accepted && (self.prompt.is_stream || self.prompt.api.is_none()) {
            self.sent();
        }
    }

    /// Reads a part of the response body. Set `is_last` if the body certainly ends with it. Content that cannot be read has no effect.
    pub fn read(&mut self, data: &[u8], is_last: bool) {
        if !data.is_empty() {
            self.output.read(data, is_last);
        }
        if is_last {
            self.output.end();
        }
        self.name_response();
        if self.output.has_begun() {
            self.first_token();
        }
    }

    /// Excludes the response body from reading, because it is compressed.
    pub fn ignore_output(&mut self) {
        self.output = Output::ignored();
    }

    /// Records that the engine has computed the prompt. Only the first call has an effect. [`Self::read`] calls it.
    pub fn first_token(&mut self) {
        let plugin = Arc::clone(self.covey.plugin());
        plugin.answering(self.ticket());
    }

    /// Returns whether the engine has computed the prompt.
    #[must_use]
    pub const fn has_first_token(&self) -> bool {
        self.routed().ticket.is_answering()
    }

    /// Records that another worker computes the prompt.
    pub(crate) fn relieve(&mut self) {
        let plugin = Arc::clone(self.covey.plugin());
        plugin.relieved(self.ticket());
    }

    /// Records the end of the request. The output that was read becomes coverage, because the engine has cached it.
    pub fn finished(mut self, end: End) {
        self.end(end);
    }

    fn end(&mut self, end: End) {
        if end == End::Completed {
            self.read(b"", true);
        }
        let is_rejected = self.is_accepted == Some(false);
        if end == End::Failed && !is_rejected {
            self.record(true);
        }
        self.compare(end);
        let has_output = self.worker.role == Role::Both;
        let is_extended = has_output && end != End::Failed && self.has_first_token();
        if self.is_accepted == Some(true) && !is_extended {
            self.sent();
        }
        let Some(routed) = self.routed.take() else {
            return;
        };
        let (covey, prompt) = (Arc::clone(&self.covey), Arc::clone(&self.prompt));
        let answer = std::mem::take(&mut self.output).into_answer();
        let end = if is_rejected { End::Failed } else { end };
        let is_long = has_output && prompt.is_long();
        let extend = move || {
            let extended = |_: &RequestKey| {
                if has_output {
                    prompt.extended(&answer)
                } else {
                    Arc::default()
                }
            };
            covey
                .plugin()
                .ended_with(routed.ticket, &prompt.key, end, extended);
        };
        match Handle::try_current() {
            Ok(runtime) if is_long => drop(runtime.spawn_blocking(extend)),
            Ok(_) | Err(_) => extend(),
        }
    }

    /// Records that no connection to the worker can be established. The gateway does not use its address until a health check
    /// succeeds.
    pub fn unreachable(mut self) {
        unreachable(&self.covey, &self.worker.url);
        self.routed = None;
    }

    fn record(&self, is_failure: bool) {
        if let Some(duration) = self
            .covey
            .plugin()
            .record(&self.routed().ticket, is_failure)
        {
            warn!(worker = %self.worker.id, ?duration, "a worker failed several requests in a row: it is ejected for some time");
        }
    }

    /// Records which worker has the response, so that every gateway finds it by its ID.
    fn name_response(&mut self) {
        if let Some(id) = self.output.take_id() {
            self.covey
                .plugin()
                .stored_there(&self.routed().ticket, &self.covey.response_key(&id));
        }
    }

    /// Compares the usage that the worker reported with the prediction.
    fn compare(&self, end: End) {
        if self.worker.role == Role::Decode {
            // Received blocks count as cached.
            return;
        }
        let (Some(usage), Some(prompt_tokens)) = (self.output.usage(), self.prompt.token_count())
        else {
            return;
        };
        if usage.cached_tokens.is_none() && end != End::Completed {
            return;
        }
        let observation = Observation {
            prompt_tokens,
            reported_prompt_tokens: usage.prompt_tokens,
            predicted_tokens: self.routed().predicted_tokens,
            reported_tokens: usage.cached_tokens,
            block_tokens: self.prompt.key.keyspace().block_units,
            is_scoped: self.prompt.is_scoped,
        };
        self.covey.observe(&self.worker, observation);
    }
}

impl Drop for Choice {
    fn drop(&mut self) {
        if self.routed.is_some() {
            self.end(End::Aborted);
        }
    }
}
