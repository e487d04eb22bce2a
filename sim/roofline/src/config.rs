//! [`Config`]: reads the fields of a Hugging Face `config.json`.
//!
//! Model families use different names for the same field, so most lookups take a list of alternatives.

use serde_json::Value;

use crate::{KvPrecision, WeightPrecision};

/// No real dimension is this large. The limit keeps a corrupt file from producing absurd sizes.
const DIMENSION_MAX: u32 = 1 << 24;

/// Why a `config.json` cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The model family, or one of its layer types, is not supported.
    #[error(
        "unknown architecture `{name}`; measure a running engine with `covey-sim calibrate` instead. Supported: {}",
        supported.join(", ")
    )]
    UnknownArchitecture {
        /// The value of `model_type`, or an entry of `layer_types`.
        name: String,
        /// The valid alternatives.
        supported: Vec<&'static str>,
    },
    /// A required field is missing or invalid.
    #[error(
        "the field `{field}` must be {expected}; use the model's complete config.json, or add the field"
    )]
    InvalidField {
        /// The field's name.
        field: &'static str,
        /// A description of the valid values.
        expected: &'static str,
    },
}

/// A parsed `config.json`.
#[derive(Clone, Copy)]
pub(crate) struct Config<'a>(pub(crate) &'a Value);

impl<'a> Config<'a> {
    /// Returns a field, or null if it is missing. Multimodal models describe their language model in `text_config`.
    pub(crate) fn field(self, name: &str) -> &'a Value {
        let nested = &self.0["text_config"][name];
        if nested.is_null() {
            &self.0[name]
        } else {
            nested
        }
    }

    /// Returns the model family, such as `llama`.
    pub(crate) fn model_type(self) -> Result<&'a str, ConfigError> {
        let name = self
            .field("model_type")
            .as_str()
            .ok_or(ConfigError::InvalidField {
                field: "model_type",
                expected: "the architecture's name, such as \"llama\"",
            })?;
        Ok(name.trim_end_matches("_text"))
    }

    /// Returns the first of the given fields that is set. Null, zero and -1 all mean "not set" in these files.
    pub(crate) fn optional(self, names: &[&'static str]) -> Result<Option<u32>, ConfigError> {
        for name in names {
            let value = self.field(name);
            if value.is_null()
                && let Some(default) = self.family_default(name)
            {
                return Ok(Some(default));
            }
            if value.is_null() || matches!(value.as_i64(), Some(0 | -1)) {
                continue;
            }

            return match value.as_u64() {
                Some(number) if number <= DIMENSION_MAX.into() => Ok(Some(number as u32)),
                _ => Err(not_a_dimension(name)),
            };
        }
        Ok(None)
    }

    /// Returns the Transformers library's default for a field that the model family's official files leave out.
    fn family_default(self, name: &str) -> Option<u32> {
        match (self.model_type().ok()?, name) {
            ("gemma3", "head_dim") => Some(256),
            ("gemma3", "num_attention_heads") => Some(8),
            ("gemma3", "num_key_value_heads") => Some(4),
            ("gemma3", "vocab_size") => Some(262_208),
            _ => None,
        }
    }

    /// Like [`Self::optional`], but one of the fields must be set.
    pub(crate) fn required(self, names: &[&'static str]) -> Result<u32, ConfigError> {
        self.optional(names)?
            .ok_or_else(|| not_a_dimension(names[0]))
    }

    /// Returns a required field as a floating-point number, for computing sizes.
    pub(crate) fn size(self, name: &'static str) -> Result<f64, ConfigError> {
        self.required(&[name]).map(f64::from)
    }

    /// Returns the first of the given fields that is set, or `default`.
    pub(crate) fn size_or(self, names: &[&'static str], default: f64) -> Result<f64, ConfigError> {
        Ok(self.optional(names)?.map_or(default, f64::from))
    }

    /// Returns the quantization settings, or null. Older checkpoints use another name for them, or nest them.
    fn quantization(self) -> &'a Value {
        let mut settings = self.field("quantization_config");
        if settings.is_null() {
            settings = self.field("compression_config");
        }
        settings
            .get("quantization")
            .filter(|nested| nested.is_object())
            .unwrap_or(settings)
    }

    /// Returns the KV cache format that vLLM selects with its default, `--kv-cache-dtype auto`.
    ///
    /// vLLM honours the declarations of ModelOpt (in `resolve_kv_cache_dtype_string`) and of compressed-tensors (in its
    /// `Attention` layer), and ignores those of other quantization methods.
    pub(crate) fn kv_precision(self) -> KvPrecision {
        let quantization = self.quantization();

        // ModelOpt's older files name no method.
        let method = quantization["quant_method"]
            .as_str()
            .unwrap_or("modelopt")
            .to_lowercase();
        let is_modelopt = method.starts_with("modelopt");
        if !is_modelopt && !method.starts_with("compressed") {
            return KvPrecision::Bf16;
        }

        let mut scheme = &quantization["kv_cache_scheme"];
        if scheme.is_null() && is_modelopt {
            scheme = &quantization["kv_cache_quant_algo"];
        }

        let name = scheme.as_str().unwrap_or_default().to_lowercase();
        let float_bits = if scheme["type"] == "float" {
            scheme["num_bits"].as_u64()
        } else {
            None
        };
        let is_unsupported = is_modelopt && scheme["dynamic"] == true;
        match (name.as_str(), float_bits) {
            ("fp8", _) | (_, Some(8)) if !is_unsupported => KvPrecision::Fp8,
            ("nvfp4", _) | (_, Some(4)) if is_modelopt => KvPrecision::Fp4,
            _ => KvPrecision::Bf16,
        }
    }

    /// Returns the checkpoint's weight format, or `None` if its quantization is not recognized.
    pub(crate) fn weight_precision(self) -> Option<WeightPrecision> {
        let quantization = self.quantization();
        if quantization.is_null() {
            return Some(WeightPrecision::Bf16);
        }

        let method = format!(
            "{} {}",
            quantization["quant_method"], quantization["quant_algo"]
        )
        .to_lowercase();
        if method.contains("mixed") {
            return None;
        }
        if method.contains("fp4") {
            return Some(WeightPrecision::Fp4);
        }
        if method.contains("fp8") {
            return Some(WeightPrecision::Fp8);
        }

        // A checkpoint can quantize only its KV cache.
        let has_groups = quantization["config_groups"]
            .as_object()
            .is_some_and(|groups| !groups.is_empty());
        if !has_groups
            && quantization["quant_algo"].is_null()
            && self.kv_precision() != KvPrecision::Bf16
        {
            return Some(WeightPrecision::Bf16);
        }

        // AWQ and GPTQ state `bits`, while compressed-tensors describes groups of layers.
        let group = &quantization["config_groups"]["group_0"]["weights"];
        let bits = quantization["bits"]
            .as_u64()
            .or(group["num_bits"].as_u64())?;
        match (bits, group["type"] == "float") {
            (4, true) => Some(WeightPrecision::Fp4),
            (4, false) => Some(WeightPrecision::Int4),
            (8, true) => Some(WeightPrecision::Fp8),
            (8, false) => Some(WeightPrecision::Int8),
            _ => None,
        }
    }
}

const fn not_a_dimension(field: &'static str) -> ConfigError {
    ConfigError::InvalidField {
        field,
        expected: "a whole number between 1 and 16,777,216",
    }
}
