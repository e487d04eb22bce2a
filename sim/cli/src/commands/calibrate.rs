//! `covey-sim calibrate` measures a running inference engine, and prints its `[engine]` table for scenario files.

use std::hash::{BuildHasher as _, RandomState};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use covey_simulator::kernel::Random;
use covey_simulator::scenario::file::quantity::duration;

use super::{print, print_stderr};
use crate::calibrate::{CONTEXT_TOKENS_MIN, Description, Endpoint, Procedure};

/// Arguments for `covey-sim calibrate`.
#[derive(Args)]
pub struct CalibrateArgs {
    /// URL of an idle engine, such as `http://127.0.0.1:8000`. Calibration saturates it and evicts its cached prompts
    url: String,
    /// Model name [default: the engine's only model]
    #[arg(long)]
    model: Option<String>,
    /// API key for the engine
    #[arg(
        long,
        value_name = "KEY",
        env = "COVEY_SIM_API_KEY",
        hide_env_values = true
    )]
    api_key: Option<String>,
    /// Time budget. A larger budget allows longer prompts. The command fails if it takes twice this long
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = duration)]
    duration: Duration,
    /// Maximum combined length of a prompt and its response [default: the engine's context length]
    #[arg(long, value_name = "TOKENS", value_parser = clap::value_parser!(u64).range(u64::from(CONTEXT_TOKENS_MIN)..))]
    context_tokens: Option<u64>,
}

/// Measures an engine and prints its `[engine]` table.
///
/// # Errors
/// Fails if the engine is unreachable, rejects a request, or is too slow for the time budget.
pub async fn calibrate(args: &CalibrateArgs) -> Result<ExitCode> {
    let timeout = 2 * args.duration;
    let Ok(table) = tokio::time::timeout(timeout, measure(args)).await else {
        bail!("calibration timed out after {timeout:?}: set a longer --duration");
    };

    print(&table?);
    Ok(ExitCode::SUCCESS)
}

/// Reads the limits that the engine reports, runs the timing experiments, and returns the table as TOML.
async fn measure(args: &CalibrateArgs) -> Result<String> {
    let mut target = Endpoint::new(&args.url, args.model.as_deref(), args.api_key.as_deref())?;
    let description = Description::read(&mut target, args.context_tokens).await?;
    print_stderr(&format!(
        "measuring {} for up to about {:?}",
        description.model, args.duration
    ));
    print_warnings(&description.warnings);

    // Use a fresh seed, because prompts from an earlier calibration may still be cached.
    let seed = RandomState::new().hash_one(0);
    let mut procedure = Procedure {
        target,
        description: &description,
        random: Random::new(seed, "prompts"),
        duration_s: args.duration.as_secs_f64(),
        progress: &print_stderr,
    };
    let calibration = procedure.run().await?;

    print_warnings(&calibration.warnings());
    Ok(calibration.table(&description))
}

fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        print_stderr(&format!("warning: {warning}"));
    }
}
