//! [`Essentials`]: the parts of a worker's state that neither traffic nor probes can restore.
//!
//! A higher incarnation replaces all of a worker's state, although the engine may not have restarted: replicas that
//! started apart count incarnations separately. The replica therefore hands the essentials of the losing incarnation to
//! its owner, who can publish them again.

use std::sync::Arc;

use super::record::WorkerRecord;
use crate::hash::BlockHash;
use crate::id::WorkerId;
use crate::keyspace::Keyspace;
use crate::timestamp::{Hlc, MeshMs};

/// An operator's latest command for one incarnation of a worker, and the responses that its engine stores.
#[derive(Clone, Debug)]
pub struct Essentials {
    /// The worker.
    pub worker: WorkerId,
    /// The worker's record, which holds its labels or its removal.
    pub record: WorkerRecord,
    /// The stored responses, oldest first.
    pub responses: Vec<StoredResponse>,
    /// Whether the op that replaced the incarnation is known to be later than all these responses.
    pub was_replaced_later: bool,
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
    /// Creates essentials that consist of a record alone.
    #[must_use]
    pub fn without_responses(worker: &WorkerId, record: &WorkerRecord) -> Self {
        Self {
            worker: worker.clone(),
            record: record.clone(),
            responses: Vec::new(),
            was_replaced_later: false,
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
        if !other.responses.is_empty() {
            self.was_replaced_later = other.was_replaced_later;
        }
        self.responses.extend(other.responses);
    }

    /// Follows a step of mesh time to `now`. Timestamps later than `wrong_after` move by `step_ms`. The others are right,
    /// but must not be in the future. A command's deadline moves by `step_ms` if its timestamp changes.
    pub fn shift_times(&mut self, step_ms: i64, wrong_after: Option<MeshMs>, now: MeshMs) {
        let shifted = |time: Hlc| {
            let is_wrong = wrong_after.is_some_and(|after| time.ms() > after.0);
            let time = if is_wrong {
                time.shifted(step_ms)
            } else {
                time
            };
            time.min(Hlc::new(now.0, time.counter()))
        };

        if let Some(meta) = &mut self.record.meta {
            let given_at = shifted(meta.timestamp.hlc);
            if given_at != meta.timestamp.hlc {
                meta.shift_times(step_ms);
                meta.timestamp.hlc = given_at;
            }
        }
        if let Some(removed_at) = &mut self.record.removed_at {
            removed_at.hlc = shifted(removed_at.hlc);
        }
        for response in &mut self.responses {
            response.stored_at = shifted(response.stored_at);
        }
    }
}
