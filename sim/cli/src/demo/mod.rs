//! `covey-sim demo`: sends the same conversations through several routing *methods* under normal load. By default, these
//! are gateways with the mesh, gateways without it, and a single gateway. A fault drill or an overload follows.
//!
//! Each method gets a separate *fleet* of gateways and simulated engines. All fleets run concurrently, so a busy
//! machine affects them equally.

mod drill;
mod simulated;

use std::io::{IsTerminal as _, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail};
use clap::Args;
use covey_simulator::workload::generate::RAMP;
use covey_simulator::workload::{Kind, Recording, RecordingConfig, Shape, Workload};
use covey_testbed::client::{Client, RequestFormat};
use covey_testbed::fault::Fault;
use covey_testbed::fleet::Fleet;
use covey_testbed::launch::directory;
use covey_testbed::load::{BalancingPolicy, Load, LoadGenerator, Pacing};
use covey_testbed::method::{Method, installed};
use covey_testbed::progress::Progress;
use covey_testbed::report::{Run, finish, percent, print, table};
use covey_testbed::setup::Setup;
use covey_testbed::{Options, interruptible, optimum, up_to};
use futures_util::future::try_join_all;
use tokio::time::Instant;

/// Limits for replaying recorded conversations. Longer pauses and responses are shortened.
const RECORDING: RecordingConfig = RecordingConfig {
    gap_max: Duration::from_millis(500),
    response_tokens_max: 512,
};
/// How many times more conversations run during overload. With the defaults, about half of them fit in the caches.
const OVERLOAD_FACTOR: usize = 4;
/// The default duration of the overload phase.
const OVERLOAD_SECONDS: u64 = 30;
/// With these flags, the demo ends after the comparison under normal load.
const SINGLE_RUN_FLAGS: [&str; 3] = ["fault", "conversations", "simulate"];
/// Throughputs within this ratio count as a tie, because runs this short vary by several percent between seeds.
const TIE_RATIO: f64 = 1.1;
/// Concurrent conversations while the dashboard stays open after the comparison.
const DASHBOARD_CONCURRENCY: usize = 6;
/// The environment variable in which `make demo` passes its start time, in Unix seconds.
const START_TIME_ENV_VAR: &str = "COVEY_DEMO_STARTED";

/// Arguments of `covey-sim demo`.
#[derive(Args, Clone, Debug)]
// Use a few slow engines, so that they saturate long before unoptimized gateways on two cores do.
#[command(
    mut_arg("gateways", |arg| arg.default_value("4")),
    mut_arg("workers", |arg| arg.default_value("4")),
    mut_arg("cache_tokens", |arg| arg.default_value("70000")),
    mut_arg("prefill_tokens_per_s", |arg| arg.default_value("8000"))
)]
pub struct DemoArgs {
    /// Compare Covey with a stick table under normal load and overload, instead of testing the mesh under faults
    #[arg(long, conflicts_with_all = SINGLE_RUN_FLAGS)]
    overload: bool,
    /// Routing methods to compare. They run concurrently [default: covey,off,one; with --overload: covey,stick-table,off]
    #[arg(long, value_delimiter = ',', value_enum)]
    methods: Vec<Method>,
    /// Inject only this fault, into the `covey` method's run
    #[arg(long, value_enum)]
    fault: Option<Fault>,
    /// Total number of conversations under normal load
    #[arg(long, default_value_t = 16, value_parser = up_to(100_000), conflicts_with = "conversations")]
    sessions: usize,
    /// Number of concurrent conversations. The overload phase has four times as many
    #[arg(long, default_value_t = 12, value_parser = up_to(10_000))]
    live: usize,
    /// Duration of the overload phase, or 0 to skip it. Implies --overload [default: 30]
    #[arg(long, value_parser = clap::value_parser!(u64).range(..=3_600), conflicts_with_all = SINGLE_RUN_FLAGS)]
    overload_seconds: Option<u64>,
    /// Duration of each fault phase (healthy, partitioned, healed and restarted), or 0 to skip the faults. They need
    /// the `covey` method and at least two gateways
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u64).range(..=900))]
    #[arg(conflicts_with_all = SINGLE_RUN_FLAGS, conflicts_with_all = ["overload", "overload_seconds"])]
    phase_seconds: u64,
    /// Mean pause between a response and the next request, in milliseconds
    #[arg(long, default_value_t = 300, conflicts_with = "conversations")]
    think_ms: u64,
    /// Use recorded conversations: JSON lines {"timestamp": µs, "input": text, "output": text, "session_id": text},
    /// plain or .zst
    #[arg(long, value_name = "FILE")]
    conversations: Option<PathBuf>,
    /// Record the `covey` method under normal load to this new file, for `covey-sim run --trace`
    #[arg(long, value_name = "FILE", conflicts_with = "fault")]
    record: Option<PathBuf>,
    /// Repeat the `covey` method's run in the simulator, from both its workload and its trace, and compare the results
    #[arg(long, conflicts_with_all = ["fault", "conversations", "think_ms", "stay"])]
    simulate: bool,
    /// Keep the dashboard open under light load until Ctrl-C. This is the default on a terminal
    #[arg(long)]
    stay: bool,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

