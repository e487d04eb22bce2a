//! [`SelfChecks`]: looks for the last full block of finished prompts in the feeds of their workers.
//!
//! If the block was absent before the request and is present after it, the whole path is right: template, tokenizer,
//! salt, block size and feed. The results are kept in [`CheckResults`](crate::workers::CheckResults).

use std::sync::Arc;

use covey_prompt::{RequestKey, RequestKind};
use parking_lot::Mutex;

use super::detector::Mismatch;
use crate::mesh::MeshLink;
use crate::workers::{Pool, Worker};

/// Time after a response within which its events must have arrived. Engines publish them with each step.
const EVENTS_WAIT_US: u64 = 2_000_000;
/// Maximum number of waiting checks of one pool and kind, and of all. Further requests are not checked.
const OPEN_PER_KIND_MAX: usize = 16;
const OPEN_MAX: usize = 256;

/// A finished request whose last full block was not in the feed of its worker.
#[derive(Debug)]
pub(crate) struct SelfCheck {
    pub(crate) pool: Arc<Pool>,
    pub(crate) worker: Arc<Worker>,
    pub(crate) kind: RequestKind,
    /// Hashes of the tokens that the gateway has computed.
    pub(crate) key: RequestKey,
    /// Length of the prompt by the worker; 0 if it has reported none.
    pub(crate) reported_tokens: u64,
    pub(crate) started_us: u64,
    pub(crate) ended_us: u64,
}

/// The checks that wait for events.
#[derive(Debug, Default)]
pub(crate) struct SelfChecks(Mutex<Vec<SelfCheck>>);

impl SelfChecks {
    /// Runs a check now, or later if its events have not arrived.
    pub(crate) fn start(&self, check: SelfCheck, link: &MeshLink) {
        if check.conclude(link, check.ended_us) {
            return;
        }
        let mut open = self.0.lock();
        let is_alike = |other: &&SelfCheck| {
            other.kind == check.kind && Arc::ptr_eq(&other.pool.state, &check.pool.state)
        };
        if open.len() < OPEN_MAX && open.iter().filter(is_alike).count() < OPEN_PER_KIND_MAX {
            open.push(check);
        }
    }

    pub(crate) fn is_waiting(&self) -> bool {
        !self.0.lock().is_empty()
    }

    /// Runs the waiting checks again.
    pub(crate) fn poll(&self, link: &MeshLink, now_us: u64) {
        self.0.lock().retain(|check| !check.conclude(link, now_us));
    }
}

impl SelfCheck {
    /// Records the result, if there is one by now. Returns whether the check has ended.
    fn conclude(&self, link: &MeshLink, now_us: u64) -> bool {
        let reading = link.index_snapshot();
        let Some(feed) = reading.feed(self.worker.no()).filter(|_| !link.is_stale()) else {
            return true;
        };
        let (results, key, settings) = (
            &self.pool.state.checks,
            &self.key,
            self.pool.reuse_settings(),
        );
        // With one more token, the last block of the prompt can be reused, too.
        let tokens = key.length().units() + 1;
        let stored = reading
            .reuse(key.keyspace(), key.chain(), tokens, settings)
            .for_worker(self.worker.no());
        // Windows and checkpoints are not checked: the engine keeps only some of them.
        if stored.is_whole || stored.unknown.is_some() {
            // A hybrid engine stores nothing of a prompt that is shorter than its largest block.
            if stored.prefix_tokens > 0 {
                results.passed(self.pool.name(), self.kind);
            }
            return true;
        }
        let is_due = now_us >= self.ended_us + EVENTS_WAIT_US;
        // An incomplete feed can lack the first blocks of a correct chain.
        if is_due && feed.is_complete {
            let (cause, evidence) = self.cause();
            results.failed(self.pool.name(), self.kind, cause, evidence);
        }
        is_due
    }

    /// Returns the likely cause of a failure, and the observation that shows it.
    fn cause(&self) -> (Mismatch, String) {
        let (id, tokens) = (self.worker.id(), self.key.length().units());
        let (block_tokens, reported) = (self.key.keyspace().block_units, self.reported_tokens);
        let other_size = self.worker.event_block_tokens();
        if let Some(size) = other_size.filter(|size| *size != block_tokens) {
            let seen =
                format!("blocks of worker {id} have {size} tokens instead of {block_tokens}");
            (Mismatch::BlockSize, seen)
        } else if reported > 0 && reported != tokens {
            let seen = format!("worker {id} counted {reported} prompt tokens instead of {tokens}");
            (Mismatch::Tokenization, seen)
        } else if !self.worker.feed_lag.has_advanced_since(self.started_us) {
            let seen = format!("worker {id} computed a new prompt, and no KV event arrived");
            (Mismatch::Events, seen)
        } else {
            let seen = format!("worker {id} stored other blocks for a prompt of the same length");
            if self.kind == RequestKind::Salted {
                (Mismatch::SaltOrAdapter, seen)
            } else {
                (Mismatch::Tokenization, seen)
            }
        }
    }
}
