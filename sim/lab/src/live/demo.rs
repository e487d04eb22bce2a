//! `covey-sim demo`: the same conversations through gateways with and without the mesh.

use std::io::{IsTerminal as _, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::Args;
use tempfile::TempDir;
use tokio::time::Instant;

use super::arm::{Arm, installed};
use super::client::{Client, Form};
use super::fault::Fault;
use super::fleet::Fleet;
use super::load::{Load, Pace, Player};
use super::progress::Progress;
use super::report::{Run, finish, percent, print, table};
use super::setup::Setup;
use super::{Options, interruptible, optimum, simulated, up_to};
use covey_sim::workload::generate::RAMP;
use covey_sim::workload::{Kind, Recording, RecordingConfig, Workload};

/// How recorded conversations are played: longer pauses and responses are shortened.
const RECORDING: RecordingConfig = RecordingConfig {
    gap_max: Duration::from_millis(500),
    answer_tokens_max: 512,
};
/// Conversations at the same time while the dashboard stays open.
const STAY_LIVE: usize = 6;
/// Time at which `make demo` was started, in seconds since 1970.
const STARTED_VARIABLE: &str = "COVEY_DEMO_STARTED";

/// Arguments of `covey-sim demo`.
#[derive(Args, Clone, Debug)]
pub struct DemoArgs {
    /// Gateways to compare, in this order
    #[arg(long, value_delimiter = ',', value_enum, default_value = "mesh,off")]
    arms: Vec<Arm>,
    /// Fault during the run with the mesh
    #[arg(long, value_enum)]
    fault: Option<Fault>,
    /// Number of conversations
    #[arg(long, default_value_t = 32, value_parser = up_to(100_000), conflicts_with = "conversations")]
    sessions: usize,
    /// Conversations at the same time
    #[arg(long, default_value_t = 24, value_parser = up_to(10_000))]
    live: usize,
    /// Mean pause between a response and the next request, in milliseconds
    #[arg(long, default_value_t = 300, conflicts_with = "conversations")]
    think_ms: u64,
    /// Use recorded conversations: JSON lines {"timestamp": µs, "input": text, "output": text, "session_id": text},
    /// plain or .zst
    #[arg(long, value_name = "FILE")]
    conversations: Option<PathBuf>,
    /// Record the run with the mesh to this new file with `covey trace`, for `covey-sim run --trace`
    #[arg(long, value_name = "FILE", conflicts_with = "fault")]
    record: Option<PathBuf>,
    /// Repeat the run with the mesh in the simulator, from its conversations and from its recording, and compare the
    /// results
    #[arg(long, conflicts_with_all = ["fault", "conversations", "think_ms", "stay"])]
    simulate: bool,
    /// Continue with light load until Ctrl-C, with the dashboard. This is the default on a terminal
    #[arg(long)]
    stay: bool,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

/// Runs the demo and prints its results. Exit code 1 if a check has failed.
///
/// # Errors
/// If a process cannot start, or the conversations cannot be read.
pub async fn run(args: &DemoArgs) -> Result<ExitCode, String> {
    let started = Instant::now();
    if args.fault.is_some_and(Fault::needs_events) {
        return Err(
            "this fault needs engines with KV events: use `covey-sim live events --faults`"
                .to_owned(),
        );
    }
    if args.fault.is_some() && args.options.gateways < 2 {
        return Err("--fault needs at least two gateways".to_owned());
    }
    if (args.simulate || args.record.is_some()) && !args.arms.contains(&Arm::Mesh) {
        return Err("--simulate and --record need `mesh` in --arms".to_owned());
    }
    let workload = match &args.conversations {
        Some(file) => recorded(file)?,
        None => generated(args),
    };
    let pace = Pace::Closed {
        live: args.live,
        ramp: RAMP,
    };
    let mut load = Load {
        workload,
        pace,
        form: Form::Streamed,
        seed: args.options.seed,
    };
    eprintln!("Comparing gateways with and without the mesh. This takes about a minute.");
    let runs = interruptible(measure(args, &load)).await?;
    let Options {
        gateways, workers, ..
    } = args.options;
    let text = format!(
        "\n{gateways} gateways in front of {workers} simulated LLM engines. {} conversations; each request goes to a random \
         gateway.\n\n{}\n{}\n{}\n{NEXT}\n",
        load.workload.sessions.len(),
        table(&runs),
        summary(&runs),
        duration(started.elapsed())
    );
    let code = finish(&text, &runs, args.options.json)?;
    if args.stay || (stdout().is_terminal() && !args.simulate && !args.options.json) {
        // Ctrl-C ends the demo as intended.
        let _ = interruptible(stay(args, &mut load)).await;
    }
    Ok(code)
}

const NEXT: &str = "Next: README.md shows how to enable the mesh on your gateways. `make demo ARGS='--fault kill'` kills a gateway.";

async fn measure(args: &DemoArgs, load: &Load) -> Result<Vec<Run>, String> {
    let files = TempDir::new().map_err(|why| format!("no temporary directory: {why}"))?;
    let temporary = args.simulate.then(|| files.path().join("trace.jsonl"));
    let trace_file = args.record.as_deref().or(temporary.as_deref());
    let mut runs = Vec::new();
    for arm in installed(&args.arms, &args.options) {
        let is_mesh = arm == Arm::Mesh;
        let setup = Setup {
            fault: args.fault.filter(|_| is_mesh),
            trace_file: trace_file.filter(|_| is_mesh),
            ..Setup::new(&args.options, arm)
        };
        let real = setup.measure(load).await?;
        runs.push(real.clone());
        if is_mesh && args.simulate {
            let scenario = simulated::scenario(&args.options, args.live, args.sessions);
            runs.push(simulated::run(&scenario, None, &real)?);
            runs.push(simulated::run(&scenario, trace_file, &real)?);
        }
    }
    optimum::add(&mut runs, load, &args.options)?;
    Ok(runs)
}

fn generated(args: &DemoArgs) -> Workload {
    let think_s = args.think_ms as f64 / 1e3;
    let shape = Kind::CodingAgents.shape().with_think_s(think_s);
    Workload::longest_first(&shape, args.sessions, args.options.seed)
}

fn recorded(file: &Path) -> Result<Workload, String> {
    let Recording {
        name,
        workload,
        skipped,
        answers_cut,
    } = Recording::read(file, &RECORDING)?;
    let (requests, sessions) = (workload.requests(), workload.sessions.len());
    eprintln!(
        "{name}: {requests} requests of {sessions} conversations; {skipped} with an empty prompt skipped, {answers_cut} responses cut"
    );
    Ok(workload)
}

/// Returns the result in one sentence, if the demo compared gateways with and without the mesh.
fn summary(runs: &[Run]) -> String {
    let of = |name: &str| {
        let run = runs.iter().find(|run| run.name == name)?;
        Some((run.followup_cached_share?, run.ttft_ms?.p50))
    };
    let Some(((mesh, mesh_ms), (off, off_ms))) = of("mesh").zip(of("off")) else {
        return String::new();
    };
    format!(
        "With the mesh, engines had {} of the follow-up prompts in their caches, without it {}.\nThe first token came after \
         {mesh_ms:.0} ms instead of {off_ms:.0} ms (median).",
        percent(mesh),
        percent(off)
    )
}

/// Returns the time since the start of `make demo`, or of this command.
fn duration(elapsed: Duration) -> String {
    let started = std::env::var(STARTED_VARIABLE)
        .ok()
        .and_then(|seconds| seconds.trim().parse().ok());
    let since = started
        .and_then(|started| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(started)));
    let (elapsed, command) = match since.and_then(|since| since.elapsed().ok()) {
        Some(elapsed) => (elapsed, "make demo"),
        None => (elapsed, "the demo"),
    };
    format!(
        "{} min {} s since {command} was started.",
        elapsed.as_secs() / 60,
        elapsed.as_secs() % 60
    )
}

/// Starts gateways with the mesh, prints the address of the dashboard, and sends conversations until the future is
/// dropped.
async fn stay(args: &DemoArgs, load: &mut Load) -> Result<(), String> {
    let client = Client::new()?;
    let fleet = Fleet::start(&Setup::new(&args.options, Arm::Mesh), &client).await?;
    print(
        &format!(
            "\nThe gateways continue with light load. Dashboard: {}/ (Ctrl-C ends the demo)\n",
            fleet.admin(0)
        ),
        args.options.json,
    )?;
    load.pace = Pace::Closed {
        live: STAY_LIVE,
        ramp: RAMP,
    };
    let progress = Progress::hidden();
    loop {
        Player {
            load,
            client: &client,
            targets: &fleet.targets,
            is_sticky: false,
            session_header: None,
            progress: &progress,
        }
        .play()
        .await;
        load.seed = load.seed.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;
    use covey_sim::scenario::file::{Overrides, Scenario};

    #[test]
    fn the_example_file_has_the_defaults_of_the_demo() {
        let matches = DemoArgs::augment_args(clap::Command::new("demo")).get_matches_from(["demo"]);
        let args = DemoArgs::from_arg_matches(&matches).expect("the defaults are valid");
        let plan = |text: &str| {
            let scenario = Scenario::parse(text, Path::new("demo"), Overrides::default());
            scenario.expect("a valid file").plan
        };
        let own = simulated::scenario(&args.options, args.live, args.sessions);
        assert_eq!(
            plan(include_str!("../../../scenarios/examples/demo.toml")),
            plan(&own)
        );
        let shape = Kind::CodingAgents.shape();
        assert_eq!(shape.with_think_s(args.think_ms as f64 / 1e3), shape);
    }
}
