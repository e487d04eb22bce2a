//! [`Speeds`]: the parameters of the simulated engine's step time, derived from a deployment.

use covey_engine::Group;
use serde::{Deserialize, Serialize};

use crate::{Constants, Deployment};

const MICROSECONDS_PER_SECOND: f64 = 1e6;
/// Each weight takes one multiplication and one addition per token.
const FLOPS_PER_PARAMETER: f64 = 2.0;
/// Hidden states have 16 bits, even if the weights are quantized.
const ACTIVATION_BYTES: f64 = 2.0;
/// The fraction of the peak compute rate that prefill attention reaches. The benchmark prompts are too short to fit it,
/// so it follows the results of [FlashAttention-3](https://arxiv.org/abs/2407.08608) with a causal mask.
const ATTENTION_EFFICIENCY: f64 = 0.6;

/// An engine's speeds. Each field corresponds to the scenario key with the same name, apart from the unit suffix.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Speeds {
    /// Prefill rate at the start of a prompt.
    pub prefill_tokens_per_s: f64,
    /// The context length at which attention doubles the cost of a prompt token.
    pub attention_tokens: f64,
    /// Time to read the dense weights.
    pub decode_step_us: f64,
    /// The rate at which decoding requests read their context.
    pub decode_read_tokens_per_s: f64,
    /// Time that each decoding request adds to a step.
    pub decode_per_request_us: f64,
    /// Fixed time per step.
    pub step_overhead_us: f64,
    /// Time to read all experts.
    pub expert_read_us: f64,
    /// The fraction of the experts that one token selects.
    pub active_experts: f64,
    /// Delay before a request can be scheduled.
    pub request_overhead_us: f64,
}

impl Speeds {
    /// Applies the roofline model to a deployment that [`KvCache::derive`](crate::KvCache::derive) accepts.
    #[must_use]
    pub fn derive(deployment: &Deployment, constants: &Constants) -> Self {
        let gpu = deployment.gpu;
        let attention = AttentionWork::of(deployment);

        let attention_flops_per_s = gpu.bf16_flops * ATTENTION_EFFICIENCY;
        let token_s = token_seconds(deployment, constants);
        let prompt_token_s = token_s + attention.fixed_flops / attention_flops_per_s;
        let token_pair_s = attention.flops_per_context_token / attention_flops_per_s;

        let cache_bytes_per_s = gpu.memory_bytes_per_s * constants.cache_read_efficiency;
        let output_token_s = token_s + attention.fixed_bytes / cache_bytes_per_s;
        let context_token_s = attention.bytes_per_context_token / cache_bytes_per_s
            + attention.full_layers * constants.context_token_ns / 1e9;

        // Each GPU reads its share of the weights in parallel with the others.
        let weight_bytes_per_us =
            gpu.memory_bytes_per_s * deployment.gpus() / MICROSECONDS_PER_SECOND;

        Self {
            prefill_tokens_per_s: 1.0 / prompt_token_s,
            attention_tokens: prompt_token_s / token_pair_s,
            decode_step_us: deployment.dense_bytes()
                / (weight_bytes_per_us * constants.weight_read_efficiency),
            decode_read_tokens_per_s: 1.0 / context_token_s,
            decode_per_request_us: constants.output_token_us
                + output_token_s * MICROSECONDS_PER_SECOND,
            step_overhead_us: step_overhead_us(deployment, constants),
            expert_read_us: deployment.expert_bytes()
                / (weight_bytes_per_us * constants.expert_read_efficiency),
            active_experts: deployment.model.experts.active_fraction,
            request_overhead_us: constants.request_overhead_us,
        }
    }
}

/// What one GPU reads and computes for one token's attention, over all layers.
///
/// Full attention grows with the context. Windows and recurrent states have a fixed cost, for which we assume that the
/// context fills the window.
#[derive(Default)]
struct AttentionWork {
    full_layers: f64,
    bytes_per_context_token: f64,
    flops_per_context_token: f64,
    fixed_bytes: f64,
    fixed_flops: f64,
}

impl AttentionWork {
    fn of(deployment: &Deployment) -> Self {
        let mut work = Self::default();
        for layer in &deployment.model.layers {
            let bytes = deployment.layer_cache_bytes(layer);
            let flops = layer.flops_per_pair / deployment.gpus();

            if layer.group == Group::Recurrent {
                // The state is read and written back.
                work.fixed_bytes += 2.0 * bytes;
            } else if let Some(tokens) = layer.attended_tokens_max() {
                work.fixed_bytes += f64::from(tokens) * bytes;
                work.fixed_flops += f64::from(tokens) * flops;
            } else {
                work.full_layers += 1.0;
                work.bytes_per_context_token += bytes;
                work.flops_per_context_token += flops;
            }

            // Every GPU runs the whole indexer.
            if let Some(indexer) = layer.indexer {
                work.bytes_per_context_token += indexer.key_bytes;
                work.flops_per_context_token += indexer.flops_per_pair;
            }
        }
        work
    }
}

/// Returns the time that one more token adds to a step, excluding its attention to earlier tokens.
fn token_seconds(deployment: &Deployment, constants: &Constants) -> f64 {
    let Deployment { model, gpu, .. } = deployment;
    let gpus = deployment.gpus();

    let dense_flops_per_s =
        gpus * gpu.flops(deployment.dense_precision()) * constants.dense_compute_efficiency;
    let dense_s = FLOPS_PER_PARAMETER * model.dense_parameters / dense_flops_per_s;

    let expert_flops_per_s =
        gpus * gpu.flops(deployment.weights) * constants.expert_compute_efficiency;
    let active_parameters = model.experts.parameters * model.experts.active_fraction;
    let expert_s = FLOPS_PER_PARAMETER * active_parameters / expert_flops_per_s;

    // Every GPU normalizes the whole hidden state, so tensor parallelism does not speed this part up.
    let hidden_bytes = model.layers.len() as f64 * model.hidden_size * ACTIVATION_BYTES;
    let activation_s = constants.activation_passes * hidden_bytes / gpu.memory_bytes_per_s;

    // A layer has two all-reduces. In a ring all-reduce, each of n GPUs sends 2 (n − 1) / n of the data.
    let sent_bytes = 2.0 * hidden_bytes * 2.0 * (gpus - 1.0) / gpus;
    let all_reduce_s =
        sent_bytes / (gpu.interconnect_bytes_per_s * constants.all_reduce_efficiency);

    let sparse_layers = model
        .layers
        .iter()
        .filter(|layer| layer.indexer.is_some())
        .count();
    let selection_s = sparse_layers as f64 * constants.sparse_token_us / MICROSECONDS_PER_SECOND;

    dense_s + expert_s + activation_s + all_reduce_s + selection_s
}

/// Returns the part of a step's duration that depends neither on its tokens nor on the size of the weights.
fn step_overhead_us(deployment: &Deployment, constants: &Constants) -> f64 {
    let model = &deployment.model;
    let doublings = deployment.tensor_parallel.next_power_of_two().ilog2();

    let mut overhead_us = model.experts.layers * constants.expert_layer_us;
    for layer in &model.layers {
        overhead_us += constants.layer_us + f64::from(doublings) * constants.all_reduce_us;
        if layer.is_compressed {
            overhead_us += constants.compressed_layer_us;
        }
        if layer.indexer.is_some() {
            overhead_us += constants.sparse_layer_us;
        }
    }
    overhead_us
}