impl DemoArgs {
    /// Rejects flag combinations that the demo cannot run.
    fn check(&self) -> Result<()> {
        if self.fault.is_some_and(Fault::needs_events) {
            bail!(
                "this fault needs engines with KV events: run `make benchmark-build`, and use `covey-live events --faults`"
            );
        }
        if self.fault.is_some() && self.options.gateways < 2 {
            bail!("--fault needs at least two gateways");
        }

        let needs_covey = self.simulate || self.record.is_some() || self.fault.is_some();
        if needs_covey && !self.methods().contains(&Method::Covey) {
            bail!("--fault, --simulate and --record need `covey` in --methods");
        }
        Ok(())
    }

    const fn compares_overload(&self) -> bool {
        self.overload || self.overload_seconds.is_some()
    }

    fn methods(&self) -> &[Method] {
        if !self.methods.is_empty() {
            &self.methods
        } else if self.compares_overload() {
            &[Method::Covey, Method::StickTable, Method::Off]
        } else {
            &[Method::Covey, Method::Off, Method::One]
        }
    }

    /// Returns whether the fault drill follows the comparison.
    const fn has_drill(&self) -> bool {
        let is_single_run = self.fault.is_some() || self.conversations.is_some() || self.simulate;
        !is_single_run
            && !self.compares_overload()
            && self.phase_seconds > 0
            && self.options.gateways > 1
    }

    /// Returns the distributions that generated conversations are drawn from.
    fn shape(&self) -> Shape {
        Kind::CodingAgents
            .shape()
            .with_think_s(self.think_ms as f64 / 1e3)
    }

    /// Returns the load for the first phase: recorded conversations if a file is given, and generated ones otherwise.
    fn normal_load(&self) -> Result<Load> {
        let seed = self.options.seed;
        let workload = match &self.conversations {
            Some(file) => read_conversations(file)?,
            None => Workload::longest_first(&self.shape(), self.sessions, seed),
        };

        Ok(Load {
            workload,
            pacing: Pacing::Closed {
                concurrency: self.live,
                ramp: RAMP,
            },
            request_format: RequestFormat::Streamed,
            seed,
        })
    }

    /// Returns the load for the overload phase, or `None` if that phase is skipped.
    fn overload(&self) -> Option<Load> {
        let seconds = self.overload_seconds.unwrap_or(OVERLOAD_SECONDS);
        if !self.compares_overload() || seconds == 0 {
            return None;
        }
        Some(self.timed_load(self.live * OVERLOAD_FACTOR, seconds))
    }

    /// Returns a load that keeps `concurrency` new conversations going for `seconds`.
    fn timed_load(&self, concurrency: usize, seconds: u64) -> Load {
        // Use a different seed, because the first phase's conversations are already cached.
        let seed = self.options.seed.wrapping_add(1);

        // Generate more conversations than the clients can finish. An average conversation has over 1,000 output
        // tokens, so it takes at least `decode_step_ms` seconds.
        let sessions_per_client = (seconds / self.options.decode_step_ms.max(1)) as usize + 2;
        Load {
            workload: Workload::new(&self.shape(), concurrency * sessions_per_client, seed),
            pacing: Pacing::Timed {
                concurrency,
                duration: Duration::from_secs(seconds),
            },
            request_format: RequestFormat::Streamed,
            seed,
        }
    }
}

