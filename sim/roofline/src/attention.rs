//! [`Attention`]: the weights, cache and compute of one attention layer.

use covey_engine::Group;

use crate::config::{Config, ConfigError};

/// One attention layer. Sizes are totals over all GPUs.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Attention {
    /// The kind of cache that the layer keeps.
    pub(crate) group: Group,
    pub(crate) parameters: f64,
    /// Number of heads in the cache. Tensor parallelism splits the cache by head, and copies it if heads run out.
    pub(crate) cache_heads: u32,
    /// Values that each head caches per token, or per request in a recurrent layer.
    pub(crate) values_per_head: f64,
    /// Operations for one token to attend to one earlier token.
    pub(crate) flops_per_pair: f64,
    /// Whether the layer compresses its context, with latent or linear attention.
    pub(crate) is_compressed: bool,
    /// Set if the layer uses sparse attention.
    pub(crate) indexer: Option<Indexer>,
}

/// The part of a sparse attention layer that scans the whole context, and selects the tokens to attend to.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Indexer {
    pub(crate) selected_tokens: u32,
    /// Size of one token's index key, which every GPU caches.
    pub(crate) key_bytes: f64,
    pub(crate) flops_per_pair: f64,
}

impl Attention {
    /// Reads the layer with the given index, which counts from 0.
    pub(crate) fn read(config: Config<'_>, layer: u32) -> Result<Self, ConfigError> {
        let group = layer_group(config, layer)?;
        if group == Group::Recurrent {
            Self::linear(config)
        } else if config.optional(&["kv_lora_rank"])?.is_some() {
            Self::latent(config)
        } else {
            Self::grouped_query(config, group)
        }
    }

    /// Returns the maximum number of earlier tokens that a token attends to, or `None` if there is no limit.
    pub(crate) fn attended_tokens_max(&self) -> Option<u32> {
        match self.group {
            Group::Sliding { window_tokens } => Some(window_tokens),
            Group::Full | Group::Recurrent => self.indexer.map(|indexer| indexer.selected_tokens),
        }
    }

    /// Reads a layer with ordinary multi-head or grouped-query attention (GQA).
    fn grouped_query(config: Config<'_>, group: Group) -> Result<Self, ConfigError> {
        let hidden = config.size("hidden_size")?;
        let heads = config.size("num_attention_heads")?;
        let mut kv_heads = config.required(&["num_key_value_heads", "num_attention_heads"])?;
        let mut head_size = config.size_or(&["head_dim"], hidden / heads)?;

        // Gemma 4 gives its full-attention layers a different shape.
        if group == Group::Full {
            kv_heads = config
                .optional(&["num_global_key_value_heads"])?
                .unwrap_or(kv_heads);
            head_size = config.size_or(&["global_head_dim"], head_size)?;
        }

        // Queries and outputs have one projection per head, and keys and values have one per KV head.
        let mut projections = 2.0 * heads + 2.0 * f64::from(kv_heads);
        if config.field("attn_output_gate") == true {
            projections += heads;
        }

        Ok(Self {
            group,
            parameters: projections * hidden * head_size,
            cache_heads: kv_heads,
            values_per_head: 2.0 * head_size,
            flops_per_pair: 4.0 * heads * head_size,
            is_compressed: false,
            indexer: None,
        })
    }

    /// Reads a layer with [multi-head latent attention](https://arxiv.org/abs/2405.04434) (MLA), in which all heads
    /// share one compressed vector per token.
    fn latent(config: Config<'_>) -> Result<Self, ConfigError> {
        let hidden = config.size("hidden_size")?;
        let heads = config.size("num_attention_heads")?;
        let kv_rank = config.size("kv_lora_rank")?;
        let rotary_size = config.size("qk_rope_head_dim")?;
        let key_size = config.size("qk_nope_head_dim")?;
        let value_size = config.size("v_head_dim")?;

        let query_width = heads * (key_size + rotary_size);
        let query_parameters = match config.optional(&["q_lora_rank"])? {
            Some(rank) => f64::from(rank) * (hidden + query_width),
            None => hidden * query_width,
        };
        let kv_parameters =
            hidden * (kv_rank + rotary_size) + kv_rank * heads * (key_size + value_size);
        let output_parameters = heads * value_size * hidden;

        Ok(Self {
            group: Group::Full,
            parameters: query_parameters + kv_parameters + output_parameters,
            cache_heads: 1,
            values_per_head: kv_rank + rotary_size,
            flops_per_pair: 2.0 * (query_width + heads * value_size),
            is_compressed: true,
            indexer: Indexer::read(config)?,
        })
    }

