//! `covey-live benchmark`: compares routing *methods*, that is Covey and other routers, under the same load.
//!
//! Open-loop workloads start conversations at a fixed average rate, and are compared by cache hit rate. Closed-loop
//! workloads keep a fixed number of conversations active, and are compared by throughput. Covey runs with admission
//! control.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Arg, Args, ValueEnum};
use covey_simulator::workload::{self, Distribution, Shape, Workload};
use covey_testbed::client::{Client, RequestFormat};
use covey_testbed::fleet::Fleet;
use covey_testbed::load::{Load, Pacing};
use covey_testbed::method::{Method, installed};
use covey_testbed::report::{Run, finish, percent, table};
use covey_testbed::setup::Setup;
use covey_testbed::{Options, interruptible, optimum, up_to};

use super::arrivals::arrivals;
use super::scaling::Scaler;

/// A workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// Coding agents: a long first prompt, and about eight turns
    Agentic,
    /// Human chat: short messages and few turns
    Chat,
    /// Closed loop: agents with three system prompts, and ample KV cache headroom
    Agents,
    /// Like `agents`, with smaller caches, one 8,000-token system prompt and short turns. One engine is added and
    /// another is drained
    SharedPrefix,
    /// Closed loop: 28 agents that fill the caches. With --clients 60, they do not fit
    SmallCaches,
    /// Single questions about 80 documents of 6,000 tokens
    Documents,
}

impl Kind {
    /// Returns the distributions that conversations are drawn from. `prefixes` is the number of distinct shared
    /// prefixes. `shared`, `first` and `next` are the token counts of that prefix, the first message and later
    /// messages.
    fn shape(self) -> Shape {
        let agents = Shape {
            prefixes: 3,
            shared_prefix: Distribution::constant(2_000),
            first_message: uniform_around(3_000),
            followup_message: uniform_around(600),
            output: Distribution::uniform(6, 20),
            turns: Distribution::uniform(4, 16),
            ..Shape::SINGLE.with_think_s(2.0)
        };

        match self {
            Self::Agentic => workload::Kind::CodingAgents.shape().with_think_s(1.5),
            Self::Chat => workload::Kind::ShortChat.shape().with_think_s(1.5),
            Self::Agents => agents,
            Self::SharedPrefix => Shape {
                prefixes: 1,
                shared_prefix: Distribution::constant(8_000),
                first_message: uniform_around(400),
                followup_message: uniform_around(300),
                ..agents
            },
            Self::SmallCaches => Shape {
                prefixes: 1,
                ..agents.with_think_s(1.0)
            },
            Self::Documents => Shape {
                prefixes: 80,
                zipf: 0.8,
                shared_prefix: Distribution::constant(6_000),
                first_message: uniform_around(100),
                turns: Distribution::constant(1),
                ..agents
            },
        }
    }
}

/// Returns a uniform distribution within 50% of `tokens`.
fn uniform_around(tokens: u64) -> Distribution {
    Distribution::uniform(tokens / 2, tokens * 3 / 2)
}

/// Makes an argument's default depend on `--workload`, if the argument is one of those listed in `IDS`.
fn with_defaults(arg: Arg) -> Arg {
    const IDS: [&str; 4] = [
        "cache_tokens",
        "prefill_tokens_per_s",
        "decode_step_ms",
        "seconds",
    ];
    // One row per workload, with one column per entry in `IDS`.
    const DEFAULTS: [(&str, [&str; 4]); 4] = [
        ("agents", ["400000", "2000", "100", "210"]),
        ("shared-prefix", ["80000", "2000", "100", "210"]),
        ("small-caches", ["36000", "6000", "100", "210"]),
        ("documents", ["64000", "3000", "100", "210"]),
    ];

    let Some(column) = IDS.iter().position(|id| arg.get_id() == id) else {
        return arg;
    };
    arg.default_value_ifs(DEFAULTS.map(|(workload, row)| ("workload", workload, row[column])))
}

/// Arguments of `covey-live benchmark`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("gateways", |arg| arg.default_value("3")), mut_arg("cache_tokens", |arg| arg.default_value("240000")))]
#[command(mut_args(with_defaults))]
pub(crate) struct BenchmarkArgs {
    /// Routing methods to compare, in this order. Routers that are not installed are skipped
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "covey,haproxy,smg,smg-sessions,vllm-router,vllm-sessions,sglang-router,sglang-sessions"
    )]
    methods: Vec<Method>,
    /// The workload. All except `agentic` and `chat` change the engine defaults and run for 210 seconds
    #[arg(long, value_enum, default_value = "agentic")]
    workload: Kind,
    /// Closed loop: number of concurrent conversations
    #[arg(long, default_value_t = 30, default_value_if("workload", "small-caches", "28"), value_parser = up_to(500))]
    clients: usize,
    /// Open loop: conversations that start per second, on average
    #[arg(long, default_value_t = 4.0)]
    rate: f64,
    /// How long to keep starting conversations, in seconds
    #[arg(long, default_value_t = 45, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Open loop: milliseconds between two requests of a conversation, in addition to a random pause of 1.5 s on
    /// average
    #[arg(long, default_value_t = 2_000)]
    turn_ms: u64,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

