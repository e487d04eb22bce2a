//! `covey-live network`: compares the simulator's mesh figures with real gateways behind a UDP relay.
//!
//! Each case warms up, measures the traffic and the propagation delay, and then partitions one gateway from the others.
//! Only the traffic has a limit. The times are printed without one, because they rest on few samples and include the
//! machine's scheduling delays.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueEnum};
use covey_mesh::status::{PeerStatus, Phase};
use covey_simulator::workload::{Kind, Workload};
use covey_testbed::client::{Client, RequestFormat};
use covey_testbed::fleet::{Fleet, engine_flags};
use covey_testbed::launch::{self, Engine, Impairment};
use covey_testbed::load::{BalancingPolicy, Load, LoadGenerator, Pacing};
use covey_testbed::method::{Method, next_to_this_program};
use covey_testbed::progress::Progress;
use covey_testbed::report::print;
use covey_testbed::setup::Setup;
use covey_testbed::{Options, command, interruptible, up_to};
use futures_util::future::try_join_all;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

/// The largest acceptable relative error in the bytes on the wire.
const TRAFFIC_ERROR_MAX: f64 = 0.3;

const WARMUP_S: u64 = 12;
const MEASURED_S: u64 = 30;
const PARTITION_S: u64 = 8;
/// The load continues for a while after the partition, so that the mesh must converge under load.
const LOAD_S: u64 = WARMUP_S + MEASURED_S + PARTITION_S + 3;
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

const WORKERS: usize = 4;
const SLOTS: usize = 8;
const CACHE_TOKENS: u64 = 100_000;
const PREFILL_TOKENS_PER_S: u32 = 8_000;
/// The engines are slow, so that overloading them takes little CPU time.
const DECODE_STEP_MS: u64 = 30;
/// More conversations than a client can finish.
const SESSIONS_PER_CLIENT: usize = 10;

/// Arguments of `covey-live network`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NetworkArgs {
    /// Cases to run, separated by commas. Each takes a minute
    #[arg(long, value_delimiter = ',', default_value = "calm,lossy,overloaded")]
    cases: Vec<Case>,
    /// Number of gateways
    #[arg(long, default_value_t = 3, value_parser = up_to(64))]
    gateways: usize,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Case {
    /// A light load on a fast network
    Calm,
    /// A light load on a network with 5 % packet loss and a one-way delay of 40 ms
    Lossy,
    /// Four times as many clients as the engines have slots
    Overloaded,
}

impl Case {
    const fn name(self) -> &'static str {
        match self {
            Self::Calm => "calm",
            Self::Lossy => "lossy",
            Self::Overloaded => "overloaded",
        }
    }

    const fn clients(self) -> usize {
        match self {
            Self::Calm | Self::Lossy => WORKERS * SLOTS / 2,
            Self::Overloaded => WORKERS * SLOTS * 4,
        }
    }

    const fn impairment(self) -> Impairment {
        let (delay_ms, loss) = match self {
            Self::Calm | Self::Overloaded => (1, 0.0),
            Self::Lossy => (40, 0.05),
        };
        Impairment {
            delay: Duration::from_millis(delay_ms),
            loss,
        }
    }

    /// Renders a scenario file that matches the real fleet.
    fn scenario(self, gateways: usize, duration_s: u64) -> String {
        let clients = self.clients();
        let delay_ms = self.impairment().delay.as_millis();
        let loss_percent = self.impairment().loss * 100.0;
        let chunk_tokens = u64::from(PREFILL_TOKENS_PER_S) * DECODE_STEP_MS / 1_000;

        format!(
            "gateways = {gateways}
            workers = {WORKERS}
            compare = ['covey']
            warmup = '{WARMUP_S}s'
            duration = '{duration_s}s'
            workload = {{ kind = 'short-chat', clients = {clients}, bytes_per_token = 4, streaming = true }}
            network = {{ delay = '{delay_ms}ms', loss = '{loss_percent}%' }}
            [engine]
            slots = {SLOTS}
            cache_tokens = {CACHE_TOKENS}
            prefill_tokens_per_s = {PREFILL_TOKENS_PER_S}
            decode_step = '{DECODE_STEP_MS}ms'
            chunk_tokens = {chunk_tokens}
            omit_cached_tokens = false
            attention_tokens = 0
            decode_read_tokens_per_s = 0"
        )
    }
}

