//! The workers: each has a FIFO queue in front of a constant prefill rate, and a prefix cache of whole blocks.
//!
//! Requests are computed in the order of their arrival, so the cached part of a prompt is fixed when the request is sent.
//! Not here: routing (`arms`).

use super::lru::{Lru, Touched};
use super::trace::Request;

/// Sizes of the fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FleetConfig {
    /// Number of workers.
    pub workers: usize,
    /// Size of each worker's KV cache in tokens.
    pub cache_tokens: u64,
    /// Prompt tokens that each worker computes per second.
    pub prefill_tokens_per_s: u64,
    /// Tokens per block.
    pub block_tokens: u32,
}

#[derive(Clone, Debug)]
struct Worker {
    cache: Lru,
    free_at_us: u64,
    computed_tokens: u64,
}

/// Result of sending a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sent {
    /// Cached prompt tokens.
    pub(super) hit_tokens: u64,
    /// Time of the first byte of the response in microseconds.
    pub(super) first_byte_us: u64,
    /// Changes of the cache.
    pub(super) touched: Touched,
}

/// All workers.
#[derive(Clone, Debug)]
pub(super) struct Fleet {
    pub(super) config: FleetConfig,
    workers: Vec<Worker>,
}

impl Fleet {
    /// Creates idle workers with empty caches.
    pub(super) fn new(config: FleetConfig) -> Self {
        let worker = Worker {
            cache: config.empty_cache(1),
            free_at_us: 0,
            computed_tokens: 0,
        };
        Self {
            config,
            workers: vec![worker; config.workers],
        }
    }

    /// Returns the number of blocks of a chain that are in the cache when the worker has computed its queue.
    pub(super) fn depth(&self, worker: usize, chain: &[u64]) -> usize {
        self.workers[worker].cache.depth(chain)
    }

    /// Returns the time until the worker has computed its queue and this number of tokens, in microseconds.
    pub(super) fn delay_us(&self, now_us: u64, worker: usize, tokens: u64) -> u64 {
        self.workers[worker].free_at_us.saturating_sub(now_us)
            + tokens * 1_000_000 / self.config.prefill_tokens_per_s
    }

    /// Sends a request to a worker.
    pub(super) fn send(&mut self, now_us: u64, worker: usize, request: &Request) -> Sent {
        let hit_tokens = request.tokens_in(
            self.depth(worker, &request.blocks),
            self.config.block_tokens,
        );
        let computed = request.input_tokens - hit_tokens;
        let first_byte_us = now_us + self.delay_us(now_us, worker, computed);
        let worker = &mut self.workers[worker];
        worker.free_at_us = first_byte_us;
        worker.computed_tokens += computed;
        Sent {
            hit_tokens,
            first_byte_us,
            touched: worker.cache.touch(&request.blocks),
        }
    }

    /// Returns the tokens that the busiest worker computed, divided by the mean of all workers.
    pub(super) fn max_over_mean_work(&self) -> f64 {
        let computed = || self.workers.iter().map(|worker| worker.computed_tokens);
        let (max, sum) = (computed().max().unwrap_or(0), computed().sum::<u64>());
        if sum == 0 {
            1.0
        } else {
            max as f64 * self.workers.len() as f64 / sum as f64
        }
    }
}

impl FleetConfig {
    /// Returns an empty cache with the size of the caches of `workers` workers.
    pub(super) fn empty_cache(&self, workers: usize) -> Lru {
        Lru::new((self.cache_tokens * workers as u64 / u64::from(self.block_tokens)) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_are_computed_in_order_and_without_cached_tokens() {
        let config = FleetConfig {
            workers: 2,
            cache_tokens: 1_000,
            prefill_tokens_per_s: 1_000,
            block_tokens: 100,
        };
        let mut fleet = Fleet::new(config);
        let request = |blocks: &[u64], input_tokens| Request {
            blocks: blocks.into(),
            input_tokens,
            ..Request::default()
        };
        let first = fleet.send(0, 0, &request(&[1, 2, 3], 250));
        assert_eq!((first.hit_tokens, first.first_byte_us), (0, 250_000));
        let second = fleet.send(100_000, 0, &request(&[1, 2, 3], 250));
        assert_eq!(
            (second.hit_tokens, second.first_byte_us),
            (250, 250_000),
            "it waits until the blocks are computed"
        );
        let third = fleet.send(100_000, 0, &request(&[1, 2, 4], 300));
        assert_eq!((third.hit_tokens, third.first_byte_us), (200, 350_000));
        assert_eq!(
            (
                fleet.delay_us(300_000, 0, 0),
                fleet.delay_us(300_000, 1, 10)
            ),
            (50_000, 10_000)
        );
        assert!((fleet.max_over_mean_work() - 2.0).abs() < 1e-9);
    }
}
