//! [`Counts`]: sums over requests. Pools, keys and workers have the same ones, and gateways send them in batches.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use smol_str::SmolStr;

/// Largest value of a counter. Workers and peers can report any number, and readers add several counters.
const COUNT_MAX: u64 = 1 << 56;
/// Buckets of a histogram for each doubling. The middle of one is within 4.5 % of its values.
const BUCKETS_PER_DOUBLING: f64 = 8.0;

/// What requests are counted for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Subject {
    /// A base model.
    Pool(SmolStr),
    /// A base model and the name of a key.
    Key(SmolStr, SmolStr),
    Worker(SmolStr),
}

/// A batch is a sequence of these in MessagePack.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Row {
    /// Requests that have ended since the last row of the subject.
    Ended(Subject, Box<Counts>),
    /// The queue of a pool at the gateway. Without a row, it is empty.
    Queue(SmolStr, QueueView),
}

/// The requests that wait for a pool now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueView {
    /// In the queues of the gateways.
    pub gateways: u32,
    /// Those of them that need room in a cache.
    pub for_kv_cache: u32,
    /// Those of them that have waited longer than the `ttft` of the SLO.
    pub overdue: u32,
    /// Inside the engines, by their last reports.
    pub engines: u32,
}

impl QueueView {
    pub(crate) const fn all(self) -> u32 {
        self.gateways.saturating_add(self.engines)
    }

    pub(crate) const fn plus(self, other: Self) -> Self {
        Self {
            gateways: self.gateways.saturating_add(other.gateways),
            for_kv_cache: self.for_kv_cache.saturating_add(other.for_kv_cache),
            overdue: self.overdue.saturating_add(other.overdue),
            engines: self.engines.saturating_add(other.engines),
        }
    }
}

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Sums over requests that have ended. Their order is part of the wire format.
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default)]
        pub(crate) struct Counts {
            /// Cause of the last failure.
            pub(crate) last_error: SmolStr,
            /// Of streams. An abandoned one counts with the time that its client has waited.
            pub(crate) first_token: Histogram,
            $($(#[$doc])* pub(crate) $name: u64,)*
        }

        impl Counts {
            /// Adds later requests.
            pub(crate) fn add(&mut self, later: &Self) {
                $(self.$name = self.$name.saturating_add(later.$name).min(COUNT_MAX);)*
                self.first_token.add(&later.first_token);
                if !later.last_error.is_empty() {
                    self.last_error.clone_from(&later.last_error);
                }
            }
        }
    };
}

counts! {
    requests,
    /// Completed within the SLO, and outside it.
    good,
    slow,
    /// Failed because of a worker or the gateway.
    broken,
    /// Rejected because of an overload.
    shed,
    /// Their clients have left after waiting for the first token.
    abandoned,
    /// Rejected by the limits of their key.
    limited,
    /// Completed requests that start a conversation, or compute most of one again.
    started,
    /// The three parts of their durations. Without streaming, the last one includes the second.
    queue_us,
    engine_us,
    decoding_us,
    /// Output tokens within that last part.
    output_tokens,
    /// Prompt tokens of the requests for which the worker has reported cached tokens, and these.
    prompt_tokens,
    cached_tokens,
    /// Prompt tokens that were not cached, by the report or else by the prediction.
    computed_tokens,
    /// Prompt tokens of the requests that were looked up, and the causes of the computed ones.
    explained_tokens,
    new_tokens,
    evicted_tokens,
    elsewhere_tokens,
    lost_tokens,
    /// Evicted tokens of conversations that had paused only briefly.
    thrashed_tokens,
    /// Tokens of the prompts that were compared with earlier ones, and those that repeat them after a difference.
    sampled_tokens,
    repeated_tokens,
    /// Requests of which these are over a quarter, and the positions of their differences.
    changed,
    changed_at_tokens,
    /// In the mode `shadow`: prompt tokens, and the cached ones at the selected workers and at those of the mesh.
    shadow_prompt_tokens,
    shadow_selected_tokens,
    shadow_mesh_tokens,
}

impl Counts {
    pub(crate) fn sum<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        all.into_iter().for_each(|it| sum.add(it));
        sum
    }

    /// Returns the requests that have failed for lack of capacity.
    pub(crate) const fn unserved(&self) -> u64 {
        self.shed + self.abandoned
    }

    pub(crate) const fn failed(&self) -> u64 {
        self.broken + self.unserved()
    }

    /// Returns the requests to which the SLO applies. The others have ended because of their clients.
    pub(crate) const fn judged(&self) -> u64 {
        self.good + self.slow + self.failed()
    }

    pub(crate) const fn duration_us(&self) -> u64 {
        self.queue_us + self.engine_us + self.decoding_us
    }

    pub(crate) fn tpot_ms(&self) -> Option<f64> {
        ratio(self.decoding_us, self.output_tokens).map(|us| us / 1e3)
    }
}

/// The buckets that are not empty, sorted, with their counts. Most rows have few requests, so an HDR histogram would be
/// hundreds of times larger.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Histogram(SmallVec<[(u8, u32); 2]>);

impl Histogram {
    pub(crate) fn record(&mut self, us: u64) {
        self.count(((us as f64).log2() * BUCKETS_PER_DOUBLING).round() as u8, 1);
    }

    fn add(&mut self, other: &Self) {
        other
            .0
            .iter()
            .for_each(|(bucket, count)| self.count(*bucket, *count));
    }

    fn count(&mut self, bucket: u8, count: u32) {
        match self.0.binary_search_by_key(&bucket, |it| it.0) {
            Ok(at) => self.0[at].1 = self.0[at].1.saturating_add(count),
            Err(at) => self.0.insert(at, (bucket, count)),
        }
    }

    pub(crate) fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        let mut rank = quantile * self.0.iter().map(|it| f64::from(it.1)).sum::<f64>();
        let (bucket, _) = self.0.iter().find(|(_, count)| {
            rank -= f64::from(*count);
            rank <= 0.0
        })?;
        Some((f64::from(*bucket) / BUCKETS_PER_DOUBLING).exp2() / 1e3)
    }
}

pub(crate) fn ratio(sum: u64, count: u64) -> Option<f64> {
    (count > 0).then(|| sum as f64 / count as f64)
}

pub(crate) fn share(part: u64, whole: u64) -> Option<f64> {
    ratio(part.min(whole), whole)
}
