//! `covey-live admission`: plays scenario files with real gateway processes, and checks admission control's targets.
//!
//! A *case* is one scenario with one router and one number of gateways. Each case has its own simulated engines. Cases
//! mostly wait, so they all run at the same time.

mod case;
mod clients;
mod conversation;
mod results;
mod trial;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use covey_command_line::exit_code;
use covey_testbed::report::{print, print_json};
use covey_testbed::{interruptible, up_to};
use futures_util::TryStreamExt as _;
use futures_util::stream::FuturesOrdered;
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::case::{Case, Router};
use self::results::{Outcome, Verdict};
use self::trial::{Trial, TrialOptions};

/// If timers are later than this on average, the results describe the machine rather than the routers.
const TIMER_LAG_MAX: Duration = Duration::from_millis(50);

/// Arguments of `covey-live admission`.
#[derive(Args, Clone, Debug)]
pub(crate) struct AdmissionArgs {
    /// Scenario files in --directory, without `.toml`. The runs that their targets refer to are added
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "base,short-questions,side-calls,rollout-groups,image-chats,overstated-cache"
    )]
    scenarios: Vec<String>,
    /// Directory that contains the scenario files
    #[arg(long, value_name = "DIR", default_value = "sim/scenarios/admission")]
    directory: PathBuf,
    /// Routing methods to run in every scenario
    #[arg(long, value_delimiter = ',', value_enum, default_value = "covey")]
    methods: Vec<Router>,
    /// Numbers of gateways, such as 1,8
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = up_to(64))]
    gateways: Vec<usize>,
    /// Seconds before the measurement starts
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u64).range(..=3_600))]
    warmup_seconds: u64,
    /// Length of the measurement, in seconds
    #[arg(long, default_value_t = 210, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Print the results as JSON; the text report then goes to standard error
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    options: TrialOptions,
}

impl AdmissionArgs {
    /// Returns the selected cases, and those that they must be compared with.
    fn cases(&self) -> Vec<Case> {
        let mut cases = Vec::new();
        for &gateways in &self.gateways {
            for scenario in &self.scenarios {
                for &method in &self.methods {
                    let case = Case {
                        gateways,
                        scenario: scenario.clone(),
                        method,
                    };
                    cases.extend(case.throughput_target().map(|target| target.reference));
                    cases.push(case);
                }
            }
        }

        cases.sort();
        cases.dedup();
        cases
    }
}

/// Runs all cases and prints their results. The exit code is 1 if a target is missed.
///
/// # Errors
/// If a scenario cannot be played, a process fails, or the machine is too busy for a valid measurement.
pub(super) async fn run(args: &AdmissionArgs) -> Result<ExitCode> {
    let (outcomes, lag) = interruptible(measure_all(args)).await?;
    let verdicts = results::verdicts(&outcomes);

    let table = results::table(&outcomes);
    let lines: String = verdicts.iter().map(Verdict::line).collect();
    print(
        &format!("{table}\n{lines}Mean timer lag: {lag:.1?}\n"),
        args.json,
    )?;
    if args.json {
        print_json(&json!({"runs": outcomes, "targets": verdicts}))?;
    }

    ensure!(
        lag <= TIMER_LAG_MAX,
        "this machine was too busy for valid results; select fewer --scenarios or --gateways"
    );
    Ok(exit_code(verdicts.iter().all(|verdict| verdict.is_met)))
}

/// Starts the fleets one by one, and then measures them together. Also returns the mean timer lag.
async fn measure_all(args: &AdmissionArgs) -> Result<(Vec<Outcome>, Duration)> {
    let mut trials = Vec::new();
    for case in args.cases() {
        let file = args.directory.join(format!("{}.toml", case.scenario));
        let trial = Trial::start(case, &file, &args.options).await;
        trials.push(trial.with_context(|| format!("cannot play {}", file.display()))?);
    }

    eprintln!(
        "Running {} fleets for {} s",
        trials.len(),
        args.warmup_seconds + args.seconds
    );
    let start = Instant::now() + Duration::from_secs(args.warmup_seconds);
    let window = start..start + Duration::from_secs(args.seconds);

    let runs: FuturesOrdered<_> = trials
        .iter_mut()
        .map(|trial| trial.measure(&window))
        .collect();
    tokio::try_join!(runs.try_collect(), async {
        Ok(mean_timer_lag(window.end).await)
    })
}

/// Measures how late the clients' task wakes up, from now until `end`.
async fn mean_timer_lag(end: Instant) -> Duration {
    const INTERVAL: Duration = Duration::from_millis(100);

    let started = Instant::now();
    let mut ticks = 0_u32;
    while Instant::now() < end {
        sleep(INTERVAL).await;
        ticks += 1;
    }
    (started.elapsed() / ticks.max(1)).saturating_sub(INTERVAL)
}
