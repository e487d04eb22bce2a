//! [`Model`]: the sizes of a language model that determine its speed and memory use.

use covey_engine::Group;
use serde_json::Value;

use crate::attention::Attention;
use crate::config::{Config, ConfigError};
use crate::{KvPrecision, WeightPrecision};

/// The values of `model_type` for which published measurements exist.
const VALIDATED: &[&str] = &[
    "deepseek_v3",
    "glm_moe_dsa",
    "gpt_oss",
    "kimi_k2",
    "llama",
    "minimax_m2",
    "qwen3",
    "qwen3_5_moe",
    "qwen3_moe",
];
/// Other architectures that consist of the same kinds of layers. Unlisted ones are rejected, because their files can
/// look familiar even if they cache or compute something entirely different.
const UNVALIDATED: &[&str] = &[
    "cohere",
    "cohere2",
    "deepseek_v2",
    "deepseek_v32",
    "gemma",
    "gemma2",
    "gemma3",
    "gemma4",
    "glm4",
    "glm4_moe",
    "glm4_moe_lite",
    "granite",
    "llama4",
    "mimo",
    "ministral",
    "ministral3",
    "mistral",
    "mixtral",
    "olmo2",
    "olmo3",
    "phi3",
    "qwen2",
    "qwen2_5_vl",
    "qwen2_moe",
    "qwen2_vl",
    "qwen3_5",
    "qwen3_next",
    "qwen3_vl",
    "qwen3_vl_moe",
    "seed_oss",
    "smollm3",
    "step3p7",
];
const LAYERS_MAX: u32 = 1_024;
/// A gated feed-forward network has three weight matrices: gate, up and down.
const FEED_FORWARD_MATRICES: f64 = 3.0;

/// A decoder-only language model. The vision encoder of a multimodal model is not included.
#[derive(Clone, Debug, PartialEq)]
pub struct Model {
    /// The name for reports.
    pub name: String,
    /// The checkpoint's weight format, or `None` if its quantization is not recognized.
    pub weights: Option<WeightPrecision>,
    /// The KV cache format that vLLM uses for this checkpoint by default.
    pub kv_cache: KvPrecision,
    pub(crate) hidden_size: f64,
    pub(crate) heads: u32,
    pub(crate) layers: Vec<Attention>,
    /// Layer weights that every token uses: attention, dense feed-forward networks and shared experts.
    pub(crate) dense_parameters: f64,
    /// Weights of the output head, which turns the last hidden state into token probabilities.
    pub(crate) head_parameters: f64,
    /// Weights of the input embedding, or zero if it shares them with the output head.
    pub(crate) embedding_parameters: f64,
    pub(crate) experts: Experts,
    /// What has not been validated or is only approximated, as sentences.
    pub(crate) caveats: Vec<String>,
}

/// The routed experts of a mixture-of-experts (MoE) model. All fields are zero for a dense model.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Experts {
    /// Number of layers that have experts.
    pub(crate) layers: f64,
    /// Weights of all routed experts in all layers.
    pub(crate) parameters: f64,
    /// Weights of the routers and shared experts in all layers.
    shared_parameters: f64,
    /// The fraction of the routed experts that one token uses.
    pub(crate) active_fraction: f64,
}

impl Model {
    /// Reads a model from the contents of its Hugging Face `config.json`.
    ///
    /// # Errors
    /// Fails if the architecture is unknown, or if a field that it needs is missing or invalid.
    pub fn from_config(name: &str, json: &Value) -> Result<Self, ConfigError> {
        let config = Config(json);
        let mut caveats = Vec::new();
        check_architecture(config.model_type()?, &mut caveats)?;

        let layers = read_layers(config, &mut caveats)?;
        let experts = Experts::read(config)?;
        let hidden_size = config.size("hidden_size")?;

        let mut dense_parameters: f64 = layers.iter().map(|layer| layer.parameters).sum();
        dense_parameters += experts.shared_parameters;
        let dense_layers = layers.len() as f64 - experts.layers;
        if dense_layers > 0.0 {
            let width = config.size_or(
                &["intermediate_size_mlp"],
                config.size("intermediate_size")?,
            )?;
            dense_parameters += dense_layers * FEED_FORWARD_MATRICES * hidden_size * width;
        }

        let head_parameters = hidden_size * config.size("vocab_size")?;
        let ties_by_default = config.model_type()?.starts_with("gemma");
        let has_tied_embedding = config
            .field("tie_word_embeddings")
            .as_bool()
            .unwrap_or(ties_by_default);

        Ok(Self {
            name: name.to_owned(),
            weights: config.weight_precision(),
            kv_cache: config.kv_precision(),
            hidden_size,
            heads: config.required(&["num_attention_heads"])?,
            layers,
            dense_parameters,
            head_parameters,
            embedding_parameters: if has_tied_embedding {
                0.0
            } else {
                head_parameters
            },
            experts,
            caveats,
        })
    }

