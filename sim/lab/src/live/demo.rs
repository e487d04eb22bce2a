//! `covey-sim demo`: the same conversations through Covey, a stick table and gateways without the mesh, first in calm
//! traffic and then in overload.
//!
//! Each arm has its own engines, and all run at the same time. So a busy machine affects them equally.

use std::io::{IsTerminal as _, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::Args;
use futures_util::future::try_join_all;
use tempfile::TempDir;
use tokio::time::Instant;

use super::arm::{Arm, installed};
use super::client::{Client, Form};
use super::fault::Fault;
use super::fleet::Fleet;
use super::load::{Balance, Load, Pace, Player};
use super::progress::Progress;
use super::report::{Run, finish, print, table};
use super::setup::Setup;
use super::{Options, interruptible, optimum, simulated, up_to};
use covey_sim::workload::generate::RAMP;
use covey_sim::workload::{Kind, Recording, RecordingConfig, Shape, Workload};

/// How recorded conversations are played: longer pauses and responses are shortened.
const RECORDING: RecordingConfig = RecordingConfig {
    gap_max: Duration::from_millis(500),
    answer_tokens_max: 512,
};
/// Conversations in the overload, for each one in calm traffic. By default, about half of them fit into the caches.
const OVERLOAD_FACTOR: usize = 4;
/// Throughputs within this ratio are a tie: runs this short differ by several percent between seeds.
const TIE_RATIO: f64 = 1.1;
/// Conversations at the same time while the dashboard stays open.
const STAY_LIVE: usize = 6;
/// Time at which `make demo` was started, in seconds since 1970.
const STARTED_VARIABLE: &str = "COVEY_DEMO_STARTED";

/// Arguments of `covey-sim demo`.
#[derive(Args, Clone, Debug)]
// Few slow engines, so that they saturate long before unoptimized gateways on two cores do.
#[command(
    mut_arg("gateways", |arg| arg.default_value("4")),
    mut_arg("workers", |arg| arg.default_value("4")),
    mut_arg("cache_tokens", |arg| arg.default_value("70000")),
    mut_arg("prefill_tokens_per_s", |arg| arg.default_value("8000"))
)]
pub struct DemoArgs {
    /// Gateways to compare. They run at the same time
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "mesh,stick-table,off"
    )]
    arms: Vec<Arm>,
    /// Fault during the run with the mesh
    #[arg(long, value_enum)]
    fault: Option<Fault>,
    /// Number of conversations in calm traffic
    #[arg(long, default_value_t = 16, value_parser = up_to(100_000), conflicts_with = "conversations")]
    sessions: usize,
    /// Conversations at the same time. The overload has four times as many
    #[arg(long, default_value_t = 12, value_parser = up_to(10_000))]
    live: usize,
    /// Duration of the overload; 0 skips it. So do --fault, --conversations and --simulate
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(..=3_600), conflicts_with_all = ["fault", "conversations", "simulate"])]
    overload_seconds: u64,
    /// Mean pause between a response and the next request, in milliseconds
    #[arg(long, default_value_t = 300, conflicts_with = "conversations")]
    think_ms: u64,
    /// Use recorded conversations: JSON lines {"timestamp": µs, "input": text, "output": text, "session_id": text},
    /// plain or .zst
    #[arg(long, value_name = "FILE")]
    conversations: Option<PathBuf>,
    /// Record the calm run with the mesh to this new file with `covey trace`, for `covey-sim run --trace`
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

