//! [`Essentials`]: the parts of a worker's state that neither traffic nor probes can restore.
//!
//! A higher incarnation replaces all of a worker's state, although the engine may not have restarted: replicas that
//! started apart count incarnations separately. The replica therefore hands the essentials of the losing incarnation to
//! its owner, who can publish them again.

use std::sync::Arc;

use super::chain::Chains;
use super::record::WorkerRecord;
use super::worker::Worker;
use crate::hash::BlockHash;
use crate::id::WorkerId;
use crate::keyspace::Keyspace;
use crate::timestamp::Hlc;

/// An operator's latest command for one incarnation of a worker, and the responses that its engine stores.
#[derive(Clone, Debug)]
pub struct Essentials {
    /// The worker.
    pub worker: WorkerId,
    /// The worker's record, which holds its labels or its removal.
    pub record: WorkerRecord,
    /// The stored responses, oldest first.
    pub responses: Vec<StoredResponse>,
}

/// The placement of a response that an engine stores for the Responses API.
#[derive(Clone, Debug)]
pub struct StoredResponse {
    /// The keyspace for stored responses.
    pub keyspace: Arc<Keyspace>,
    /// The hash of the response's ID.
    pub chain: Vec<BlockHash>,
    /// When the response was stored.
    pub stored_at: Hlc,
}

impl Essentials {
    pub(super) fn new(id: &WorkerId, worker: &Worker, chains: &Chains) -> Self {
        let mut essentials = Self::without_responses(id, &worker.record);
        for ((keyspace, _), holder) in worker.holders.iter() {
            if keyspace.is_kv_cache() {
                continue;
            }

            let responses = holder.placed.segments(None).map(|segment| StoredResponse {
                keyspace: Arc::clone(keyspace),
                chain: chains.hashes_after(0, segment.end),
                stored_at: segment.timestamp.hlc,
            });
            essentials.responses.extend(responses);
        }
        essentials
    }

    /// Creates essentials that consist of a record alone.
    #[must_use]
    pub fn without_responses(worker: &WorkerId, record: &WorkerRecord) -> Self {
        Self {
            worker: worker.clone(),
            record: record.clone(),
            responses: Vec::new(),
        }
    }

    /// Returns whether there is neither a command nor a stored response.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.record.commanded_at().is_none() && self.responses.is_empty()
    }

    /// Adds other essentials of the same engine. The later command wins.
    pub fn absorb(&mut self, other: Self) {
        if other.record.commanded_at() > self.record.commanded_at() {
            self.record = other.record;
        }
        self.responses.extend(other.responses);
    }

    /// Moves every timestamp that is later than `after` by `step_ms`. A command's deadline moves along with it.
    pub fn shift_times(&mut self, step_ms: i64, after: Hlc) {
        if let Some(meta) = &mut self.record.meta
            && meta.timestamp.hlc > after
        {
            meta.shift_times(step_ms);
        }

        let removal = self.record.removed_at.as_mut().map(|at| &mut at.hlc);
        let responses = self
            .responses
            .iter_mut()
            .map(|response| &mut response.stored_at);
        for time in responses.chain(removal).filter(|time| **time > after) {
            *time = time.shifted(step_ms);
        }
    }
}