    /// Returns the total number of weights.
    #[must_use]
    pub fn parameters(&self) -> f64 {
        self.dense_parameters
            + self.experts.parameters
            + self.head_parameters
            + self.embedding_parameters
    }
}

impl Experts {
    fn read(config: Config<'_>) -> Result<Self, ConfigError> {
        let Some(count) =
            config.optional(&["n_routed_experts", "num_local_experts", "num_experts"])?
        else {
            return Ok(Self::default());
        };
        let active =
            config.required(&["num_experts_per_tok", "experts_per_token", "top_k_experts"])?;
        if active > count {
            return Err(ConfigError::InvalidField {
                field: "num_experts_per_tok",
                expected: "at most the number of experts",
            });
        }

        let hidden = config.size("hidden_size")?;
        let width = f64::from(config.required(&["moe_intermediate_size", "intermediate_size"])?);
        let shared_width = if matches!(config.model_type()?, "llama4" | "gemma4") {
            // These families always have one shared expert, without stating it.
            config.size("intermediate_size")?
        } else {
            let shared_experts = config.size_or(&["n_shared_experts"], 0.0)?;
            config.size_or(
                &[
                    "shared_expert_intermediate_size",
                    "shared_intermediate_size",
                ],
                shared_experts * width,
            )?
        };

        let count = f64::from(count);
        let layers = expert_layers(config)?;
        Ok(Self {
            layers,
            parameters: layers * hidden * FEED_FORWARD_MATRICES * width * count,
            shared_parameters: layers * hidden * (FEED_FORWARD_MATRICES * shared_width + count),
            active_fraction: f64::from(active) / count,
        })
    }
}

/// Counts the layers that have experts. Some models start with dense layers, or alternate between both kinds.
fn expert_layers(config: Config<'_>) -> Result<f64, ConfigError> {
    let layers = config.size("num_hidden_layers")?;
    let leading_dense = config.size_or(&["first_k_dense_replace"], 0.0)?;
    let listed_dense = config
        .field("mlp_only_layers")
        .as_array()
        .map_or(0, Vec::len);
    let interval = config.size_or(
        &[
            "interleave_moe_layer_step",
            "decoder_sparse_step",
            "moe_layer_freq",
        ],
        1.0,
    )?;

    let candidates = (layers - leading_dense - listed_dense as f64).max(0.0);
    Ok((candidates / interval).floor())
}

/// Rejects an unknown architecture, and adds a caveat for one without measurements.
fn check_architecture(model_type: &str, caveats: &mut Vec<String>) -> Result<(), ConfigError> {
    if UNVALIDATED.contains(&model_type) {
        caveats.push(format!(
            "The architecture `{model_type}` has not been validated against measurements, so the error may be larger."
        ));
    } else if !VALIDATED.contains(&model_type) {
        let mut supported = [VALIDATED, UNVALIDATED].concat();
        supported.sort_unstable();
        return Err(ConfigError::UnknownArchitecture {
            name: model_type.to_owned(),
            supported,
        });
    }
    Ok(())
}

/// Reads all attention layers. At least one of the returned layers has full attention, as the simulator requires.
fn read_layers(
    config: Config<'_>,
    caveats: &mut Vec<String>,
) -> Result<Vec<Attention>, ConfigError> {
    let count = config.required(&["num_hidden_layers"])?;
    if count > LAYERS_MAX {
        return Err(ConfigError::InvalidField {
            field: "num_hidden_layers",
            expected: "at most 1,024",
        });
    }

    let mut layers = (0..count)
        .map(|layer| Attention::read(config, layer))
        .collect::<Result<Vec<_>, _>>()?;
    if layers.iter().any(|layer| layer.group == Group::Full) {
        return Ok(layers);
    }

    if layers.iter().any(|layer| layer.group == Group::Recurrent) {
        return Err(ConfigError::InvalidField {
            field: "layer_types",
            expected: "a list with at least one \"full_attention\" layer",
        });
    }
    for layer in &mut layers {
        layer.group = Group::Full;
    }
    caveats.push(
        "All layers use a sliding window, but are simulated with full attention. This overstates the cost of prompts \
         that are longer than the window."
            .to_owned(),
    );
    Ok(layers)
}
