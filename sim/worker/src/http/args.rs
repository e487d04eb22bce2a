//! [`WorkerArgs`]: the command line of `covey-sim worker`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use covey_engine::EngineConfig;

use super::WorkerError;
use super::cache_args::CacheArgs;
use super::kv::KvArgs;
use super::transfer::Mode;

/// Arguments of `covey-sim worker`.
#[derive(Args, Clone, Debug)]
pub struct WorkerArgs {
    /// Address to listen on. Port 0 picks a free port. The first output line shows the actual address
    #[arg(long, env = "COVEY_SIM_LISTEN", default_value = "127.0.0.1:0")]
    pub listen: SocketAddr,
    /// Model name
    #[arg(long, default_value = "demo")]
    pub model: String,
    /// Worker name, reported in responses as `system_fingerprint`
    #[arg(long, default_value = "worker")]
    pub id: String,
    /// KV cache size in tokens
    #[arg(long, default_value_t = 120_000, value_parser = clap::value_parser!(u64).range(16..=1 << 32))]
    pub cache_tokens: u64,
    /// The KV cache size to report in /metrics, in tokens. Default: the actual size
    #[arg(long, value_name = "TOKENS", value_parser = clap::value_parser!(u64).range(16..=1 << 32))]
    pub reported_cache_tokens: Option<u64>,
    /// Leave cached_tokens out of responses, as vLLM does by default
    #[arg(long, conflicts_with = "fixed_responses")]
    pub omit_cached_tokens: bool,
    /// Tokens per stream event, like vLLM's option of the same name. The first token is always sent at once
    #[arg(long, value_name = "TOKENS", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub stream_interval: u32,
    /// Maximum context length, counting prompt and response. Default: the longest request that fits into the cache
    #[arg(long, value_name = "TOKENS")]
    pub max_model_len: Option<u64>,
    /// KV cache block size in tokens
    #[arg(long, default_value_t = covey_engine::BLOCK_TOKENS, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub block_tokens: u32,
    /// Prefill rate at the start of a prompt, in tokens per second
    #[arg(long, default_value_t = 8_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub prefill_tokens_per_s: u32,
    /// Context length at which attention doubles the cost of a prompt token. 0 keeps the prefill rate constant
    #[arg(long, default_value_t = 0)]
    pub attention_tokens: u32,
    /// Maximum prompt tokens per step (chunked prefill). 0 allows as many as fit into the minimum step time
    #[arg(long, default_value_t = 0)]
    pub chunk_tokens: u32,
    /// Rate at which decoding requests read their context, in tokens per second. 0 makes these reads free
    #[arg(long, default_value_t = 0)]
    pub decode_read_tokens_per_s: u64,
    /// Minimum step time in milliseconds. Each decoding request generates one token per step
    #[arg(long = "decode-step-ms", value_name = "MS", default_value = "12", value_parser = parse_step_ms_as_us)]
    pub decode_step_us: u64,
    /// Maximum number of running requests
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..))]
    pub running_max: u32,
    /// Number of data-parallel ranks, each with a separate engine and cache. Requests go to the rank in the
    /// X-data-parallel-rank header, or else to the least loaded rank
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub data_parallel_size: u32,
    /// Path to a tokenizer.json, or to a directory that contains it and the chat template. By default, four bytes of
    /// text are one token
    #[arg(long, value_name = "FILE")]
    pub tokenizer: Option<PathBuf>,
    /// Act as an SGLang worker with this role in prefill/decode (P/D) disaggregation. By default, the worker behaves
    /// like vLLM and can take either role
    #[arg(long, value_name = "MODE")]
    pub disaggregation_mode: Option<Mode>,
    /// Bypass the engine, and respond immediately with fixed text on the Chat Completions, Messages and Responses APIs
    #[arg(long)]
    pub fixed_responses: bool,
    /// On a shutdown signal, reject new requests as vLLM does, and give requests in flight this many seconds to finish
    #[arg(long, default_value_t = 0, value_name = "SECONDS")]
    pub shutdown_timeout: u32,
    /// Exit when standard input is closed, so that the worker stops with its parent process
    #[arg(long)]
    pub exit_with_stdin: bool,
    /// Attention groups and the driver tier.
    #[command(flatten)]
    pub cache: CacheArgs,
    /// KV events.
    #[command(flatten)]
    pub kv: KvArgs,
}

impl WorkerArgs {
    /// Returns the engine configuration that every data-parallel rank uses.
    ///
    /// # Errors
    /// If the cache options are invalid.
    pub fn engine_config(&self) -> Result<EngineConfig, WorkerError> {
        Ok(EngineConfig {
            cache_tokens: self.cache_tokens,
            block_tokens: self.block_tokens,
            prefill_tokens_per_s: self.prefill_tokens_per_s,
            attention_tokens: self.attention_tokens,
            chunk_tokens: self.chunk_tokens,
            decode_read_tokens_per_s: self.decode_read_tokens_per_s,
            decode_step_us: self.decode_step_us,
            running_max: self.running_max as usize,
            ..self.cache.engine_config(self.block_tokens)?
        })
    }
}

/// Converts a step time from milliseconds to microseconds. Zero is rejected, because it would disable batching.
fn parse_step_ms_as_us(text: &str) -> Result<u64, &'static str> {
    match text.parse::<f64>() {
        Ok(ms) if (0.01..=60_000.0).contains(&ms) => Ok((ms * 1e3).round() as u64),
        _ => Err("expected a number of milliseconds from 0.01 to 60000"),
    }
}
