//! [`Sample`]: a request that a trace records, from its arrival to its end.

use std::sync::Arc;

use covey::{Client, Lease, Request, Work};
use covey_crdt::hash::BlockHash;
use covey_mesh::inspection::Hex64;
use covey_router::fleet::ModelCard;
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
    /// Starts to record a request for the model `card`. Returns `None` if nobody records, or if it generates no text.
    pub(crate) fn start(
        recorders: &Recorders,
        card: Option<&ModelCard>,
        request: &Request,
    ) -> Option<Box<Self>> {
        let taps = recorders.taps()?;
        if request.api.is_none() || request.work != Work::Generation {
            return None;
        }
        let (key, client) = (request.prompt.key(), request.client.id);
        let line = TracedRequest {
            model: card.map(|card| ModelCard::base(&card.base).id()),
            session: request.session.map(Hex64),
            client: (client != Client::ANONYMOUS.id).then_some(Hex64(client)),
            prompt_tokens: request.prompt.tokens(),
            prompt_blocks: key.length().units() as f64 / f64::from(key.keyspace().block_units),
            ..TracedRequest::default()
        };
        // The model can appear later. Recorders that select a model must not miss blocks to which later lines refer.
        let chain = card.map_or_else(Arc::default, |_| Arc::clone(key.chain()));
        Some(Box::new(Self { taps, line, chain }))
    }

    /// Adds the blocks of the response that a lease has read.
    pub(crate) fn ended(&mut self, lease: &Lease) {
        self.line.prompt_tokens = lease.decision().prompt_tokens;
        if self.line.model.is_some() {
            self.chain = lease.request().prompt.blocks_with(lease.output().answer());
        }
    }

    /// Passes the request to its recorders.
    pub(crate) fn send(self, summary: &Summary<'_>) {
        let tokens = summary.tokens;
        let line = TracedRequest {
            status: summary.status,
            prompt_tokens: tokens.prompt.unwrap_or(self.line.prompt_tokens),
            output_tokens: tokens.output,
            is_estimated: tokens.is_estimated || tokens.prompt.is_none(),
            cached_tokens: tokens.cached,
            ttft_us: summary.first_token.map(|time| time.as_micros() as u64),
            ..self.line
        };
        for tap in self.taps {
            tap.send(summary.arrived, &line, &self.chain);
        }
    }
}