/// The results of a real or a simulated run.
struct Figures {
    /// Shows whether both runs had the same load. A busy machine slows the real engines down.
    responses_per_s: f64,
    /// Sent per gateway, including IP and UDP headers.
    bytes_per_s: f64,
    propagation_p50_ms: f64,
    propagation_p99_ms: f64,
    converge_s: f64,
}

impl Figures {
    const HEADER: &str = "| case | run | responses/s | sent per gateway | propagation p50 | propagation p99 | time to converge |\n\
        |---|---|---|---|---|---|---|\n";

    /// Formats a row of a Markdown table.
    fn row(&self, case: Case, run: &str) -> String {
        format!(
            "| {} | {run} | {:.1} | {:.1} kB/s | {:.0} ms | {:.0} ms | {:.2} s |\n",
            case.name(),
            self.responses_per_s,
            self.bytes_per_s / 1e3,
            self.propagation_p50_ms,
            self.propagation_p99_ms,
            self.converge_s,
        )
    }
}

/// Runs each case in the simulator and with real gateways, and prints the results. The exit code is 1 if their traffic
/// differs too much.
///
/// # Errors
/// If a program or a request fails, or a mesh does not converge.
pub(super) async fn run(args: &NetworkArgs) -> Result<ExitCode> {
    ensure!(
        args.gateways >= 2,
        "a mesh needs at least two gateways; raise --gateways"
    );

    let mut table = Figures::HEADER.to_owned();
    let mut verdicts = String::new();
    let mut exit_code = ExitCode::SUCCESS;
    for &case in &args.cases {
        let name = case.name();
        eprintln!("{name}: running {} gateways for a minute", args.gateways);
        let simulated = simulate(args, case)?;
        let real = interruptible(measure(args, case)).await?;
        table += &real.row(case, "real");
        table += &simulated.row(case, "simulated");

        let error = simulated.bytes_per_s / real.bytes_per_s - 1.0;
        let verdict = if error.abs() <= TRAFFIC_ERROR_MAX {
            "ok"
        } else {
            exit_code = ExitCode::FAILURE;
            "FAILED"
        };
        verdicts += &format!(
            "{verdict}: {name}: the simulated traffic differs by {:+.0} % (limit: {:.0} %)\n",
            error * 100.0,
            TRAFFIC_ERROR_MAX * 100.0
        );
    }

    print(&format!("{table}\n{verdicts}"), false)?;
    Ok(exit_code)
}

/// Simulates a case. The partition has a separate run, so that it does not affect the other figures.
fn simulate(args: &NetworkArgs, case: Case) -> Result<Figures> {
    let simulator = next_to_this_program("covey-sim")?;
    let steady_s = WARMUP_S + MEASURED_S;
    let steady = run_scenario(&simulator, &case.scenario(args.gateways, steady_s))?;

    let fault =
        format!("\n[[fault]]\npartition = 'gw-0'\nat = '{steady_s}s'\nfor = '{PARTITION_S}s'");
    let partitioned = run_scenario(&simulator, &(case.scenario(args.gateways, LOAD_S) + &fault))?;

    let mean = |results: &Value, path: &str| {
        results["methods"][0]["mean"]
            .pointer(path)
            .and_then(Value::as_f64)
            .with_context(|| format!("the simulator reported no value for {path}"))
    };
    Ok(Figures {
        responses_per_s: mean(&steady, "/whole/throughput_per_s")?,
        bytes_per_s: mean(&steady, "/mesh/bytes_per_s")?,
        propagation_p50_ms: mean(&steady, "/mesh/propagation_p50_s")? * 1e3,
        propagation_p99_ms: mean(&steady, "/mesh/propagation_p99_s")? * 1e3,
        converge_s: mean(&partitioned, "/faults/0/converge_s")?,
    })
}

