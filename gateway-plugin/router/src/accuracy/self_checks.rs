//! [`SelfChecks`] verifies that the gateway computes the same blocks as the engines.
//!
//! After a response, a check looks for the prompt's last full block in the worker's feed of KV events. If the block was
//! absent before the request and is present now, then the chat template, tokenizer, salt, block size and feed are all
//! correct. The results are kept in [`CheckResults`](crate::prediction::CheckResults).

use std::sync::Arc;
use std::time::Duration;

use covey_prompt::{RequestKey, RequestKind};
use parking_lot::Mutex;

use crate::clock::Instant;
use crate::mesh::MeshLink;
use crate::prediction::Mismatch;
use crate::workers::{Pool, Worker};

/// How long a check waits for KV events after the response. Engines publish events with every step.
const EVENTS_WAIT: Duration = Duration::from_secs(2);
/// The most checks that can wait for one pool and kind of request. Further requests are not checked.
const OPEN_PER_KIND_MAX: usize = 16;
/// The most checks that can wait in total.
const OPEN_MAX: usize = 256;

/// A finished request whose last full block was not in its worker's feed when it started.
#[derive(Debug)]
pub(crate) struct SelfCheck {
    pub(crate) pool: Arc<Pool>,
    pub(crate) worker: Arc<Worker>,
    pub(crate) kind: RequestKind,
    /// The block hashes of the prompt as the gateway tokenized it.
    pub(crate) key: RequestKey,
    /// The prompt length according to the worker, or 0 if it reported none.
    pub(crate) reported_tokens: u64,
    pub(crate) started_at: Instant,
    pub(crate) ended_at: Instant,
}

/// The checks that are waiting for KV events.
#[derive(Debug, Default)]
pub(crate) struct SelfChecks(Mutex<Vec<SelfCheck>>);

impl SelfChecks {
    /// Runs a check now, or later if its events have not arrived.
    pub(crate) fn start(&self, check: SelfCheck, link: &MeshLink) {
        if check.conclude(link, check.ended_at) {
            return;
        }

        let mut open = self.0.lock();
        if open.len() >= OPEN_MAX {
            return;
        }

        let similar_checks = open
            .iter()
            .filter(|other| {
                other.kind == check.kind && Arc::ptr_eq(&other.pool.state, &check.pool.state)
            })
            .count();
        if similar_checks < OPEN_PER_KIND_MAX {
            open.push(check);
        }
    }

    /// Returns whether any check still needs [`Self::poll`].
    pub(crate) fn is_waiting(&self) -> bool {
        !self.0.lock().is_empty()
    }

    /// Runs the waiting checks again.
    pub(crate) fn poll(&self, link: &MeshLink, now: Instant) {
        self.0.lock().retain(|check| !check.conclude(link, now));
    }
}

impl SelfCheck {
    /// Records the result, if there is one by now. Returns whether the check has ended.
    fn conclude(&self, link: &MeshLink, now: Instant) -> bool {
        let index = link.index_snapshot();
        // Without a current feed, the check can prove nothing and is abandoned.
        let Some(feed) = index.feed(self.worker.no()) else {
            return true;
        };
        if link.is_stale() {
            return true;
        }

        let results = &self.pool.state.checks;
        let key = &self.key;
        let settings = self.pool.reuse_settings();
        // Engines always recompute a prompt's last token. Adding a token makes the last block count as reusable.
        let tokens = key.length().units() + 1;
        let stored = index
            .reuse(key.keyspace(), key.chain(), tokens, settings)
            .for_worker(self.worker.no());

        // Sliding windows and checkpoints are not checked, because the engine keeps only some of them.
        if stored.is_whole || stored.unknown.is_some() {
            // A hybrid engine stores nothing of a prompt that is shorter than its largest block.
            if stored.prefix_tokens > 0 {
                results.passed(self.pool.name(), self.kind);
            }
            return true;
        }

        let is_due = now >= self.ended_at + EVENTS_WAIT;
        // An incomplete feed can lack the first blocks of a correct chain.
        if is_due && feed.is_complete {
            let (cause, evidence) = self.cause();
            results.failed(self.pool.name(), self.kind, cause, evidence);
        }
        is_due
    }

    /// Returns the likely cause of a failure, and the observation that shows it.
    fn cause(&self) -> (Mismatch, String) {
        let id = self.worker.id();
        let tokens = self.key.length().units();
        let block_tokens = self.key.keyspace().block_units;
        let reported = self.reported_tokens;

        if let Some(size) = self.worker.event_block_tokens()
            && size != block_tokens
        {
            let evidence =
                format!("blocks of worker {id} have {size} tokens instead of {block_tokens}");
            (Mismatch::BlockSize, evidence)
        } else if reported > 0 && reported != tokens {
            let evidence =
                format!("worker {id} counted {reported} prompt tokens instead of {tokens}");
            (Mismatch::Tokenization, evidence)
        } else if !self.worker.feed_lag.has_advanced_since(self.started_at) {
            let evidence = format!("worker {id} computed a new prompt, and no KV event arrived");
            (Mismatch::Events, evidence)
        } else {
            let evidence =
                format!("worker {id} stored other blocks for a prompt of the same length");
            if self.kind == RequestKind::Salted {
                (Mismatch::SaltOrAdapter, evidence)
            } else {
                (Mismatch::Tokenization, evidence)
            }
        }
    }
}
