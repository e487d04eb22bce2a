//! `covey-sim cpu`: CPU time per request of Covey, nginx and other routers.
//!
//! Each gateway runs on the first core. Clients and engines run in one thread on another core. This thread never sleeps: waking it would
//! take the gateway longer than the rest of a request, and faster gateways would have to do it less often.
//!
//! Not here: measuring (`run`).

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use rustix::thread::{sched_getaffinity, sched_setaffinity};
use tokio::runtime::Builder;
use tokio::task::yield_now;

use super::arm::{Arm, installed};
use super::client::Form;
use super::load::{Load, Pace};
use super::report::{Run, finish, table};
use super::setup::Setup;
use super::{Options, interruptible, up_to};
use crate::workload::{Shape, Workload, WorkloadConfig};

/// Requests of 5 kB, half of which all have in common.
const SHAPE: Shape = Shape {
    systems: Some((1, 600)),
    turns_min: 1,
    turns_max: 1,
    turns_more_tenths: 1,
    first: (600, 600),
    quoted: (1, 1),
    answer: (20, 20),
};

/// Arguments of `covey-sim cpu`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("gateways", |arg| arg.default_value("1")),
    mut_arg("decode_step_ms", |arg| arg.default_value("1")),
    mut_arg("prefill_tokens_per_s", |arg| arg.default_value("100000000"))
)]
pub struct CpuArgs {
    /// Gateways to measure. Those that are not installed are skipped
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "nginx,mesh,vllm-router,sglang-router"
    )]
    arms: Vec<Arm>,
    /// Requests of each measurement
    #[arg(long, default_value_t = 10_000, value_parser = up_to(1_000_000))]
    requests: usize,
    /// Clients that send one request after the other
    #[arg(long, default_value_t = 64, value_parser = up_to(1_000))]
    clients: usize,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

/// Returns the runtime for [`run`]: one thread, which does not use the first core.
#[must_use]
pub fn runtime() -> Builder {
    let mut others = sched_getaffinity(None).unwrap_or_default();
    others.unset(0);
    if others.count() > 0 {
        // A failure only makes the results less accurate.
        let _ = sched_setaffinity(None, &others);
    }
    Builder::new_current_thread()
}

/// Measures non-streaming responses and then streamed ones, and prints the results.
///
/// # Errors
/// If a process cannot start.
pub async fn run(args: &CpuArgs) -> Result<ExitCode, String> {
    let seed = args.options.seed;
    let config = WorkloadConfig {
        seed,
        sessions: args.requests,
        think_mean: Duration::ZERO,
        shape: SHAPE,
    };
    let pace = Pace::Closed {
        live: args.clients,
        ramp: Duration::ZERO,
    };
    let mut load = Load {
        workload: Workload::new(&config),
        pace,
        form: Form::Whole,
        seed,
    };
    let arms = installed(&args.arms, &args.options);
    let (mut text, mut all) = (String::new(), Vec::new());
    for (form, title) in [
        (Form::Whole, "non-streaming responses"),
        (Form::Streamed, "streamed responses"),
    ] {
        load.form = form;
        let runs = tokio::select! {
            runs = interruptible(measure(&arms, &load, &args.options)) => runs?,
            () = never_sleep() => unreachable!("it has no end"),
        };
        text.push_str(&format!(
            "\nRequests of 5 kB with {title}\n{}",
            table(&runs)
        ));
        all.extend(runs.into_iter().map(|run| Run {
            name: format!("{}, {title}", run.name),
            ..run
        }));
    }
    finish(&text, &all, args.options.json.as_deref())
}

async fn measure(arms: &[Arm], load: &Load, options: &Options) -> Result<Vec<Run>, String> {
    let mut runs = Vec::new();
    for &arm in arms {
        runs.push(
            Setup {
                has_cpu_time: true,
                is_pinned: true,
                ..Setup::new(options, arm)
            }
            .measure(load)
            .await?,
        );
    }
    Ok(runs)
}

async fn never_sleep() {
    loop {
        yield_now().await;
    }
}