/// Returns the output of `covey-sim run --json` for a scenario.
fn run_scenario(simulator: &Path, scenario: &str) -> Result<Value> {
    let directory = launch::directory()?;
    let file = directory.path().join("scenario.toml");
    launch::write_private(&file, scenario)?;

    let output = command(simulator)
        .args(["run", "--json"])
        .arg(&file)
        .output()
        .with_context(|| format!("cannot run {}", simulator.display()))?;
    ensure!(
        output.status.success(),
        "the simulation failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).context("the simulator printed invalid JSON")
}

/// Runs a case with real gateways.
async fn measure(args: &NetworkArgs, case: Case) -> Result<Figures> {
    let mut fleet = start_fleet(args).await?;
    let load = Load {
        workload: Workload::new(
            &Kind::ShortChat.shape(),
            case.clients() * SESSIONS_PER_CLIENT,
            1,
        ),
        pacing: Pacing::Timed {
            concurrency: case.clients(),
            duration: Duration::from_secs(LOAD_S),
        },
        request_format: RequestFormat::Streamed,
        seed: 1,
    };
    let generator = LoadGenerator {
        load: &load,
        client: &fleet.client,
        targets: &fleet.targets,
        balance: BalancingPolicy::Random,
        session_header: None,
        progress: &Progress::hidden(),
    };

    let (figures, (_, failures)) =
        tokio::join!(observe(&fleet, case, generator.progress), generator.run());
    fleet.check()?;
    if let Some(failure) = failures.first() {
        bail!("a request failed: {}", failure.message);
    }
    figures
}

async fn start_fleet(args: &NetworkArgs) -> Result<Fleet> {
    let options = Options {
        gateways: args.gateways,
        workers: WORKERS,
        cache_tokens: CACHE_TOKENS,
        prefill_tokens_per_s: PREFILL_TOKENS_PER_S,
        decode_step_ms: DECODE_STEP_MS,
        seed: 1,
        json: false,
        covey: None,
        routers: None,
    };
    let setup = Setup {
        has_switch: true,
        has_admission_control: true,
        ..Setup::new(&options, Method::Covey)
    };

    // Streaming several tokens at a time saves CPU time, and does not affect the mesh.
    let extra_flags = format!("--running-max={SLOTS}\n--stream-interval=20");
    let mut engines = Vec::new();
    for index in 0..WORKERS {
        let flags = engine_flags(&setup, &format!("w{index}"))?;
        engines.push(Engine::start(&[&flags, &extra_flags], |_| ()).await?);
    }
    Fleet::with_engines(engines, &setup, &Client::new()?).await
}

/// Takes a fleet under load through the warm-up, the measurement and the partition.
async fn observe(fleet: &Fleet, case: Case, progress: &Progress) -> Result<Figures> {
    let switch = fleet
        .switch
        .as_ref()
        .expect("the fleet should have a switch");
    let gateways = fleet.gateways.len() as f64;
    switch.impair(case.impairment());
    sleep(Duration::from_secs(WARMUP_S)).await;

    let started = Instant::now();
    let bytes_before = switch.sent_bytes();
    let responses_before = progress.completed();
    sleep(Duration::from_secs(MEASURED_S)).await;
    let bytes = switch.sent_bytes() - bytes_before;
    let responses = progress.completed() - responses_before;
    let seconds = started.elapsed().as_secs_f64();

    // Gateways report quantiles since their start, so read them before the partition.
    let pages = try_join_all(fleet.running().map(|gateway| fleet.mesh_status(gateway))).await?;
    let p50s = pages.iter().map(|page| page.propagation_ms.p50);
    let p99s = pages.iter().map(|page| page.propagation_ms.p99);

    switch.isolate(0);
    sleep(Duration::from_secs(PARTITION_S)).await;
    switch.heal();
    let healed = Instant::now();
    let catching_up = fleet
        .running()
        .map(|gateway| wait_until_caught_up(fleet, gateway));
    timeout(CONVERGENCE_TIMEOUT, try_join_all(catching_up))
        .await
        .context("the real gateways did not converge after the partition")??;

    Ok(Figures {
        responses_per_s: responses as f64 / seconds,
        bytes_per_s: bytes as f64 / gateways / seconds,
        propagation_p50_ms: median(p50s.collect()),
        propagation_p99_ms: median(p99s.collect()),
        converge_s: healed.elapsed().as_secs_f64(),
    })
}

/// Waits until a gateway reaches all its peers, and has applied everything that they have announced.
async fn wait_until_caught_up(fleet: &Fleet, gateway: usize) -> Result<()> {
    let is_current = |peer: &&PeerStatus| peer.is_reachable() && peer.lag_ops == Some(0);
    loop {
        let status = fleet.mesh_status(gateway).await?.status;
        let current_peers = status.peers.iter().filter(is_current).count();
        if status.phase == Phase::Clean && current_peers == fleet.gateways.len() - 1 {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn median(mut values: Vec<u64>) -> f64 {
    values.sort_unstable();
    values[values.len() / 2] as f64
}
