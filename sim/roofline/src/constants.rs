//! [`Constants`]: how far real engines fall short of a GPU's peak rates.

use serde::Deserialize;

/// The fitted parameters of the roofline model, which are the same for all models and GPUs.
///
/// An *efficiency* is the fraction of a peak rate that engines reach.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Constants {
    /// Memory bandwidth efficiency when reading dense weights.
    pub(crate) weight_read_efficiency: f64,
    /// Memory bandwidth efficiency when reading expert weights.
    pub(crate) expert_read_efficiency: f64,
    /// Memory bandwidth efficiency when reading the KV cache.
    pub(crate) cache_read_efficiency: f64,
    /// Time per context token and layer in a decode step, in addition to reading its bytes.
    pub(crate) context_token_ns: f64,
    /// Compute efficiency of dense layers.
    pub(crate) dense_compute_efficiency: f64,
    /// Compute efficiency of experts, whose matrices are smaller.
    pub(crate) expert_compute_efficiency: f64,
    /// Interconnect efficiency of the all-reduce between tensor-parallel GPUs.
    pub(crate) all_reduce_efficiency: f64,
    /// How often a layer reads or writes a token's hidden state outside its matrix multiplications.
    pub(crate) activation_passes: f64,
    /// Fixed time per layer and step, mostly for launching kernels.
    pub(crate) layer_us: f64,
    /// Additional fixed time for a layer with experts.
    pub(crate) expert_layer_us: f64,
    /// Additional fixed time for a layer with latent or linear attention, which runs more kernels.
    pub(crate) compressed_layer_us: f64,
    /// Additional fixed time for a layer with sparse attention.
    pub(crate) sparse_layer_us: f64,
    /// Time that a layer with sparse attention needs to select the context for one token.
    pub(crate) sparse_token_us: f64,
    /// All-reduce latency per layer, for each doubling of the number of GPUs.
    pub(crate) all_reduce_us: f64,
    /// Time to sample and emit one output token.
    pub(crate) output_token_us: f64,
    /// Time that a request spends in the engine's HTTP server and tokenizer.
    pub(crate) request_overhead_us: f64,
}

impl Default for Constants {
    /// Returns the constants that `make fit-engines` fitted to published measurements.
    fn default() -> Self {
        toml::from_str(include_str!("../data/constants.toml"))
            .expect("the built-in constants should be valid")
    }
}
