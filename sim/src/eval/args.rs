//! Arguments of `covey-sim eval`.
//!
//! Not here: running it (`run`).

use std::path::PathBuf;

use clap::Args;

use super::arms::Arm;

/// Arguments. The defaults are those of published comparisons.
#[derive(Args, Clone, Debug)]
pub struct EvalArgs {
    /// Run a fixed comparison: 240 workers, 1 and 8 gateways, 305 and 611 sessions per second, four kinds of prompts, and one gateway
    /// that is isolated or replaced. Of the other options, only --quick, --seed and --json apply
    #[arg(long, value_parser = ["published"])]
    pub suite: Option<String>,
    /// Run the suite with a tenth of the workers and one kind of prompts
    #[arg(long, requires = "suite")]
    pub quick: bool,
    /// Trace in Mooncake's format: JSON lines, plain or .zst [default: generated agent sessions]
    #[arg(long, value_name = "FILE")]
    pub trace: Option<PathBuf>,
    /// Tokens per block of the trace
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub block_tokens: u32,
    /// Number of simultaneous copies of the trace, which share only its first block
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=64))]
    pub copies: u64,
    /// Number of workers
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    pub workers: u32,
    /// Number of gateways. Each request arrives at a random one
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub gateways: u32,
    /// Routing methods to compare [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    pub arms: Vec<Arm>,
    /// Number of runs of each method, each with another seed. The table shows means and 95 % confidence intervals
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Size of each worker's KV cache in tokens
    #[arg(long, default_value_t = 400_000, value_parser = clap::value_parser!(u64).range(1_024..=1 << 32))]
    pub cache_tokens: u64,
    /// Prompt tokens that each worker computes per second
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub prefill_tokens_per_s: u64,
    /// Length of the workload in seconds [default: the whole trace, or 60]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub seconds: Option<u32>,
    /// Write the results as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}
