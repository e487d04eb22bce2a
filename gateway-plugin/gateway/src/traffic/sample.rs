//! [`Sample`] collects a request's line for `covey trace`, from its arrival until it finishes.
//!
//! The line contains no text. The prompt and response are represented by a *chain* of block hashes.

use std::sync::Arc;

use covey::{Lease, Request, Tenant, Work};
use covey_crdt::hash::BlockHash;
use covey_mesh::inspection::Hex64;
use covey_router::workers::ModelCard;
use covey_status::trace::TracedRequest;

use super::recorders::{Recorders, Tap};
use crate::telemetry::summary::Summary;

/// A recorded request in flight.
pub(crate) struct Sample {
    taps: Vec<Tap>,
    line: TracedRequest,
    chain: Arc<[BlockHash]>,
}

impl Sample {
    /// Starts recording a request. `card` describes its model, if that is known. Returns `None` if nothing is recording
    /// or the request does not generate text.
    pub(crate) fn start(
        recorders: &Recorders,
        card: Option<&ModelCard>,
        request: &Request,
    ) -> Option<Box<Self>> {
        let taps = recorders.taps()?;
        if request.api.is_none() || request.work != Work::Generation {
            return None;
        }

        let key = request.prompt.key();
        let tenant_id = request.tenant.id;
        let line = TracedRequest {
            model: card.map(|card| ModelCard::base(&card.base).id()),
            session: request.session.map(Hex64),
            client: (tenant_id != Tenant::ANONYMOUS.id).then_some(Hex64(tenant_id)),
            prompt_tokens: request.prompt.tokens(),
            prompt_blocks: key.length().units() as f64 / f64::from(key.keyspace().block_units),
            ..TracedRequest::default()
        };

        // Omit the blocks of an unknown model. A recorder that filters by model would drop this line, and if the model
        // appeared later, subsequent lines would refer to blocks that are missing from the trace.
        let chain = card.map_or_else(Arc::default, |_| Arc::clone(key.chain()));
        Some(Box::new(Self { taps, line, chain }))
    }

    /// Extends the chain with the response of a finished attempt.
    pub(crate) fn ended(&mut self, lease: &Lease) {
        self.line.prompt_tokens = lease.decision().prompt_tokens;
        self.line.predicted_tokens = Some(lease.decision().prediction.tokens);
        if self.line.model.is_some() {
            self.chain = lease
                .request()
                .prompt
                .blocks_with(lease.output().completion());
        }
    }

    /// Completes the line with the request's status, token counts and latencies, and queues it for every recorder.
    pub(crate) fn send(self, summary: &Summary<'_>) {
        let tokens = summary.tokens;
        let line = TracedRequest {
            status: summary.status,
            prompt_tokens: tokens.prompt.unwrap_or(self.line.prompt_tokens),
            output_tokens: tokens.output,
            is_estimated: tokens.is_estimated || tokens.prompt.is_none(),
            cached_tokens: tokens.cached,
            predicted_tokens: self
                .line
                .predicted_tokens
                .filter(|_| tokens.cached.is_none()),
            ttft_us: summary.first_token.map(|time| time.as_micros() as u64),
            duration_us: Some(summary.duration().as_micros() as u64),
            ..self.line
        };

        for tap in self.taps {
            tap.send(summary.arrived, &line, &self.chain);
        }
    }
}
