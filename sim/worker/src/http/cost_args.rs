//! [`CostArgs`]: the options of `covey-sim worker` for overheads and batch-dependent costs.

use clap::Args;
use covey_engine::StepCosts;

/// Options that correspond to the scenario keys with the same names.
#[derive(Args, Clone, Debug)]
pub struct CostArgs {
    /// Milliseconds added to every step, for scheduling and kernel launches
    #[arg(long = "step-overhead-ms", value_name = "MS", default_value = "0", value_parser = parse_ms_as_us)]
    step_overhead_us: u64,
    /// Milliseconds that each decoding request adds to a step, such as 0.05
    #[arg(long = "decode-per-request-ms", value_name = "MS", default_value = "0", value_parser = parse_ms_as_us)]
    decode_per_request_us: u64,
    /// Milliseconds to read all experts of a mixture-of-experts model. Requires --active-experts
    #[arg(long = "expert-read-ms", value_name = "MS", default_value = "0", value_parser = parse_ms_as_us, requires = "active_experts_ppm")]
    expert_read_us: u64,
    /// Percentage of the experts that one token selects, such as 3.1%
    #[arg(long = "active-experts", value_name = "PERCENT", value_parser = parse_percent_as_ppm)]
    active_experts_ppm: Option<u32>,
    /// Milliseconds before a new request can be scheduled. Other requests keep running
    #[arg(long = "request-overhead-ms", value_name = "MS", default_value = "0", value_parser = parse_ms_as_us)]
    request_overhead_us: u64,
}

impl CostArgs {
    pub(super) fn step_costs(&self) -> StepCosts {
        StepCosts {
            step_overhead_us: self.step_overhead_us,
            decode_per_request_us: self.decode_per_request_us,
            expert_read_us: self.expert_read_us,
            active_experts_ppm: self.active_experts_ppm.unwrap_or(0),
            request_overhead_us: self.request_overhead_us,
        }
    }
}

/// Converts a step time from milliseconds to microseconds. Zero is rejected, because it would disable batching.
pub(super) fn parse_step_ms_as_us(text: &str) -> Result<u64, &'static str> {
    match parse_ms_as_us(text) {
        Ok(us) if us >= 10 => Ok(us),
        _ => Err("expected a number of milliseconds from 0.01 to 60000"),
    }
}

fn parse_ms_as_us(text: &str) -> Result<u64, &'static str> {
    match text.parse::<f64>() {
        Ok(ms) if (0.0..=60_000.0).contains(&ms) => Ok((ms * 1e3).round() as u64),
        _ => Err("expected a number of milliseconds from 0 to 60000"),
    }
}

fn parse_percent_as_ppm(text: &str) -> Result<u32, &'static str> {
    match text.strip_suffix('%').map(str::parse::<f64>) {
        Some(Ok(percent)) if (0.01..=100.0).contains(&percent) => {
            Ok((percent * 1e4).round() as u32)
        }
        _ => Err("expected a percentage from 0.01% to 100%, including the percent sign"),
    }
}