impl DemoArgs {
    fn check(&self) -> Result<(), &'static str> {
        if self.fault.is_some_and(Fault::needs_events) {
            return Err(
                "this fault needs engines with KV events: use `covey-sim live events --faults`",
            );
        }
        if self.fault.is_some() && self.options.gateways < 2 {
            return Err("--fault needs at least two gateways");
        }
        if (self.simulate || self.record.is_some() || self.fault.is_some())
            && !self.arms.contains(&Arm::Mesh)
        {
            return Err("--fault, --simulate and --record need `mesh` in --arms");
        }
        Ok(())
    }

    fn shape(&self) -> Shape {
        Kind::CodingAgents
            .shape()
            .with_think_s(self.think_ms as f64 / 1e3)
    }

    fn calm(&self) -> Result<Load, String> {
        let seed = self.options.seed;
        Ok(Load {
            workload: match &self.conversations {
                Some(file) => recorded(file)?,
                None => Workload::longest_first(&self.shape(), self.sessions, seed),
            },
            pace: Pace::Closed {
                live: self.live,
                ramp: RAMP,
            },
            form: Form::Streamed,
            seed,
        })
    }

    fn overload(&self) -> Option<Load> {
        let is_skipped = self.fault.is_some() || self.conversations.is_some() || self.simulate;
        // With the same seed, the caches would already have these conversations.
        let seed = self.options.seed.wrapping_add(1);
        let (live, seconds) = (self.live * OVERLOAD_FACTOR, self.overload_seconds);
        // More than the clients can finish: an average conversation has over 1,000 output tokens.
        let rounds = seconds / self.options.decode_step_ms.max(1);
        (seconds > 0 && !is_skipped).then(|| Load {
            workload: Workload::new(&self.shape(), live * (rounds as usize + 2), seed),
            pace: Pace::Timed {
                live,
                duration: Duration::from_secs(seconds),
            },
            form: Form::Streamed,
            seed,
        })
    }
}

/// Runs the demo and prints its results. Exit code 1 if a check has failed.
///
/// # Errors
/// If a process cannot start, or the conversations cannot be read.
pub async fn run(args: &DemoArgs) -> Result<ExitCode, String> {
    let (started, is_json) = (Instant::now(), args.options.json);
    args.check()?;
    let mut load = args.calm()?;
    let (runs, mesh) = interruptible(compare(args, &load)).await?;
    let text = format!("{}\n{NEXT}\n", duration(started.elapsed()));
    let code = finish(&text, &runs, is_json)?;
    if args.stay || (stdout().is_terminal() && !args.simulate && !is_json) {
        // Ctrl-C ends the demo as intended.
        let _ = interruptible(stay(args, mesh, &mut load)).await;
    } else {
        print(
            "On a terminal, or with --stay, the demo ends with the dashboard.\n",
            is_json,
        )?;
    }
    Ok(code)
}

const OVERLOAD_CAVEAT: &str = "Short pauses and short outputs, the demo's defaults, are the best case for Covey.\n\
    See gateway-plugin/docs/overload.md for workloads where it gains less or loses.\n\n";

const NEXT: &str = "Next: README.md shows how to enable the mesh. `make demo ARGS='--fault kill'` kills a gateway.";

/// Runs both loads, and prints the results after each. Returns them, and the fleet with the mesh.
async fn compare(args: &DemoArgs, load: &Load) -> Result<(Vec<Run>, Option<Fleet>), String> {
    let Options {
        gateways,
        workers,
        json,
        ..
    } = args.options;
    let (client, mut fleets) = (Client::new()?, Vec::new());
    for arm in installed(&args.arms, &args.options) {
        let setup = Setup::new(&args.options, arm);
        let setup = Setup {
            fault: args.fault.filter(|_| arm == Arm::Mesh),
            ..setup
        };
        fleets.push((setup, Fleet::start(&setup, &client).await?));
    }
    print(
        &format!(
            "Agents talk to {workers} simulated LLM engines. Each method has its own engines.\n\
             Covey has {gateways} real gateways, and each request goes to a random one.\n\
             A stick table is the best simple balancer: it keeps each conversation at one engine.\n\n"
        ),
        json,
    )?;
    let show = |title: String, runs: &[Run]| {
        print(
            &format!("\n{title}\n{}\n{}\n", table(runs), verdicts(runs)),
            json,
        )
    };
    let mut runs = calm(args, &mut fleets, load).await?;
    show(
        format!("CALM TRAFFIC: {} agents at a time", args.live),
        &runs,
    )?;
    if let Some(load) = args.overload() {
        let measuring = fleets
            .iter_mut()
            .map(|(setup, fleet)| setup.measure_on(fleet, &load));
        let overloaded = try_join_all(measuring).await?;
        show(
            format!("OVERLOAD: {} agents at a time", args.live * OVERLOAD_FACTOR),
            &overloaded,
        )?;
        print(OVERLOAD_CAVEAT, json)?;
        runs.extend(overloaded.into_iter().map(|run| Run {
            name: format!("{}-overload", run.name),
            ..run
        }));
    }
    let mesh = fleets.into_iter().find(|(setup, _)| setup.arm == Arm::Mesh);
    Ok((runs, mesh.map(|(_, fleet)| fleet)))
}