/// Runs the demo and prints its results. The exit code is 1 if a check failed.
///
/// # Errors
/// If a process cannot start, or the conversations cannot be read.
pub async fn run(args: &DemoArgs) -> Result<ExitCode> {
    let started = Instant::now();
    let is_json = args.options.json;
    args.check()?;

    let mut load = args.normal_load()?;
    let (runs, covey_fleet) = interruptible(compare(args, &load)).await?;
    let text = format!("{}\n{NEXT_STEPS}\n", elapsed_message(started.elapsed()));
    let code = finish(&text, &runs, is_json)?;

    let is_interactive = stdout().is_terminal() && !args.simulate && !is_json;
    if args.stay || is_interactive {
        // Ctrl-C is the normal way to end the demo from here on, so the interruption is not an error.
        let _ = interruptible(keep_dashboard_open(args, covey_fleet, &mut load)).await;
    } else {
        print(
            "On a terminal, or with --stay, the demo ends with the dashboard.\n",
            is_json,
        )?;
    }
    Ok(code)
}

const OVERLOAD_CAVEAT: &str = "Short pauses and short outputs, the demo's defaults, are the best case for Covey.\n\
    See gateway-plugin/docs/overload.md for workloads where it gains less or loses.\n";

const NEXT_STEPS: &str = "Next: README.md shows how to enable mesh mode. `make demo ARGS=--help` lists other demos, such as --overload.";

/// Runs both parts and prints the results after each. Returns all results, and Covey's fleet, which is still running.
async fn compare(args: &DemoArgs, load: &Load) -> Result<(Vec<Run>, Option<Fleet>)> {
    let mut fleets = start_fleets(args).await?;
    print(&introduction(args), args.options.json)?;

    let mut runs = measure_normal_load(args, &mut fleets, load).await?;
    let has_other_routers = args.methods().iter().any(|method| !method.runs_covey());
    let conclusion = if args.compares_overload() || has_other_routers {
        verdicts(&runs)
    } else {
        hit_rate_summary(&runs)
    };
    print_part(args, "NORMAL LOAD", args.live, &runs, &conclusion)?;

    if let Some(load) = args.overload() {
        runs.extend(measure_overload(args, &mut fleets, &load).await?);
    }

    // Dropping the other methods' fleets stops them.
    fleets.retain(|(setup, _)| setup.method == Method::Covey);
    let mut covey_fleet = fleets.pop().map(|(_, fleet)| fleet);

    if args.has_drill()
        && let Some(fleet) = &mut covey_fleet
    {
        let seconds = args.phase_seconds * drill::Phase::ALL.len() as u64;
        let phases = drill::run(fleet, &args.timed_load(args.live, seconds)).await?;
        print_part(
            args,
            "FAULTS IN THE MESH",
            args.live,
            &phases,
            &drill_summary(&phases),
        )?;
        runs.extend(phases);
    }
    Ok((runs, covey_fleet))
}

fn introduction(args: &DemoArgs) -> String {
    let Options {
        gateways, workers, ..
    } = args.options;
    let mut text = format!(
        "Agents talk to {workers} simulated LLM engines. Each method has its own engines.\n\
         Covey has {gateways} real gateways. Each request goes to a random one, without a session ID.\n"
    );

    if args.compares_overload() {
        text += "Admission control is on, which is not the default.\n";
    }
    if args.methods().contains(&Method::StickTable) {
        text += "A stick table is the best simple load balancer: it pins each session ID to one engine.\n";
    }
    text + "The best possible hit rate is that of a single cache as large as all engines' caches together.\n\n"
}