    /// Reads a layer with [linear attention](https://arxiv.org/abs/2412.06464), which keeps a fixed-size state.
    fn linear(config: Config<'_>) -> Result<Self, ConfigError> {
        let key_heads = config.size("linear_num_key_heads")?;
        let key_size = config.size("linear_key_head_dim")?;
        let value_heads = config.required(&["linear_num_value_heads"])?;
        let value_size = config.size("linear_value_head_dim")?;

        // Queries and keys have the key width. Values, gates and outputs have the value width.
        let width = 2.0 * key_heads * key_size + 3.0 * f64::from(value_heads) * value_size;
        Ok(Self {
            group: Group::Recurrent,
            parameters: config.size("hidden_size")? * width,
            cache_heads: value_heads,
            values_per_head: key_size * value_size,
            flops_per_pair: 0.0,
            is_compressed: true,
            indexer: None,
        })
    }
}

impl Indexer {
    fn read(config: Config<'_>) -> Result<Option<Self>, ConfigError> {
        let Some(selected_tokens) = config.optional(&["index_topk"])? else {
            return Ok(None);
        };

        let key_size = config.size("index_head_dim")?;
        Ok(Some(Self {
            selected_tokens,
            // Index keys are always stored as FP8.
            key_bytes: key_size,
            flops_per_pair: 2.0 * config.size("index_n_heads")? * key_size,
        }))
    }
}

/// Returns the kind of cache that a layer keeps.
fn layer_group(config: Config<'_>, layer: u32) -> Result<Group, ConfigError> {
    let layer_type = match config.field("layer_types")[layer as usize].as_str() {
        Some(listed) => listed,
        None => implied_layer_type(config, layer)?,
    };

    match layer_type {
        // Sparse attention reads only some tokens, but caches all of them.
        "full_attention" | "deepseek_sparse_attention" => Ok(Group::Full),
        "linear_attention" => Ok(Group::Recurrent),
        // Chunked attention never looks back further than one chunk, so a sliding window is an upper bound for it.
        "sliding_attention" | "chunked_attention" => Ok(Group::Sliding {
            window_tokens: config
                .required(&["sliding_window", "attention_chunk_size"])?
                .max(2),
        }),
        unknown => Err(ConfigError::UnknownArchitecture {
            name: unknown.to_owned(),
            supported: vec![
                "full_attention",
                "linear_attention",
                "sliding_attention",
                "chunked_attention",
                "deepseek_sparse_attention",
            ],
        }),
    }
}

/// Returns a layer's type if the file has no `layer_types`. In hybrid models, every n-th layer has full attention.
fn implied_layer_type(config: Config<'_>, layer: u32) -> Result<&'static str, ConfigError> {
    let has_window = config.optional(&["sliding_window"])?.is_some();
    let (other_type, default_interval) = match config.model_type()? {
        "qwen3_next" | "qwen3_5" | "qwen3_5_moe" => ("linear_attention", 4),
        "gemma2" | "gpt_oss" => ("sliding_attention", 2),
        "gemma3" | "gemma4" => ("sliding_attention", 6),
        "cohere2" => ("sliding_attention", 4),
        "llama4" => ("chunked_attention", 4),
        "mistral" | "mixtral" | "phi3" if has_window => return Ok("sliding_attention"),
        _ => return Ok("full_attention"),
    };

    let interval = config.optional(&["full_attention_interval", "sliding_window_pattern"])?;
    if (layer + 1).is_multiple_of(interval.unwrap_or(default_interval)) {
        Ok("full_attention")
    } else {
        Ok(other_type)
    }
}