impl BenchmarkArgs {
    /// Generates the conversations and their schedule for the selected workload.
    fn load(&self) -> Load {
        let seed = self.options.seed;
        let duration = Duration::from_secs(self.seconds);

        let (sessions, pacing) = match self.workload {
            Kind::Agentic | Kind::Chat | Kind::Documents => {
                let starts = arrivals(seed, self.rate, duration);
                let turn_interval_min = Duration::from_millis(self.turn_ms);
                (
                    starts.len(),
                    Pacing::Open {
                        starts,
                        turn_interval_min,
                    },
                )
            }
            Kind::Agents | Kind::SharedPrefix | Kind::SmallCaches => {
                // Generate more conversations than the clients can finish. The pauses alone make an average
                // conversation last at least 10 s.
                let sessions_per_client = self.seconds as usize / 8 + 2;
                let pacing = Pacing::Timed {
                    concurrency: self.clients,
                    duration,
                };
                (self.clients * sessions_per_client, pacing)
            }
        };

        Load {
            workload: Workload::new(&self.workload.shape(), sessions, seed),
            pacing,
            request_format: RequestFormat::Streamed,
            seed,
        }
    }
}

/// Runs the benchmark and prints its results. The exit code is 1 if a check failed.
///
/// # Errors
/// If a process cannot start.
pub(super) async fn run(args: &BenchmarkArgs) -> Result<ExitCode> {
    if !(0.01..=1_000.0).contains(&args.rate) {
        bail!("--rate is {}; it must be between 0.01 and 1000", args.rate);
    }

    let load = args.load();
    let runs = interruptible(measure_all(args, &load)).await?;

    let Options {
        gateways, workers, ..
    } = args.options;
    let text = format!(
        "\n{workers} engines, {gateways} gateways (routers that cannot share state run as one instance)\n{}\n{}",
        table(&runs),
        summary(&runs)
    );
    finish(&text, &runs, args.options.json)
}

/// Measures each installed method in turn. For an open loop, also appends the best possible cache hit rate.
async fn measure_all(args: &BenchmarkArgs, load: &Load) -> Result<Vec<Run>> {
    let has_scaling = args.workload == Kind::SharedPrefix;

    let mut runs = Vec::new();
    for method in installed(&args.methods, &args.options) {
        if has_scaling && !Scaler::supports(method) {
            eprintln!(
                "SKIPPED: the benchmark cannot add or drain workers in {}",
                method.title()
            );
            continue;
        }

        let setup = Setup {
            measures_cpu_time: true,
            has_scaling,
            has_admission_control: true,
            ..Setup::new(&args.options, method)
        };
        runs.push(measure(&setup, load).await?);
    }

    // In a closed loop, each method completes a different set of requests, so there is no common optimum.
    let is_open_loop = load.pacing.duration().is_none();
    if is_open_loop {
        optimum::add(&mut runs, load, &args.options)?;
    }
    Ok(runs)
}

/// Measures one method. In a scaling run, one worker is added and another is drained along the way.
async fn measure(setup: &Setup<'_>, load: &Load) -> Result<Run> {
    let mut fleet = Fleet::start(setup, &Client::new()?).await?;

    if setup.has_scaling
        && let Some(duration) = load.pacing.duration()
    {
        let scaler = Scaler::new(&fleet, setup.method);
        let (run, ()) = tokio::try_join!(
            setup.measure_on(&mut fleet, load),
            scaler.add_and_drain(duration)
        )?;
        return Ok(run);
    }
    setup.measure_on(&mut fleet, load).await
}

/// Compares Covey with the best baseline in one sentence: by throughput if measured, and otherwise by cache hit rate.
fn summary(runs: &[Run]) -> String {
    let Some(covey) = runs.iter().find(|run| run.name == "covey") else {
        return String::new();
    };

    if let Some(throughput) = covey.requests_per_minute
        && let Some((title, best)) = best_baseline(runs, |run| run.requests_per_minute)
    {
        return format!(
            "Requests per minute: {throughput:.0} with Covey, {best:.0} with {title}.\n"
        );
    }

    if let Some(hit_rate) = covey.followup_cache_hit_rate
        && let Some((title, best)) = best_baseline(runs, |run| run.followup_cache_hit_rate)
    {
        return format!(
            "Follow-up cache hit rate: {} with Covey, {} with {title}.\n",
            percent(hit_rate),
            percent(best)
        );
    }
    String::new()
}

/// Returns the title and value of the baseline that scores highest on `metric`.
fn best_baseline(runs: &[Run], metric: fn(&Run) -> Option<f64>) -> Option<(&str, f64)> {
    runs.iter()
        .filter(|run| run.name != "covey" && run.name != "optimum")
        .filter_map(|run| Some((run.title.as_str(), metric(run)?)))
        .max_by(|(_, left), (_, right)| left.total_cmp(right))
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    #[test]
    fn a_workload_changes_defaults_but_not_given_flags() {
        let flags = ["benchmark", "--workload=small-caches", "--seconds=9"];
        let matches =
            BenchmarkArgs::augment_args(Command::new("benchmark")).get_matches_from(flags);
        let args = BenchmarkArgs::from_arg_matches(&matches).expect("valid flags");
        assert_eq!(
            (args.options.cache_tokens, args.clients, args.seconds),
            (36_000, 28, 9)
        );
    }
}
