//! The settings for vllm-router's admission control, which it calls *program scheduling*.
//!
//! vllm-router needs offline calibration. The engines are simulated, so their configuration gives the coefficients.

use covey_engine::EngineConfig;
use serde_json::json;

/// Returns the flags that enable admission control for workers with this engine. `sessions_max` limits the
/// sessions that the instance keeps active on each worker.
pub(crate) fn flags(engine: &EngineConfig, sessions_max: Option<usize>) -> [String; 2] {
    let step_s = engine.decode_step_us as f64 / 1e6;
    let token_s = reciprocal(engine.prefill_tokens_per_s.into());
    // A prompt of n tokens has n² / 2 pairs of tokens.
    let squared_token_s = token_s * reciprocal(engine.attention_tokens.into()) / 2.0;
    let prefill_step_s = step_s.max(f64::from(engine.chunk_tokens) * token_s);

    let settings = json!({
        // Identify programs by the session header.
        "enable_key": "auto",
        "token_capacity_per_dp_rank": engine.cache_tokens,
        // Zero selects the default limit.
        "max_active_programs_per_target": sessions_max.unwrap_or(0),

        // Of the combinations that we tried, this one had the highest throughput with agents that pause briefly.
        "binding_strategy": "reasoning_token_balance",
        "global_queue": true,
        "max_acting_ttl_seconds": 2,
        "metrics_interval_seconds": 0.25,
        "enable_batch_gain_admission": false,
        "admission_waiting_request_threshold": 4,

        "prefill_cost_model": {
            "intercept_seconds": 0.0,
            "linear_seconds_per_1k_tokens": token_s * 1e3,
            "quadratic_seconds_per_1k_tokens_squared": squared_token_s * 1e6,
            // The fraction of the decode throughput that remains during a prefill.
            "decode_throughput_alpha": step_s / prefill_step_s,
        },
        "decode_throughput_model": {
            "fixed_step_seconds": step_s,
            "batch_step_seconds_per_request": 0.0,
            "context_step_seconds_per_token": reciprocal(engine.decode_read_tokens_per_s),
        },
    });

    [
        "--enable-program-scheduling".to_owned(),
        format!("--program-scheduling-config-json={settings}"),
    ]
}

/// Converts a rate to a cost per unit. In an engine's configuration, a rate of 0 means that the work is free.
fn reciprocal(rate: u64) -> f64 {
    if rate == 0 { 0.0 } else { 1.0 / rate as f64 }
}
