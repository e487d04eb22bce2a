//! Tracks which worker last computed each block. This is the ground truth for testing the gateways' sampled estimate of
//! cache misses by cause.

use covey_crdt::table::Table;

use crate::workload::ClientRequest;
use crate::world::traffic::{InFlight, TrueOrigin};
use crate::world::workers::Engines;

pub(crate) struct Origins {
    block_tokens: u32,
    /// The last worker for each block ID, or `None` if its engine has since stopped.
    workers: Table<u64, Option<usize>>,
}

impl Origins {
    pub(crate) fn new(block_tokens: u32) -> Self {
        Self {
            block_tokens,
            workers: Table::default(),
        }
    }

    /// Records that `worker` computed a request's complete blocks. The final output token is never cached.
    pub(crate) fn record(&mut self, request: &ClientRequest, worker: usize) {
        let blocks = (request.prompt_tokens + request.output_tokens - 1) / self.block_tokens;
        for id in request.blocks.iter().take(blocks as usize) {
            self.workers.insert(*id, Some(worker));
        }
    }

    /// Marks all blocks on a stopped worker as lost.
    pub(crate) fn mark_lost(&mut self, worker: usize) {
        for owner in self.workers.values_mut() {
            if *owner == Some(worker) {
                *owner = None;
            }
        }
    }

    /// Finds the longest prefix of a request's prompt that was computed before, and whether its worker is gone.
    /// Also finds the best cache hit on any worker but the `selected` one.
    pub(crate) fn lookup(
        &self,
        attempt: &InFlight,
        engines: &Engines,
        selected: usize,
    ) -> TrueOrigin {
        let is_drained = |worker: usize| engines[worker].drained_us.is_some();
        let others = engines
            .iter()
            .enumerate()
            .filter(|(worker, _)| *worker != selected && !is_drained(*worker));
        let hits = others
            .filter_map(|(_, server)| Some(server.engine.as_ref()?.hit(&attempt.job).tokens()));

        let request = &attempt.sent.request;
        // The last prompt token is always recomputed, so it cannot be part of a cache hit.
        let reusable_blocks = (request.prompt_tokens - 1) / self.block_tokens;
        let blocks = request.blocks.iter().take(reusable_blocks as usize);
        let deepest_known = (1..)
            .zip(blocks.map_while(|id| self.workers.get(id)))
            .last();

        TrueOrigin {
            elsewhere_tokens: hits.max().unwrap_or(0),
            known_tokens: deepest_known.map_or(0, |(blocks, _)| blocks * self.block_tokens),
            is_lost: deepest_known.is_some_and(|(_, worker)| worker.is_none_or(is_drained)),
        }
    }
}
