//! [`Deployment`]: a model on the GPUs of one worker.

use std::fmt;

use covey_engine::Group;

use crate::attention::Attention;
use crate::{Gpu, KvPrecision, Model, WeightPrecision};

pub(crate) const GIB: f64 = (1 << 30) as f64;
/// Memory that each GPU needs for activations and CUDA graphs.
const WORKSPACE_BYTES: f64 = 4e9;
/// Engines keep recurrent states in 32 bits, regardless of the KV cache's format.
const STATE_VALUE_BYTES: f64 = 4.0;
const GPUS_PER_SERVER: u32 = 8;
/// Most requests fill a sliding window up to this size.
const SHORT_WINDOW_TOKENS_MAX: u32 = 1_024;

/// A model, the GPUs that one worker runs it on, and the engine options that affect its speed and memory use.
#[derive(Clone, Debug, PartialEq)]
pub struct Deployment {
    /// The model.
    pub model: Model,
    /// The GPU type.
    pub gpu: &'static Gpu,
    /// Number of GPUs that the model is split across. Must divide the number of attention heads.
    pub tensor_parallel: u32,
    /// The format of the weights.
    pub weights: WeightPrecision,
    /// The format of the KV cache.
    pub kv_cache: KvPrecision,
    /// The fraction of each GPU's memory that the engine uses, from 0 to 1.
    pub memory_utilization: f64,
}

/// Why a model cannot run on the given GPUs.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum DeploymentError {
    /// The attention heads cannot be split evenly.
    #[error(
        "the model's {heads} attention heads cannot be split across {gpus} GPUs; use a divisor of {heads}"
    )]
    UnevenSplit {
        /// Number of attention heads.
        heads: u32,
        /// The requested tensor parallelism.
        gpus: u32,
    },
    /// The stated KV cache memory is too small for a request, or larger than the GPU's memory.
    #[error(
        "the size must be enough for one request, and less than the GPU's {gpu_gib:.0} GiB; use the size that the \
         engine logs for one GPU, with its unit, such as \"19.5GiB\""
    )]
    InvalidCacheMemory {
        /// The memory of one GPU.
        gpu_gib: f64,
    },
    /// The weights leave no room for a KV cache.
    #[error(
        "{deployment} does not fit in memory: the {weights} weights need {needed_gb:.0} GB, and {available_gb:.0} GB \
         are available for the weights and the KV cache; use {}a larger GPU or quantized weights",
        gpus_needed.map(|gpus| format!("tensor_parallel = {gpus}, ")).unwrap_or_default()
    )]
    OutOfMemory {
        /// The model and its GPUs.
        deployment: String,
        /// The format of the weights.
        weights: WeightPrecision,
        /// Size of the weights.
        needed_gb: f64,
        /// Usable memory of all GPUs together.
        available_gb: f64,
        /// The smallest tensor parallelism that fits, if there is one.
        gpus_needed: Option<u32>,
    },
}

impl Deployment {
    /// Returns what has not been validated against measurements or is only approximated, as sentences.
    #[must_use]
    pub fn caveats(&self) -> Vec<String> {
        let mut caveats = self.model.caveats.clone();
        if !self.gpu.is_validated {
            caveats.push(format!(
                "The {} has not been validated against measurements, so the error may be larger.",
                self.gpu.name
            ));
        }
        if self.tensor_parallel > GPUS_PER_SERVER {
            caveats.push(format!(
                "Tensor parallelism across more than {GPUS_PER_SERVER} GPUs has not been validated. The estimate \
                 ignores the slower links between servers."
            ));
        }

        let long_window = self
            .model
            .layers
            .iter()
            .find_map(|layer| match layer.group {
                Group::Sliding { window_tokens } if window_tokens > SHORT_WINDOW_TOKENS_MAX => {
                    Some(window_tokens)
                }
                Group::Full | Group::Sliding { .. } | Group::Recurrent => None,
            });
        if let Some(tokens) = long_window {
            caveats.push(format!(
                "The speeds assume that every request fills the attention window of {tokens} tokens. This overstates \
                 the cost of shorter requests."
            ));
        }
        caveats
    }

    /// Returns the size of all weights in bytes.
    #[must_use]
    pub fn weight_bytes(&self) -> f64 {
        let embedding_bytes = self.model.embedding_parameters * WeightPrecision::Bf16.bytes();
        self.dense_bytes() + self.expert_bytes() + embedding_bytes
    }

    /// Returns the memory that a cache of [`tokens`](crate::KvCache::tokens) takes on each GPU, in GiB.
    #[must_use]
    pub fn cache_gib(&self, tokens: u64) -> f64 {
        tokens as f64 * self.group_cache_bytes(Group::Full) / GIB
    }

    pub(crate) fn gpus(&self) -> f64 {
        self.tensor_parallel.into()
    }

    /// Returns the memory that all GPUs together have for the weights and the KV cache.
    pub(crate) fn usable_bytes(&self) -> f64 {
        let per_gpu = self.gpu.memory_bytes * self.memory_utilization - WORKSPACE_BYTES;
        self.gpus() * per_gpu.max(0.0)
    }

    /// Returns the format of the layer weights outside the routed experts. The 4-bit checkpoints of mixture-of-experts
    /// models usually quantize only the experts.
    pub(crate) fn dense_precision(&self) -> WeightPrecision {
        let has_four_bits = matches!(self.weights, WeightPrecision::Fp4 | WeightPrecision::Int4);
        if has_four_bits && self.model.experts.layers > 0.0 {
            WeightPrecision::Bf16
        } else {
            self.weights
        }
    }

    /// Returns the size of the weights that every step reads. The output head is never quantized.
    pub(crate) fn dense_bytes(&self) -> f64 {
        self.model.dense_parameters * self.dense_precision().bytes()
            + self.model.head_parameters * WeightPrecision::Bf16.bytes()
    }

    pub(crate) fn expert_bytes(&self) -> f64 {
        self.model.experts.parameters * self.weights.bytes()
    }

    /// Returns the bytes that one GPU caches for a layer: per token, or per request if the layer is recurrent.
    pub(crate) fn layer_cache_bytes(&self, layer: &Attention) -> f64 {
        let heads = layer.cache_heads.div_ceil(self.tensor_parallel);
        let value_bytes = if layer.group == Group::Recurrent {
            STATE_VALUE_BYTES
        } else {
            self.kv_cache.bytes()
        };
        let index_bytes = layer.indexer.map_or(0.0, |indexer| indexer.key_bytes);

        f64::from(heads) * layer.values_per_head * value_bytes + index_bytes
    }

    /// Sums [`Self::layer_cache_bytes`] over all layers of one kind.
    pub(crate) fn group_cache_bytes(&self, group: Group) -> f64 {
        let layers = self
            .model
            .layers
            .iter()
            .filter(|layer| layer.group == group);
        layers.map(|layer| self.layer_cache_bytes(layer)).sum()
    }
}

impl fmt::Display for Deployment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} on {} {}",
            self.model.name, self.tensor_parallel, self.gpu.name
        )
    }
}
