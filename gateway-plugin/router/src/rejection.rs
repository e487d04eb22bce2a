//! [`Rejection`]: why the router gives a request no worker.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;

use crate::workers::Ineligible;

/// Reason why a request gets no worker. The messages contain no addresses, so clients can read them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// No worker serves the model. Fault: the client.
    #[error("The model {name:?} does not exist. Known models: {}.", if known.is_empty() { "none".to_owned() } else { known.join(", ") })]
    UnknownModel {
        /// The name in the request, shortened to 256 characters.
        name: String,
        /// The models and adapters of all workers.
        known: Vec<String>,
    },
    /// The prompt consists of more token IDs than any worker of the model accepts. Fault: the client.
    #[error(
        "This model's maximum context length is {context_tokens} tokens. However, the prompt has {prompt_tokens} tokens."
    )]
    TooLong {
        /// Length of the prompt.
        prompt_tokens: u64,
        /// The longest context.
        context_tokens: u64,
    },
    /// Too many requests wait. The client can try again later.
    #[error("Too many requests wait for this model. Retry later.")]
    QueueFull,
    /// The request has waited for the whole `queue_timeout`. The client can try again later.
    #[error("The wait for a free worker is too long. Retry later.")]
    QueueTimeout,
    /// The request names a stored response that its client has not created. Fault: the client.
    #[error("The response does not exist.")]
    UnknownResponse,
    /// No worker of the model is eligible. The client can try again later.
    #[error("No worker can take the request ({}). Retry later.", listed(.0))]
    NoWorker(BTreeMap<Ineligible, usize>),
}

impl Rejection {
    /// Returns the HTTP status for the client.
    #[must_use]
    pub const fn status(&self) -> u16 {
        match self {
            Self::UnknownModel { .. } | Self::UnknownResponse => 404,
            Self::TooLong { .. } => 400,
            Self::QueueFull | Self::QueueTimeout => 429,
            Self::NoWorker(_) => 503,
        }
    }
}

/// The caller has chosen a worker that is not among this gateway's workers. Fault: the caller. Nothing was recorded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the worker {0} is not among this gateway's workers")]
pub struct UnknownWorker(pub WorkerId);

fn listed(reasons: &BTreeMap<Ineligible, usize>) -> String {
    if reasons.is_empty() {
        return "none is known to serve its model".to_owned();
    }
    let reasons: Vec<_> = reasons
        .iter()
        .map(|(reason, workers)| format!("{reason}: {workers}"))
        .collect();
    reasons.join(", ")
}
