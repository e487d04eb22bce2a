//! [`Gpu`]: the memory size and peak rates of common GPUs, from their vendors' data sheets.

use crate::WeightPrecision;

/// A GPU type. Compute rates are for dense matrices, in floating-point operations per second.
#[derive(Debug, PartialEq)]
pub struct Gpu {
    /// The product name, such as "H100".
    pub name: &'static str,
    /// Memory size as the driver reports it.
    pub(crate) memory_bytes: f64,
    pub(crate) memory_bytes_per_s: f64,
    pub(crate) bf16_flops: f64,
    fp8_flops: Option<f64>,
    fp4_flops: Option<f64>,
    /// Bandwidth to the other GPUs in the server, in one direction.
    pub(crate) interconnect_bytes_per_s: f64,
    /// The rate of loading from host memory, assumed to be about two thirds of the bus's peak rate.
    pub(crate) host_bytes_per_s: f64,
    /// Whether the roofline model has been compared with measurements from this GPU.
    pub(crate) is_validated: bool,
}

impl Gpu {
    /// Looks up a GPU by name, ignoring case.
    #[must_use]
    pub fn find(name: &str) -> Option<&'static Self> {
        GPUS.iter().find(|gpu| gpu.name.eq_ignore_ascii_case(name))
    }

    /// Returns the peak compute rate with the given weights. Formats without hardware support run at the 16-bit rate.
    pub(crate) fn flops(&self, weights: WeightPrecision) -> f64 {
        let native = match weights {
            WeightPrecision::Fp8 => self.fp8_flops,
            WeightPrecision::Fp4 => self.fp4_flops,
            WeightPrecision::Bf16 | WeightPrecision::Int8 | WeightPrecision::Int4 => None,
        };
        native.unwrap_or(self.bf16_flops)
    }
}

/// All known GPUs. The A100, H100, H200 and B200 are the SXM versions.
pub const GPUS: &[Gpu] = &[
    Gpu {
        name: "A100",
        memory_bytes: 85.9e9,
        memory_bytes_per_s: 2.039e12,
        bf16_flops: 312e12,
        fp8_flops: None,
        fp4_flops: None,
        interconnect_bytes_per_s: 300e9,
        host_bytes_per_s: 20e9,
        is_validated: false,
    },
    Gpu {
        name: "A100-40GB",
        memory_bytes: 42.9e9,
        memory_bytes_per_s: 1.555e12,
        bf16_flops: 312e12,
        fp8_flops: None,
        fp4_flops: None,
        interconnect_bytes_per_s: 300e9,
        host_bytes_per_s: 20e9,
        is_validated: false,
    },
    Gpu {
        name: "L40S",
        memory_bytes: 48.3e9,
        memory_bytes_per_s: 0.864e12,
        bf16_flops: 362e12,
        fp8_flops: Some(733e12),
        fp4_flops: None,
        interconnect_bytes_per_s: 32e9,
        host_bytes_per_s: 20e9,
        is_validated: false,
    },
    Gpu {
        name: "H100",
        memory_bytes: 85.5e9,
        memory_bytes_per_s: 3.35e12,
        bf16_flops: 989e12,
        fp8_flops: Some(1_979e12),
        fp4_flops: None,
        interconnect_bytes_per_s: 450e9,
        host_bytes_per_s: 40e9,
        is_validated: true,
    },
    Gpu {
        name: "H200",
        memory_bytes: 150.8e9,
        memory_bytes_per_s: 4.8e12,
        bf16_flops: 989e12,
        fp8_flops: Some(1_979e12),
        fp4_flops: None,
        interconnect_bytes_per_s: 450e9,
        host_bytes_per_s: 40e9,
        is_validated: true,
    },
    Gpu {
        name: "B200",
        memory_bytes: 192.3e9,
        memory_bytes_per_s: 8e12,
        bf16_flops: 2_250e12,
        fp8_flops: Some(4_500e12),
        fp4_flops: Some(9_000e12),
        interconnect_bytes_per_s: 900e9,
        host_bytes_per_s: 40e9,
        is_validated: true,
    },
    Gpu {
        name: "MI300X",
        memory_bytes: 206.1e9,
        memory_bytes_per_s: 5.3e12,
        bf16_flops: 1_307e12,
        fp8_flops: Some(2_615e12),
        fp4_flops: None,
        interconnect_bytes_per_s: 448e9,
        host_bytes_per_s: 40e9,
        is_validated: false,
    },
];
