//! `covey-live envoy`: compares Covey gateways with a real Envoy that consults Covey *pickers*.
//!
//! A picker is an ext_proc endpoint picker: it selects the worker, and Envoy proxies the request. The benchmark checks
//! that pickers reach the same cache hit rate as gateways, and that no request fails when a picker is killed.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use covey_simulator::workload::{Distribution, Kind, Shape, Workload};
use covey_testbed::client::RequestFormat;
use covey_testbed::fault::Fault;
use covey_testbed::load::{Load, Pacing};
use covey_testbed::method::Method;
use covey_testbed::report::{Run, finish, table};
use covey_testbed::setup::{Envoys, Setup};
use covey_testbed::{Options, interruptible, up_to};

const ENVOYS: usize = 2;
/// The delay between the starts of the initial conversations.
const RAMP: Duration = Duration::from_millis(100);
/// Short requests.
const SHORT_REQUESTS: Shape = Shape {
    prefixes: 8,
    shared_prefix: Distribution::constant(108),
    first_message: Distribution::uniform(103, 243),
    output: Distribution::uniform(5, 10),
    ..Shape::SINGLE
};
/// Pickers must reach at least this fraction of the gateways' cache hit rate.
const RELATIVE_HIT_RATE_MIN: f64 = 0.98;

/// Arguments of `covey-live envoy`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("gateways", |arg| arg.default_value("3").help("Number of pickers")))]
pub(crate) struct EnvoyArgs {
    /// Path to the Envoy binary
    #[arg(long, value_name = "FILE")]
    envoy: PathBuf,
    /// Number of short requests. They are sent once without a fault, and again while a picker is killed
    #[arg(long, default_value_t = 10_000, value_parser = up_to(1_000_000))]
    requests: usize,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

/// Runs the comparison and prints its results. The exit code is 1 if a check failed.
///
/// # Errors
/// If a process cannot start.
pub(super) async fn run(args: &EnvoyArgs) -> Result<ExitCode> {
    let options = &args.options;
    if options.gateways < 2 {
        bail!("--gateways must be at least 2, because one is killed");
    }

    let runs = interruptible(measure_all(args)).await?;
    let text = format!(
        "\n{ENVOYS} Envoys, {} pickers, {} engines\n{}",
        options.gateways,
        options.workers,
        table(&runs)
    );
    finish(&text, &runs, options.json)
}

/// Compares gateways and pickers on agent conversations, then sends short requests through Envoy with and without a
/// picker failure.
async fn measure_all(args: &EnvoyArgs) -> Result<[Run; 4]> {
    let seed = args.options.seed;
    let agents = Load {
        workload: Workload::new(&Kind::CodingAgents.shape(), 32, seed),
        pacing: Pacing::Closed {
            concurrency: 24,
            ramp: RAMP,
        },
        request_format: RequestFormat::Streamed,
        seed,
    };
    let short_load = Load {
        workload: Workload::new(&SHORT_REQUESTS, args.requests, seed),
        pacing: Pacing::Closed {
            concurrency: 64,
            ramp: RAMP,
        },
        ..agents
    };

    let direct = Setup::new(&args.options, Method::Covey);
    let via_envoy = Setup {
        envoys: Some(Envoys {
            program: &args.envoy,
            count: ENVOYS,
        }),
        ..direct
    };
    let with_fault = Setup {
        fault: Some(Fault::Kill),
        ..via_envoy
    };

    let gateway_run = measure("gateways", &direct, &agents).await?;
    let mut picker_run = measure("Envoy", &via_envoy, &agents).await?;
    let short_run = measure("short requests", &via_envoy, &short_load).await?;
    let fault_run = measure("picker killed", &with_fault, &short_load).await?;

    let gateway_rate = gateway_run.followup_cache_hit_rate.unwrap_or_default();
    let picker_rate = picker_run.followup_cache_hit_rate.unwrap_or_default();
    if picker_rate < RELATIVE_HIT_RATE_MIN * gateway_rate {
        picker_run.problems.push(format!(
            "the follow-up cache hit rate is {picker_rate:.3}, but gateways reach {gateway_rate:.3}"
        ));
    }
    Ok([gateway_run, picker_run, short_run, fault_run])
}

async fn measure(title: &str, setup: &Setup<'_>, load: &Load) -> Result<Run> {
    let run = setup.measure(load).await?;
    Ok(Run {
        title: title.to_owned(),
        ..run
    })
}
