//! [`RequestRow`] is one line on the dashboard's Requests page.

use covey::End;
use covey_router::workers::ModelCard;
use serde::{Deserialize, Serialize};

use super::result::without_status;
use super::view::{millis, response};
use crate::clock::unix_ms;
use crate::http::fault::Fault;
use crate::http::request_id::RequestId;
use crate::telemetry::attempt::Attempt;
use crate::telemetry::summary::Summary;

/// Which requests to list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Order {
    /// The newest ones.
    #[default]
    Recent,
    /// The recent ones that waited longest for their first output.
    Slow,
    /// The newest failures.
    Failed,
}

/// An attempt at a worker, or a request that has not reached one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RequestRow {
    pub(crate) gateway: String,
    pub(super) id: String,
    pub(crate) unix_ms: u64,
    pub(super) model: Option<String>,
    tenant: Option<String>,
    pub(super) worker: Option<String>,
    /// How the attempt ended, or `None` while the request is queued or in flight.
    ending: Option<String>,
    status: Option<u16>,
    error: Option<String>,
    prompt_tokens: Option<u64>,
    cached_tokens: Option<u64>,
    pub(super) queue_ms: u64,
    /// The time to first token, including `queue_ms`.
    ttft_ms: Option<u64>,
    /// How long the client waited for its first output, including `queue_ms`.
    pub(crate) silence_ms: u64,
    reason: Option<String>,
    /// Whether the failure is a cancellation, a rate limit, a context overflow or a stranger's invalid request.
    pub(crate) is_noise: bool,
}

impl RequestRow {
    /// Describes a request that has just begun to wait for a worker.
    pub(in crate::telemetry) fn queued(
        id: &RequestId,
        tenant: Option<&str>,
        model: Option<String>,
    ) -> Self {
        Self {
            id: id.to_string(),
            unix_ms: unix_ms(),
            model,
            tenant: tenant.map(str::to_owned),
            ..Self::default()
        }
    }

    /// Returns a copy of a queued request's row, with the time that it has waited so far.
    pub(super) fn with_current_wait(&self) -> Self {
        let queue_ms = unix_ms().saturating_sub(self.unix_ms);
        Self {
            queue_ms,
            silence_ms: queue_ms,
            ..self.clone()
        }
    }

    /// Summarizes an attempt. The worker's prompt token count is preferred over the gateway's estimate.
    pub(super) fn from_attempt(attempt: &Attempt) -> Self {
        let decision = &attempt.decision;
        let response = response(attempt);
        let result = attempt.result.get();
        let error = result.and_then(|result| match (result.fault, result.end) {
            _ if attempt.is_context_overflow() => Some(Fault::ContextLengthExceeded.name()),
            (Some(fault), _) => Some(fault.name()),
            (None, End::Completed) => None,
            (None, End::Empty) => Some("empty response"),
            (None, End::Truncated) => Some("truncated stream"),
            (None, End::Aborted) if attempt.is_cancelled() => None,
            (None, End::Aborted) => Some("the client disconnected"),
            (None, End::Failed(_)) => Some("from the worker"),
        });

        Self {
            id: attempt.request_id.to_string(),
            unix_ms: attempt.unix_ms,
            model: Some(ModelCard::base(&decision.model).id()),
            tenant: attempt.tenant.as_deref().map(str::to_owned),
            worker: Some(decision.chosen.worker.to_string()),
            ending: attempt.ending().map(str::to_owned),
            status: response.status,
            error: error.map(str::to_owned),
            prompt_tokens: response
                .reported_prompt_tokens
                .or(Some(decision.prompt_tokens)),
            cached_tokens: response.reported_cached_tokens,
            queue_ms: millis(decision.waited),
            ttft_ms: response.ttft_ms.map(|ms| ms + millis(decision.waited)),
            silence_ms: millis(attempt.silence()),
            reason: Some(decision.reason.name().to_owned()),
            ..Self::default()
        }
    }

    /// Summarizes a failed request, with the status that its client received.
    pub(in crate::telemetry) fn from_failure(
        id: &RequestId,
        tenant: Option<&str>,
        summary: &Summary<'_>,
        error: &str,
    ) -> Self {
        let duration_ms = millis(summary.duration());
        let row = match summary.generating {
            Some(attempt) => Self::from_attempt(attempt),
            None => Self {
                id: id.to_string(),
                unix_ms: unix_ms().saturating_sub(duration_ms),
                model: summary.details.model.clone(),
                tenant: tenant.map(str::to_owned),
                ending: Some("rejected".to_owned()),
                queue_ms: duration_ms,
                silence_ms: duration_ms,
                ..Self::default()
            },
        };

        Self {
            status: Some(summary.status),
            error: Some(without_status(error).to_owned()),
            ..row
        }
    }
}

impl Order {
    /// Keeps the first `count` rows in this order. A scanner cannot crowd out the failures that matter.
    pub(crate) fn select(self, rows: &mut Vec<RequestRow>, count: usize) {
        let position = |row: &RequestRow| match self {
            Self::Slow => std::cmp::Reverse(row.silence_ms),
            Self::Recent | Self::Failed => std::cmp::Reverse(row.unix_ms),
        };
        rows.sort_by_key(position);

        let others = rows.iter().filter(|row| !row.is_noise).count();
        let mut noise_left = count - others.min(count / 2);
        rows.retain(|row| {
            let is_kept = !row.is_noise || noise_left > 0;
            noise_left = noise_left.saturating_sub(row.is_noise.into());
            is_kept
        });
        rows.truncate(count);
    }
}
