//! [`ReuseSettings`] holds what the prefix index cannot learn from KV events.

use std::num::NonZeroU32;

/// The parameters for predicting a model's cache hits that KV events do not provide.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ReuseSettings {
    /// The chunk size of chunked local attention, in tokens.
    pub chunk_tokens: Option<NonZeroU32>,
    /// The cost of loading a token from host memory, relative to recomputing it, from 0 to 1.
    pub host_cost: f64,
    /// The relative cost of loading a token from storage. Treated as at least `host_cost`.
    pub storage_cost: f64,
}

impl Default for ReuseSettings {
    fn default() -> Self {
        Self {
            chunk_tokens: None,
            host_cost: 0.25,
            storage_cost: 0.75,
        }
    }
}
