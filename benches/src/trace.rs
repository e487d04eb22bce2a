//! [`Trace`]: a recorded request trace in Mooncake's JSON Lines format, and its exact LRU hit rates.

use covey_crdt::table::Table;
use serde::Deserialize;

/// The half-life with which the gateway's estimator forgets old requests. The exact hit rates use the same weighting.
const HALF_LIFE_MS: f64 = 1_200_000.0;

pub(crate) struct Trace {
    pub(crate) block_tokens: u64,
    /// Sorted by arrival time.
    pub(crate) requests: Vec<TraceRequest>,
}

#[derive(Deserialize)]
pub(crate) struct TraceRequest {
    timestamp: f64,
    /// Prompt length in tokens.
    input_length: u64,
    /// One ID per full block. Equal IDs stand for equal prefixes.
    pub(crate) hash_ids: Vec<u64>,
}

impl TraceRequest {
    pub(crate) const fn arrival_ms(&self) -> u64 {
        self.timestamp as u64
    }
}

impl Trace {
    /// Parses a trace, and drops each prompt's partial last block.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut requests: Vec<TraceRequest> = text
            .lines()
            .map(serde_json::from_str)
            .collect::<Result<_, _>>()?;
        requests.sort_by_key(TraceRequest::arrival_ms);

        // The format does not state the block size. Infer it from the longest prompt, rounding to a power of two.
        let Some(longest) = requests.iter().max_by_key(|request| request.input_length) else {
            anyhow::bail!("the trace is empty");
        };
        let tokens_per_id = longest.input_length as f64 / longest.hash_ids.len().max(1) as f64;
        let block_tokens = 1 << tokens_per_id.log2().round() as u32;

        for request in &mut requests {
            let full_blocks = request.input_length / block_tokens;
            request.hash_ids.truncate(full_blocks as usize);
        }
        Ok(Self {
            block_tokens,
            requests,
        })
    }

    /// Returns the hit rate of a single LRU cache for each capacity, given in blocks.
    ///
    /// This is Mattson's stack algorithm. An access is a hit if its *reuse distance*, the number of distinct blocks
    /// used since the block's previous access, is below the capacity.
    pub(crate) fn lru_hit_rates<const N: usize>(&self, capacities: [f64; N]) -> [f64; N] {
        let accesses = self
            .requests
            .iter()
            .map(|request| request.hash_ids.len())
            .sum();
        let start_ms = self.requests.first().map_or(0, TraceRequest::arrival_ms);
        let mut stack = LruStack::new(accesses);
        let mut weighted_hits = [0.0; N];
        let mut weighted_accesses = 0.0;

        for request in &self.requests {
            // Growing the weight of new requests is equivalent to decaying the old ones.
            let weight = ((request.arrival_ms() - start_ms) as f64 / HALF_LIFE_MS).exp2();
            weighted_accesses += weight * request.hash_ids.len() as f64;

            for distance in request
                .hash_ids
                .iter()
                .filter_map(|id| stack.reuse_distance(*id))
            {
                for (hits, capacity) in weighted_hits.iter_mut().zip(capacities) {
                    if (distance as f64) < capacity {
                        *hits += weight;
                    }
                }
            }

            // Engines evict the end of a prompt first, so touch the blocks in reverse.
            for id in request.hash_ids.iter().rev() {
                stack.touch(*id);
            }
        }

        weighted_hits.map(|hits| hits / weighted_accesses)
    }
}

/// Computes reuse distances in logarithmic time.
struct LruStack {
    /// Accesses so far. They are numbered from 1.
    accesses: usize,
    /// The number of each block's latest access.
    latest_access: Table<u64, usize>,
    /// A Fenwick tree over access numbers, with a 1 at each block's latest access.
    tree: Vec<i64>,
}

impl LruStack {
    fn new(accesses_max: usize) -> Self {
        Self {
            accesses: 0,
            latest_access: Table::default(),
            tree: vec![0; accesses_max + 1],
        }
    }

    /// Returns how many distinct blocks were used more recently than `block`, or `None` if it was never used.
    fn reuse_distance(&self, block: u64) -> Option<i64> {
        let access = *self.latest_access.get(&block)?;
        Some(self.latest_access.len() as i64 - self.prefix_sum(access))
    }

    fn touch(&mut self, block: u64) {
        self.accesses += 1;
        if let Some(previous) = self.latest_access.insert(block, self.accesses) {
            self.add(previous, -1);
        }
        self.add(self.accesses, 1);
    }

    fn add(&mut self, mut index: usize, delta: i64) {
        while index < self.tree.len() {
            self.tree[index] += delta;
            index += lowest_set_bit(index);
        }
    }

    fn prefix_sum(&self, mut index: usize) -> i64 {
        let mut sum = 0;
        while index > 0 {
            sum += self.tree[index];
            index -= lowest_set_bit(index);
        }
        sum
    }
}

const fn lowest_set_bit(value: usize) -> usize {
    value & value.wrapping_neg()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_that_is_one_block_too_small_loses_the_end_of_a_prompt() -> anyhow::Result<()> {
        let lines = [[1, 2], [3, 4], [1, 2]]
            .map(|ids| format!(r#"{{"timestamp":0,"input_length":32,"hash_ids":{ids:?}}}"#));
        let trace = Trace::parse(&lines.join("\n"))?;

        assert_eq!(trace.block_tokens, 16);
        assert_eq!(
            trace.lru_hit_rates([2.0, 3.0, 4.0]),
            [0.0, 1.0 / 6.0, 2.0 / 6.0]
        );
        Ok(())
    }
}
