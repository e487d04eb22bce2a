//! [`RequestResult`] records what a client got, whether its request was served, failed or rejected.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::view::{ResultView, millis};
use crate::clock::unix_ms;
use crate::http::fault::Fault;
use crate::http::request_id::RequestId;
use crate::telemetry::summary::{Summary, Target};

/// How much a result matters to operators. Each class has its own buffer, so a flood of one cannot push out the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::telemetry) enum ResultClass {
    /// A complete response.
    Served,
    /// A failure that the operator may have to fix.
    Failure,
    /// A cancellation, a rate limit, a context overflow or a stranger's invalid request.
    Noise,
}

/// A finished request, as its gateway stores it.
#[derive(Debug)]
pub(in crate::telemetry) struct RequestResult {
    pub(super) id: RequestId,
    tenant: Option<Arc<str>>,
    model: Option<String>,
    arrived: Instant,
    /// The status that was sent. `None` if the client left before that.
    status: Option<u16>,
    error: Option<String>,
    fault: Option<Fault>,
    attempts: usize,
    duration: Duration,
    first_token: Option<Duration>,
    output_tokens: Option<u64>,
}

impl RequestResult {
    /// `error` says what went wrong, unless the response was complete.
    pub(in crate::telemetry) fn new(
        id: &RequestId,
        tenant: Option<Arc<str>>,
        summary: &Summary<'_>,
        error: Option<&str>,
    ) -> Self {
        let details = summary.details;
        let model = if let Target::UnknownModel(name) = &details.target {
            Some(name.clone()).filter(|name| !name.is_empty())
        } else {
            details.model.clone()
        };

        Self {
            id: id.clone(),
            tenant,
            model,
            arrived: summary.arrived,
            status: details.responded.map(|(status, _)| status),
            error: error.map(|error| without_status(error).to_owned()),
            fault: summary.fault,
            attempts: details.attempts.len(),
            duration: summary.duration(),
            first_token: summary.first_token,
            output_tokens: summary.tokens.output,
        }
    }

    /// `gateway` is this gateway's name.
    pub(super) fn view(&self, gateway: &str) -> ResultView {
        ResultView {
            request_id: self.id.to_string(),
            gateway: gateway.to_owned(),
            unix_ms: unix_ms().saturating_sub(millis(self.arrived.elapsed())),
            tenant: self.tenant.as_deref().map(str::to_owned),
            model: self.model.clone(),
            status: self.status,
            error: self.error.clone(),
            message: self.message().map(str::to_owned),
            attempts: self.attempts,
            duration_ms: millis(self.duration),
            ttft_ms: self.first_token.map(millis),
            output_tokens: self.output_tokens,
        }
    }

    fn message(&self) -> Option<&'static str> {
        let fault = self.fault?;
        if fault == Fault::Broken && self.first_token.is_some() {
            return Some("The connection to the worker broke during the response.");
        }
        Some(fault.message())
    }
}

/// Removes the HTTP status from the start of an error such as `503 no_worker`.
pub(super) fn without_status(error: &str) -> &str {
    error
        .trim_start_matches(|char: char| char.is_ascii_digit())
        .trim_start()
}
