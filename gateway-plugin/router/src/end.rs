//! [`End`] is the outcome of one attempt.
//!
//! The [`Lease`](crate::Lease) classifies each attempt once. Retries, the circuit breaker, the tenant's quota and the
//! gateway's telemetry all use that result.

/// How an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The response is complete.
    Completed,
    /// The response is complete, but the model has generated nothing. The lease detects this in the response body.
    Empty,
    /// The body is complete, but the stream in it lacks its final event. The lease detects this too.
    Truncated,
    /// The client disconnected. The worker has cached the output until then.
    Aborted,
    /// The attempt failed. Nothing more is added to the coverage.
    Failed(Failure),
}

impl End {
    /// Returns why the attempt failed, if it did.
    #[must_use]
    pub const fn failure(self) -> Option<Failure> {
        match self {
            Self::Failed(failure) => Some(failure),
            Self::Completed | Self::Empty | Self::Truncated | Self::Aborted => None,
        }
    }

    /// Returns whether a successful response was read to its end.
    pub(crate) const fn is_delivered(self) -> bool {
        matches!(self, Self::Completed | Self::Empty | Self::Truncated)
    }

    /// Returns whether a working engine would rarely end an attempt this way, even in overload.
    pub(crate) const fn suggests_defect(self) -> bool {
        match self {
            Self::Failed(Failure::Status(status)) => status >= 500 && !matches!(status, 501 | 529),
            Self::Empty
            | Self::Truncated
            | Self::Failed(Failure::Broken | Failure::Unauthorized) => true,
            Self::Completed
            | Self::Aborted
            | Self::Failed(Failure::Unreachable | Failure::Transfer { .. }) => false,
        }
    }

    /// Describes attempts that keep ending this way, for logs and incidents.
    #[must_use]
    #[doc(hidden)]
    pub fn symptom(self) -> String {
        let symptom = match self {
            Self::Failed(Failure::Status(status)) => return format!("status {status}"),
            Self::Failed(Failure::Unauthorized) => "status 401 or 403",
            Self::Failed(_) | Self::Truncated | Self::Aborted => "broken connections",
            Self::Empty => "empty responses",
            Self::Completed => "complete responses",
        };
        symptom.to_owned()
    }
}

/// Why an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// No connection could be established, so nothing was sent.
    Unreachable,
    /// The worker responded with this status, or with an error event or a refusal that stands for it.
    Status(u16),
    /// The worker rejected the gateway's own key.
    Unauthorized,
    /// The connection broke after the request was sent, or the worker is dead.
    Broken,
    /// A decode worker did not receive the KV blocks of its prefill worker.
    Transfer {
        /// Whether it is certain that the decode worker is not the cause.
        is_prefill_at_fault: bool,
        /// `false` if the prefill worker has refused the request, or was unreachable.
        may_have_started: bool,
    },
}

impl Failure {
    /// Returns whether the worker says that the request is at fault. A misconfigured worker can say that too.
    pub(crate) const fn is_client_error(self) -> bool {
        matches!(self, Self::Status(status) if status < 500 && status != 429)
    }

    /// Returns whether the worker takes no requests at the moment, whatever their content.
    pub(crate) const fn is_refusal(self) -> bool {
        matches!(self, Self::Status(429 | 503 | 529) | Self::Unauthorized)
    }

    /// Returns whether an engine may have worked on the request, and so may have failed because of it.
    #[must_use]
    pub const fn may_have_started(self) -> bool {
        match self {
            // With 501, the engine lacks a feature. 529 is Anthropic's status for overload.
            Self::Status(status) => status >= 500 && !matches!(status, 501 | 503 | 529),
            Self::Unreachable | Self::Unauthorized => false,
            Self::Broken => true,
            Self::Transfer {
                may_have_started, ..
            } => may_have_started,
        }
    }
}