async fn calm(
    args: &DemoArgs,
    fleets: &mut [(Setup<'_>, Fleet)],
    load: &Load,
) -> Result<Vec<Run>, String> {
    let files = TempDir::new().map_err(|why| format!("no temporary directory: {why}"))?;
    let temporary = args.simulate.then(|| files.path().join("trace.jsonl"));
    let trace_file = args.record.as_deref().or(temporary.as_deref());
    let measuring = fleets.iter_mut().map(async |(setup, fleet)| {
        let trace_file = trace_file.filter(|_| setup.arm == Arm::Mesh);
        let mut run = Setup {
            trace_file,
            ..*setup
        }
        .measure_on(fleet, load)
        .await?;
        run.requests_per_minute = run.seconds.map(|it| run.order.len() as f64 * 60.0 / it);
        Ok::<_, String>(run)
    });
    let mut runs = try_join_all(measuring).await?;
    if let Some(real) = runs.iter().find(|run| args.simulate && run.name == "mesh") {
        let scenario = simulated::scenario(&args.options, args.live, args.sessions);
        runs.extend([
            simulated::run(&scenario, None, real)?,
            simulated::run(&scenario, trace_file, real)?,
        ]);
    }
    optimum::add(&mut runs, load, &args.options)?;
    Ok(runs)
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

/// Compares the mesh with each other arm: the throughput, and its price if there is one.
fn verdicts(runs: &[Run]) -> String {
    let mesh = runs.iter().find(|run| run.name == "mesh");
    let verdict = |other: &Run| {
        let ratio =
            mesh?.requests_per_minute? / other.requests_per_minute.filter(|it| *it > 0.0)?;
        let result = if mesh?.errors.max(other.errors) > Some(0) {
            "no result, because requests have failed.".to_owned()
        } else if ratio > TIE_RATIO {
            format!("Covey wins, with {ratio:.1} times the throughput.")
        } else if ratio < 1.0 / TIE_RATIO {
            format!("Covey loses, with {ratio:.1} times the throughput.")
        } else {
            "a tie in throughput.".to_owned()
        };
        let (own_s, other_s) = (mesh?.ttft_ms?.p99 / 1e3, other.ttft_ms?.p99 / 1e3);
        // Below a second, the difference is that of a single prompt.
        let price = (own_s > other_s * TIE_RATIO + 1.0).then(|| {
            format!(
                "  Covey's slowest requests wait longer: {own_s:.1} s instead of {other_s:.1} s.\n"
            )
        });
        Some(format!(
            "Against \"{}\": {result}\n{}",
            other.title,
            price.unwrap_or_default()
        ))
    };
    let others = runs.iter().filter(|run| run.name != "mesh");
    others.filter_map(verdict).collect()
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

/// Prints the address of the dashboard, and sends conversations until the future is dropped.
async fn stay(args: &DemoArgs, mesh: Option<Fleet>, load: &mut Load) -> Result<(), String> {
    let client = Client::new()?;
    let fleet = match mesh {
        // Its charts show the comparison.
        Some(fleet) => fleet,
        None => Fleet::start(&Setup::new(&args.options, Arm::Mesh), &client).await?,
    };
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
            balance: Balance::Random,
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
        assert_eq!(args.shape(), Kind::CodingAgents.shape());
    }

    #[test]
    fn ties_and_losses_are_stated_as_such() {
        let run = |name: &str, rate, p99| Run {
            name: name.to_owned(),
            title: name.to_owned(),
            requests_per_minute: Some(rate),
            ttft_ms: Some(super::super::report::Quantiles { p50: 1.0, p99 }),
            ..Run::default()
        };
        let against = |rate, p99| verdicts(&[run("mesh", 100.0, 9_000.0), run("other", rate, p99)]);
        for (rate, word) in [
            (95.0, "a tie"),
            (105.0, "a tie"),
            (50.0, "wins, with 2.0"),
            (125.0, "loses, with 0.8"),
        ] {
            let text = against(rate, 9_000.0);
            assert!(text.contains(word) && !text.contains("wait"), "{text}");
        }
        assert!(against(50.0, 3_000.0).contains("wait longer: 9.0 s instead of 3.0 s"));
    }
}
