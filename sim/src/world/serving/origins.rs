//! [`Origins`]: the last worker of every block of a run. Tests compare it with the samples that gateways keep.

use covey_crdt::table::Table;

use super::super::TrueOrigin;
use crate::workload::ClientRequest;

pub(super) struct Origins {
    block_tokens: u32,
    /// By the ID of the block; `None` if its engine has stopped since.
    workers: Table<u64, Option<usize>>,
}

impl Origins {
    pub(super) fn new(block_tokens: u32) -> Self {
        Self {
            block_tokens,
            workers: Table::default(),
        }
    }

    pub(super) fn record(&mut self, request: &ClientRequest, worker: usize) {
        let blocks = (request.prompt_tokens + request.output_tokens - 1) / self.block_tokens;
        self.workers.extend(
            request
                .blocks
                .iter()
                .take(blocks as usize)
                .map(|id| (*id, Some(worker))),
        );
    }

    pub(super) fn lose(&mut self, worker: usize) {
        self.workers
            .values_mut()
            .for_each(|it| _ = it.take_if(|it| *it == worker));
    }

    pub(super) fn of(
        &self,
        request: &ClientRequest,
        elsewhere_tokens: u32,
        is_drained: impl Fn(usize) -> bool,
    ) -> TrueOrigin {
        let blocks = request
            .blocks
            .iter()
            .take(((request.prompt_tokens - 1) / self.block_tokens) as usize);
        let last = (1..)
            .zip(blocks.map_while(|id| self.workers.get(id)))
            .last();
        TrueOrigin {
            elsewhere_tokens,
            known_tokens: last.map_or(0, |(blocks, _)| blocks * self.block_tokens),
            is_lost: last.is_some_and(|(_, worker)| worker.is_none_or(is_drained)),
        }
    }
}
