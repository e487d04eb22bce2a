//! The number formats of a model's weights and of its KV cache.

use serde::Deserialize;

/// The number format of a model's weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "UPPERCASE")]
pub enum WeightPrecision {
    /// Any 16-bit format.
    #[serde(alias = "fp16", alias = "bfloat16", alias = "float16")]
    Bf16,
    /// 8-bit floating point.
    Fp8,
    /// 8-bit integers, which are expanded to 16 bits for computing.
    Int8,
    /// 4-bit floating point, such as MXFP4 or NVFP4.
    #[serde(alias = "mxfp4", alias = "nvfp4")]
    Fp4,
    /// 4-bit integers as in AWQ or GPTQ, which are expanded to 16 bits for computing.
    Int4,
}

impl WeightPrecision {
    /// Returns the size of one weight, including its share of the quantization scales.
    pub(crate) const fn bytes(self) -> f64 {
        match self {
            Self::Bf16 => 2.0,
            Self::Fp8 | Self::Int8 => 1.0,
            // MXFP4 has one scale byte per 32 weights. The other formats are within 6 % of that size.
            Self::Fp4 | Self::Int4 => 0.5 + 1.0 / 32.0,
        }
    }
}

/// The number format of the KV cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "UPPERCASE")]
pub enum KvPrecision {
    /// Any 16-bit format. This is vLLM's default even for quantized weights, unless the checkpoint declares a format.
    #[default]
    #[serde(alias = "fp16", alias = "bfloat16", alias = "float16")]
    Bf16,
    /// 8-bit floating point.
    #[serde(alias = "fp8_e4m3", alias = "fp8_e5m2")]
    Fp8,
    /// NVFP4, which has one scale byte per 16 values.
    #[serde(alias = "nvfp4")]
    Fp4,
}

impl KvPrecision {
    pub(crate) const fn bytes(self) -> f64 {
        match self {
            Self::Bf16 => 2.0,
            Self::Fp8 => 1.0,
            Self::Fp4 => 0.5 + 1.0 / 16.0,
        }
    }
}
