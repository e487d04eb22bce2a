//! [`KvCache`]: the size and layout of the cache that fits beside a model's weights.

use covey_engine::Group;

use crate::deployment::GIB;
use crate::{Deployment, DeploymentError};

/// A deployment is only usable if its cache holds a request of this length.
const REQUEST_TOKENS_MIN: u64 = 1_024;
/// Each GPU is assumed to have its own 400 Gbit/s network link.
const NETWORK_BYTES_PER_S: f64 = 50e9;

/// The KV cache of one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvCache {
    /// Cache size in tokens, which all attention groups share. A token that two groups hold counts twice.
    pub tokens: u64,
    /// The attention groups. The last one has full attention.
    pub groups: Vec<Group>,
    /// The size of one request's recurrent states, in tokens. Zero for models without linear attention.
    pub state_tokens: u64,
    /// The rate of loading tokens from host memory.
    pub host_tokens_per_s: u64,
    /// The rate of receiving tokens from a prefill worker.
    pub transfer_tokens_per_s: u64,
}

impl KvCache {
    /// Derives the cache from the memory that the weights leave free.
    ///
    /// # Errors
    /// Fails if the model cannot be split across the GPUs, or does not fit in their memory.
    pub fn derive(deployment: &Deployment) -> Result<Self, DeploymentError> {
        check_split(deployment)?;

        Self::in_free_memory(deployment).ok_or_else(|| DeploymentError::OutOfMemory {
            deployment: deployment.to_string(),
            weights: deployment.weights,
            needed_gb: deployment.weight_bytes() / 1e9,
            available_gb: deployment.usable_bytes() / 1e9,
            gpus_needed: fewest_gpus(deployment),
        })
    }

    /// Derives the cache from the memory that a real engine has allocated for it on each GPU.
    ///
    /// # Errors
    /// Fails if the model cannot be split across the GPUs, or if the size is impossible.
    pub fn with_memory(
        deployment: &Deployment,
        bytes_per_gpu: f64,
    ) -> Result<Self, DeploymentError> {
        check_split(deployment)?;

        let gpu_bytes = deployment.gpu.memory_bytes;
        match Self::in_memory(deployment, bytes_per_gpu) {
            Some(cache) if bytes_per_gpu < gpu_bytes => Ok(cache),
            _ => Err(DeploymentError::InvalidCacheMemory {
                gpu_gib: gpu_bytes / GIB,
            }),
        }
    }

    fn in_free_memory(deployment: &Deployment) -> Option<Self> {
        let free_bytes = deployment.usable_bytes() - deployment.weight_bytes();
        Self::in_memory(deployment, free_bytes / deployment.gpus())
    }

    /// Returns the cache, or `None` if it would be too small to use.
    fn in_memory(deployment: &Deployment, bytes_per_gpu: f64) -> Option<Self> {
        let token_bytes = deployment.group_cache_bytes(Group::Full);
        let to_tokens = |bytes: f64| (bytes.max(0.0) / token_bytes) as u64;

        let cache = Self {
            tokens: to_tokens(bytes_per_gpu),
            groups: attention_groups(deployment),
            state_tokens: to_tokens(deployment.group_cache_bytes(Group::Recurrent)),
            host_tokens_per_s: to_tokens(deployment.gpu.host_bytes_per_s),
            transfer_tokens_per_s: to_tokens(NETWORK_BYTES_PER_S),
        };
        let request_tokens = REQUEST_TOKENS_MIN * cache.groups.len() as u64 + cache.state_tokens;
        (cache.tokens >= request_tokens).then_some(cache)
    }
}

fn check_split(deployment: &Deployment) -> Result<(), DeploymentError> {
    let heads = deployment.model.heads;
    let gpus = deployment.tensor_parallel;
    if !heads.is_multiple_of(gpus) {
        return Err(DeploymentError::UnevenSplit { heads, gpus });
    }
    Ok(())
}

/// Divides the layers into groups of equal size, like vLLM's [hybrid KV cache manager]. The full-attention layers form
/// one group, which sets that size.
///
/// [hybrid KV cache manager]: https://docs.vllm.ai/en/latest/design/hybrid_kv_cache_manager/
fn attention_groups(deployment: &Deployment) -> Vec<Group> {
    let layers = &deployment.model.layers;
    let layer_count = |group| layers.iter().filter(|layer| layer.group == group).count();

    let mut groups = Vec::new();
    for group in layers.iter().map(|layer| layer.group) {
        if group == Group::Full || groups.contains(&group) {
            continue;
        }

        let count = if group == Group::Recurrent {
            layer_count(group).div_ceil(layer_count(Group::Full))
        } else {
            (deployment.group_cache_bytes(group) / deployment.group_cache_bytes(Group::Full)).ceil()
                as usize
        };
        groups.extend(std::iter::repeat_n(group, count.min(layers.len())));
    }

    groups.push(Group::Full);
    groups
}

/// Returns the smallest common tensor parallelism with which the model fits.
fn fewest_gpus(deployment: &Deployment) -> Option<u32> {
    [2, 4, 8, 16, 32].into_iter().find(|&tensor_parallel| {
        let larger = Deployment {
            tensor_parallel,
            ..deployment.clone()
        };
        larger.model.heads.is_multiple_of(tensor_parallel)
            && KvCache::in_free_memory(&larger).is_some()
    })
}
