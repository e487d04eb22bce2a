//! [`StepCosts`]: the time that real engines need in addition to reading weights and computing prompts.

use serde::{Deserialize, Serialize};

const PARTS_PER_MILLION: u64 = 1_000_000;
/// Probabilities use fixed-point arithmetic, so that step times are identical on every platform.
const FRACTION_BITS: u32 = 31;
const CERTAIN: u64 = 1 << FRACTION_BITS;

/// Overheads and batch-dependent costs. All are zero by default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StepCosts {
    /// Time that every step spends on scheduling, kernel launches and synchronization between GPUs.
    #[serde(rename = "step_overhead_us")]
    pub step_overhead_us: u64,
    /// Time that each decoding request adds to a step, regardless of its context length.
    #[serde(rename = "decode_per_request_us")]
    pub decode_per_request_us: u64,
    /// Time to read the weights of all experts in a mixture-of-experts (MoE) model.
    #[serde(rename = "expert_read_us")]
    pub expert_read_us: u64,
    /// The fraction of the experts that one token uses, in parts per million.
    #[serde(rename = "active_experts_ppm")]
    pub active_experts_ppm: u32,
    /// Delay before a new request can be scheduled, for HTTP handling and tokenization. Other requests keep running.
    #[serde(rename = "request_overhead_us")]
    pub request_overhead_us: u64,
}

impl StepCosts {
    /// Returns whether all costs are zero.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// Returns how long a step with `tokens` tokens spends reading expert weights, in microseconds.
    ///
    /// A step reads each expert that at least one token selects. If tokens select experts independently, the expected
    /// fraction is `1 − (1 − active) ^ tokens`.
    #[must_use]
    pub fn expert_time_us(&self, tokens: u64) -> u64 {
        if self.expert_read_us == 0 {
            return 0;
        }

        let inactive_ppm = PARTS_PER_MILLION.saturating_sub(self.active_experts_ppm.into());
        let skipped_by_one_token = CERTAIN * inactive_ppm / PARTS_PER_MILLION;
        let fraction_read = CERTAIN - power(skipped_by_one_token, tokens);
        ((u128::from(self.expert_read_us) * u128::from(fraction_read)) >> FRACTION_BITS) as u64
    }
}

/// Raises a fixed-point probability to a power, by repeated squaring.
const fn power(mut base: u64, mut exponent: u64) -> u64 {
    let mut result = CERTAIN;
    while exponent > 0 {
        if exponent % 2 == 1 {
            result = (result * base) >> FRACTION_BITS;
        }
        base = (base * base) >> FRACTION_BITS;
        exponent /= 2;
    }
    result
}