/// Measures all fleets under overload, and prints the results.
async fn measure_overload(
    args: &DemoArgs,
    fleets: &mut [(Setup<'_>, Fleet)],
    load: &Load,
) -> Result<Vec<Run>> {
    let measurements = fleets
        .iter_mut()
        .map(|(setup, fleet)| setup.measure_on(fleet, load));
    let mut runs = try_join_all(measurements).await?;

    let conclusion = format!("{}\n{OVERLOAD_CAVEAT}", verdicts(&runs));
    print_part(
        args,
        "OVERLOAD",
        args.live * OVERLOAD_FACTOR,
        &runs,
        &conclusion,
    )?;

    for run in &mut runs {
        run.name += "-overload";
    }
    Ok(runs)
}

/// Starts one fleet per installed method. The fault, if any, applies only to Covey's fleet.
async fn start_fleets(args: &DemoArgs) -> Result<Vec<(Setup<'_>, Fleet)>> {
    let client = Client::new()?;

    let mut fleets = Vec::new();
    for method in installed(args.methods(), &args.options) {
        let mut setup = Setup::new(&args.options, method);
        setup.has_admission_control = args.compares_overload();
        if method == Method::Covey {
            setup.fault = args.fault;
            setup.has_switch = args.has_drill();
        }
        fleets.push((setup, Fleet::start(&setup, &client).await?));
    }
    Ok(fleets)
}

fn print_part(
    args: &DemoArgs,
    title: &str,
    agents: usize,
    runs: &[Run],
    conclusion: &str,
) -> Result<()> {
    let text = format!(
        "\n{title}: {agents} agents at a time\n{}\n{conclusion}\n",
        table(runs)
    );
    print(&text, args.options.json)
}

/// Measures all fleets under normal load. Returns one result per fleet, followed by the simulator's results if
/// `--simulate` is set, and by the best possible cache hit rate.
async fn measure_normal_load(
    args: &DemoArgs,
    fleets: &mut [(Setup<'_>, Fleet)],
    load: &Load,
) -> Result<Vec<Run>> {
    // The simulator replays a trace, so `--simulate` records one even without `--record`.
    let dir = directory()?;
    let temporary_trace = args.simulate.then(|| dir.path().join("trace.jsonl"));
    let trace_file = args.record.as_deref().or(temporary_trace.as_deref());

    let measurements = fleets.iter_mut().map(async |(setup, fleet)| {
        let mut setup = *setup;
        if setup.method == Method::Covey {
            setup.trace_file = trace_file;
        }
        setup.measure_on(fleet, load).await
    });
    let mut runs = try_join_all(measurements).await?;
    for run in &mut runs {
        let successful_requests = run.request_order.len() as f64;
        run.requests_per_minute = run
            .seconds
            .map(|seconds| successful_requests * 60.0 / seconds);
    }

    if args.simulate
        && let Some(real) = runs.iter().find(|run| run.name == "covey")
    {
        let scenario = simulated::scenario(&args.options, args.live, args.sessions);
        let from_workload = simulated::run(&scenario, None, real)?;
        let from_trace = simulated::run(&scenario, trace_file, real)?;
        runs.extend([from_workload, from_trace]);
    }

    optimum::add(&mut runs, load, &args.options)?;
    Ok(runs)
}

/// Reads recorded conversations from a file, and prints a summary to standard error.
fn read_conversations(file: &Path) -> Result<Workload> {
    let Recording {
        name,
        workload,
        skipped,
        truncated_responses,
    } = Recording::read(file, &RECORDING)?;

    let requests = workload.requests();
    let sessions = workload.sessions.len();
    eprintln!(
        "{name}: {requests} requests in {sessions} conversations; {skipped} empty prompts skipped, {truncated_responses} responses truncated"
    );
    Ok(workload)
}

/// Compares the follow-up hit rates with the mesh, without it, and with one gateway, as far as these methods ran.
fn hit_rate_summary(runs: &[Run]) -> String {
    let descriptions = [
        (Method::Covey, "with the mesh"),
        (Method::Off, "without the mesh"),
        (Method::One, "with a single gateway"),
    ];

    let mut clauses = Vec::new();
    for (method, description) in descriptions {
        if let Some(run) = runs.iter().find(|run| run.name == method.name())
            && let Some(hit_rate) = run.followup_cache_hit_rate
        {
            clauses.push(format!("{} {description}", percent(hit_rate)));
        }
    }

    if clauses.is_empty() {
        return String::new();
    }
    format!("Follow-up cache hit rate: {}.\n", clauses.join(", "))
}

fn drill_summary(phases: &[Run]) -> String {
    let requests: usize = phases.iter().filter_map(|phase| phase.requests).sum();
    let failed: usize = phases.iter().filter_map(|phase| phase.errors).sum();
    let resent: usize = phases
        .iter()
        .filter_map(|phase| phase.resent_requests)
        .sum();

    format!(
        "{failed} of {requests} requests failed. The killed gateway had {resent} in flight, which the agents sent again.\n\
         The time to converge runs from the heal or the kill until all gateways have identical replicas.\n"
    )
}

/// Describes how Covey did against each of the other methods.
fn verdicts(runs: &[Run]) -> String {
    let Some(covey) = runs.iter().find(|run| run.name == "covey") else {
        return String::new();
    };
    runs.iter()
        .filter(|run| run.name != covey.name)
        .filter_map(|baseline| verdict(covey, baseline))
        .collect()
}

/// States whether Covey beats a baseline on throughput, and adds a caveat if Covey's p99 time to first token is clearly
/// worse. Returns `None` if either run lacks these measurements.
fn verdict(covey: &Run, baseline: &Run) -> Option<String> {
    let baseline_rate = baseline.requests_per_minute.filter(|rate| *rate > 0.0)?;
    let ratio = covey.requests_per_minute? / baseline_rate;
    let has_errors = covey.errors.unwrap_or(0) > 0 || baseline.errors.unwrap_or(0) > 0;

    let outcome = if has_errors {
        "no result, because some requests failed.".to_owned()
    } else if ratio > TIE_RATIO {
        format!("Covey wins, with {ratio:.1} times the throughput.")
    } else if ratio < 1.0 / TIE_RATIO {
        format!("Covey loses, with {ratio:.1} times the throughput.")
    } else {
        "a tie in throughput.".to_owned()
    };
    let mut text = format!("Against \"{}\": {outcome}\n", baseline.title);

    // Allow one extra second, because a single prompt can cause a difference of that size.
    let covey_s = covey.ttft_ms?.p99 / 1e3;
    let baseline_s = baseline.ttft_ms?.p99 / 1e3;
    if covey_s > baseline_s * TIE_RATIO + 1.0 {
        text += &format!(
            "  Covey's slowest requests wait longer: {covey_s:.1} s instead of {baseline_s:.1} s.\n"
        );
    }
    Some(text)
}

/// Says how long the demo took. Under `make demo`, this includes the build time.
fn elapsed_message(demo_time: Duration) -> String {
    let (elapsed, command) = match time_since_make_started() {
        Some(elapsed) => (elapsed, "make demo"),
        None => (demo_time, "the demo"),
    };
    let seconds = elapsed.as_secs();
    format!(
        "{} min {} s since {command} was started.",
        seconds / 60,
        seconds % 60
    )
}

fn time_since_make_started() -> Option<Duration> {
    let unix_seconds = std::env::var(START_TIME_ENV_VAR)
        .ok()?
        .trim()
        .parse()
        .ok()?;
    let started = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(unix_seconds))?;
    started.elapsed().ok()
}

/// Prints the dashboard URL, and then sends light load until the future is dropped.
async fn keep_dashboard_open(
    args: &DemoArgs,
    covey_fleet: Option<Fleet>,
    load: &mut Load,
) -> Result<()> {
    let client = Client::new()?;
    let fleet = match covey_fleet {
        // Reuse the fleet, so that the dashboard's charts still show both phases.
        Some(fleet) => fleet,
        None => Fleet::start(&Setup::new(&args.options, Method::Covey), &client).await?,
    };

    print(
        &format!(
            "\nThe gateways keep running under light load. Dashboard: {}/ (Ctrl-C ends the demo)\n",
            fleet.admin_url(0)
        ),
        args.options.json,
    )?;

    load.pacing = Pacing::Closed {
        concurrency: DASHBOARD_CONCURRENCY,
        ramp: RAMP,
    };
    let progress = Progress::hidden();
    loop {
        let generator = LoadGenerator {
            load,
            client: &client,
            targets: &fleet.targets,
            balance: BalancingPolicy::Random,
            session_header: None,
            progress: &progress,
        };
        generator.run().await;
        load.seed = load.seed.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;
    use covey_simulator::scenario::file::{Overrides, Scenario};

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
            ttft_ms: Some(covey_testbed::report::Quantiles { p50: 1.0, p99 }),
            ..Run::default()
        };
        let against =
            |rate, p99| verdicts(&[run("covey", 100.0, 9_000.0), run("other", rate, p99)]);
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
