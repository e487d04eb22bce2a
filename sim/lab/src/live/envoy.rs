//! `covey-sim live envoy`: the real Envoy with Covey's pickers, compared with Covey's gateways.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::arm::Arm;
use super::client::Form;

use super::fault::Fault;
use super::load::{Load, Pace};
use super::report::{finish, table};
use super::setup::{Envoys, Setup};
use super::{Options, interruptible, up_to};
use covey_sim::workload::{Distribution, Kind, Shape, Workload};

/// Time between the starts of the first conversations.
const RAMP: Duration = Duration::from_millis(100);
/// Short requests.
const SHORT: Shape = Shape {
    prefixes: 8,
    shared: Distribution::constant(108),
    first: Distribution::uniform(103, 243),
    output: Distribution::uniform(5, 10),
    ..Shape::SINGLE
};
/// Smallest share of the cached tokens of gateways that pickers must find.
const SHARE_MIN: f64 = 0.98;

/// Arguments of `covey-sim live envoy`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("gateways", |arg| arg.default_value("3").help("Number of pickers")))]
pub struct EnvoyArgs {
    /// Binary of Envoy
    #[arg(long, value_name = "FILE")]
    envoy: PathBuf,
    /// Number of Envoys
    #[arg(long, default_value_t = 2, value_parser = up_to(16))]
    envoys: usize,
    /// Short requests without a fault, and again while a picker is killed
    #[arg(long, default_value_t = 10_000, value_parser = up_to(1_000_000))]
    requests: usize,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

/// Runs the comparison and prints its results. Exit code 1 if a check has failed.
///
/// # Errors
/// If a process cannot start.
pub async fn run(args: &EnvoyArgs) -> Result<ExitCode, String> {
    let options = &args.options;
    if options.gateways < 2 {
        return Err("--gateways must be at least 2, because one is killed".to_owned());
    }
    let load = |sessions, shape, live| {
        let pace = Pace::Closed { live, ramp: RAMP };
        Load {
            workload: Workload::new(&shape, sessions, options.seed),
            pace,
            form: Form::Streamed,
            seed: options.seed,
        }
    };
    let agents = load(32, Kind::CodingAgents.shape(), 24);
    let short = load(args.requests, SHORT, 64);
    let envoys = Some(Envoys {
        program: &args.envoy,
        count: args.envoys,
    });
    let direct = Setup::new(options, Arm::Mesh);
    let picked = Setup { envoys, ..direct };
    let runs = interruptible(async {
        Ok(vec![
            direct.measure(&agents).await?,
            picked.measure(&agents).await?,
            picked.measure(&short).await?,
            Setup {
                fault: Some(Fault::Kill),
                ..picked
            }
            .measure(&short)
            .await?,
        ])
    });
    let mut runs = runs.await?;
    let titles = ["gateways", "Envoy", "short requests", "picker killed"];
    runs.iter_mut()
        .zip(titles)
        .for_each(|(run, title)| title.clone_into(&mut run.title));
    let share = |nth: usize| runs[nth].followup_cached_share.unwrap_or_default();
    let (gateways, pickers) = (share(0), share(1));
    if pickers < SHARE_MIN * gateways {
        runs[1].problems.push(format!(
            "follow-ups find {pickers:.3} of their tokens, with gateways {gateways:.3}"
        ));
    }
    let text = format!(
        "\n{} Envoys, {} pickers, {} engines\n{}",
        args.envoys,
        options.gateways,
        options.workers,
        table(&runs)
    );
    finish(&text, &runs, options.json)
}
