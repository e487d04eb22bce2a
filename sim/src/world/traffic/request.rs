//! [`InFlight`]: the state of a request between its client and its engine.
//!
//! With prefill/decode (P/D) disaggregation, a prefill worker computes the prompt and its KV blocks are then transferred to
//! the decode worker. A *hedge* is a second attempt that races a request's stuck one. It is an entry of its own, which the
//! client does not know about.

use std::collections::VecDeque;

use covey_engine::Job;
use covey_router::Failure;

use super::clients::Sent;
use super::exchange::Exchange;
use super::served::Served;

/// A client's attempt that is still in progress.
pub(crate) struct InFlight {
    pub(crate) sent: Sent,
    pub(crate) gateway: usize,
    pub(crate) job: Job,
    pub(crate) arrived_us: u64,
    /// When the current worker was selected.
    pub(crate) granted_us: u64,
    /// The worker that is currently running the request.
    pub(crate) worker: Option<usize>,
    /// The connection on which the gateway is waiting for a response.
    pub(crate) connection: Option<Connection>,
    /// The replies that are on their way from another zone, in order, each with its arrival time.
    pub(crate) replies_in_transit: VecDeque<(u64, Reply)>,
    pub(crate) stage: Stage,
    /// The workers that rejected the request or were unreachable.
    pub(crate) tried: Vec<usize>,
    /// The worker whose connection broke most recently.
    pub(crate) broken_at: Option<usize>,
    /// The request's state at its router. `None` when a baseline does the routing.
    pub(crate) exchange: Option<Exchange>,
    /// Set while the request has two attempts.
    pub(crate) race: Option<Race>,
}

impl InFlight {
    /// Creates an attempt that no router has seen yet.
    pub(crate) const fn new(sent: Sent, gateway: usize, job: Job, arrived_us: u64) -> Self {
        Self {
            sent,
            gateway,
            job,
            arrived_us,
            granted_us: arrived_us,
            worker: None,
            connection: None,
            replies_in_transit: VecDeque::new(),
            stage: Stage::PrefillAndDecode,
            tried: Vec::new(),
            broken_at: None,
            exchange: None,
            race: None,
        }
    }

    /// Returns the work that an engine does in one stage of the request.
    pub(crate) fn job_for(&self, stage: Stage) -> Job {
        let job = self.job.clone();
        match stage {
            Stage::PrefillAndDecode => job,
            Stage::Prefill { .. } => job.prompt_only(),
            Stage::Decode => job.received(),
        }
    }

    /// Returns whether the request is waiting for the scheduler.
    pub(crate) fn is_waiting(&self) -> bool {
        self.exchange.as_ref().is_some_and(Exchange::is_waiting)
    }

    /// Returns whether the request is in its pool's admission queue.
    pub(crate) fn is_queued(&self) -> bool {
        self.exchange.as_ref().is_some_and(Exchange::is_queued)
    }

    /// Returns whether the router woke the request since it was last polled.
    pub(crate) fn is_woken(&self) -> bool {
        self.exchange.as_ref().is_some_and(Exchange::is_woken)
    }

    /// Returns whether this is a hedge whose original attempt is still running.
    pub(crate) const fn is_hedge(&self) -> bool {
        matches!(self.race, Some(Race::Hedge { .. }))
    }

    /// Returns whether the request is waiting for the scheduler, and has never had a worker.
    pub(crate) fn awaits_first_attempt(&self) -> bool {
        self.is_waiting() && self.is_first_attempt()
    }

    /// Returns whether a router has the request, and no worker has failed it.
    pub(crate) fn is_first_attempt(&self) -> bool {
        self.exchange
            .as_ref()
            .is_some_and(Exchange::is_first_attempt)
    }

    /// Returns the request's prompt and output tokens.
    pub(crate) fn tokens(&self) -> u64 {
        u64::from(self.job.prompt_tokens() + self.job.output_tokens())
    }
}

/// The part that an entry plays while its request is hedged.
#[derive(Clone, Copy)]
pub(crate) enum Race {
    Original {
        hedge_id: usize,
    },
    Hedge {
        original_id: usize,
        /// The request's record as it would be if the hedge won.
        served: Served,
    },
}

/// A request's connection from its gateway to a worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Connection {
    pub(crate) worker: usize,
    pub(crate) opened_us: u64,
    /// When the request reaches the engine if no packets are dropped, or `None` once it has.
    pub(crate) arrives_us: Option<u64>,
    /// Whether the connection needs a handshake, which can time out. A request on a pooled connection just hangs.
    pub(crate) is_new: bool,
    /// When the connection's packets last got through.
    pub(crate) acknowledged_us: u64,
}

/// The part of a request that is being computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// One worker computes the prompt and the response.
    PrefillAndDecode,
    /// A prefill worker is computing the prompt for the worker `decode`, or the KV blocks are being transferred.
    Prefill { decode: usize },
    /// The decode worker has received the prompt.
    Decode,
}

/// What a gateway receives from a worker.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reply {
    FirstToken,
    Completed,
    /// The decode worker has received the prompt.
    Transferred,
    /// This worker has rejected the request, or the connection to it has failed.
    Failed(usize, Failure),
}

impl Reply {
    /// Returns whether the worker is done with the request.
    pub(crate) const fn is_final(self) -> bool {
        matches!(self, Self::Completed | Self::Failed(..))
    }
}
