//! `covey-sim calibrate`: prints the `[engine]` table of a running engine.

use std::hash::{BuildHasher as _, RandomState};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use covey_sim::kernel::Random;
use covey_sim::scenario::file::quantity::duration;

use super::{hint, print};
use crate::calibrate::{CONTEXT_TOKENS_MIN, Description, Endpoint, Procedure};

/// Arguments of `covey-sim calibrate`.
#[derive(Args)]
pub struct CalibrateArgs {
    /// URL of one idle engine, such as `http://127.0.0.1:8000`. The measurements load it fully and evict cached prompts
    url: String,
    /// Model name [default: the only model of the engine]
    #[arg(long)]
    model: Option<String>,
    /// API key of the engine
    #[arg(
        long,
        value_name = "KEY",
        env = "COVEY_SIM_API_KEY",
        hide_env_values = true
    )]
    api_key: Option<String>,
    /// Time to plan for. More time allows longer prompts. After twice this time, the command fails
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = duration)]
    duration: Duration,
    /// Most tokens of a prompt and its response [default: the context length of the engine]
    #[arg(long, value_name = "TOKENS", value_parser = clap::value_parser!(u64).range(u64::from(CONTEXT_TOKENS_MIN)..))]
    context_tokens: Option<u64>,
}

/// Measures an engine and prints its table.
///
/// # Errors
/// If the engine cannot be reached, rejects a request, or is too slow for the duration.
pub async fn calibrate(args: &CalibrateArgs) -> Result<ExitCode, String> {
    let timeout = 2 * args.duration;
    let table = tokio::time::timeout(timeout, measure(args)).await;
    let late =
        |_| format!("the measurements have not ended after {timeout:?}: set a longer --duration");
    print(&table.map_err(late)??);
    Ok(ExitCode::SUCCESS)
}

async fn measure(args: &CalibrateArgs) -> Result<String, String> {
    let warn = |warning: &String| hint(&format!("warning: {warning}"));
    let mut target = Endpoint::new(&args.url, args.model.as_deref(), args.api_key.as_deref())?;
    let description = Description::read(&mut target, args.context_tokens).await?;
    hint(&format!(
        "measuring {} for up to about {:?}",
        description.model, args.duration
    ));
    description.warnings.iter().for_each(warn);
    let mut procedure = Procedure {
        target,
        description: &description,
        random: Random::new(RandomState::new().hash_one(0), "prompts"),
        duration_s: args.duration.as_secs_f64(),
        progress: &hint,
    };
    let calibration = procedure.run().await?;
    calibration.warnings().iter().for_each(warn);
    Ok(calibration.table(&description))
}
