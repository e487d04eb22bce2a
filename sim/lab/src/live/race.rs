//! `covey-sim live race`: Covey and other routers under the same load.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, Args, ValueEnum};

use super::arm::{Arm, installed};
use super::client::Form;
use super::load::{Load, Pace, arrivals};
use super::report::{Run, finish, percent, table};
use super::setup::Setup;
use super::{Options, interruptible, optimum, up_to};
use covey_sim::workload::{self, Distribution, Shape, Workload};

/// A workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// Agents: long first requests, about eight requests
    Agentic,
    /// People: short messages, few requests
    Chat,
    /// Closed loop: agents with three system prompts, and room in the caches
    Agents,
    /// The same with smaller caches, while an engine is added and another one is drained
    AddedAndDrained,
    /// The same change of engines, with one system prompt of 8,000 tokens and short turns
    SharedPrefix,
    /// Closed loop: 28 agents that fill the caches. With --clients 60, they do not fit
    SmallCaches,
    /// Single questions about 80 documents of 6,000 tokens
    Documents,
}

impl Kind {
    fn shape(self) -> Shape {
        let about = |tokens: u64| Distribution::uniform(tokens / 2, tokens * 3 / 2);
        let agents = Shape {
            prefixes: 3,
            shared: Distribution::constant(2_000),
            first: about(3_000),
            next: about(600),
            output: Distribution::uniform(6, 20),
            turns: Distribution::uniform(4, 16),
            ..Shape::SINGLE.with_think_s(2.0)
        };
        match self {
            Self::Agentic => workload::Kind::CodingAgents.shape().with_think_s(1.5),
            Self::Chat => workload::Kind::ShortChat.shape().with_think_s(1.5),
            Self::Agents | Self::AddedAndDrained => agents,
            Self::SharedPrefix => Shape {
                prefixes: 1,
                shared: Distribution::constant(8_000),
                first: about(400),
                next: about(300),
                ..agents
            },
            Self::SmallCaches => Shape {
                prefixes: 1,
                ..agents.with_think_s(1.0)
            },
            Self::Documents => Shape {
                prefixes: 80,
                zipf: 0.8,
                shared: Distribution::constant(6_000),
                first: about(100),
                turns: Distribution::constant(1),
                ..agents
            },
        }
    }
}

/// Sets the defaults of an argument that depend on the workload.
fn with_defaults(arg: Arg) -> Arg {
    const IDS: [&str; 4] = [
        "cache_tokens",
        "prefill_tokens_per_s",
        "decode_step_ms",
        "seconds",
    ];
    const DEFAULTS: [(&str, [&str; 4]); 5] = [
        ("agents", ["400000", "2000", "100", "210"]),
        ("added-and-drained", ["80000", "2000", "100", "210"]),
        ("shared-prefix", ["80000", "2000", "100", "210"]),
        ("small-caches", ["36000", "6000", "100", "210"]),
        ("documents", ["64000", "3000", "100", "210"]),
    ];
    match IDS.iter().position(|id| arg.get_id() == id) {
        Some(nth) => {
            arg.default_value_ifs(DEFAULTS.map(|(name, row)| ("workload", name, row[nth])))
        }
        None => arg,
    }
}

/// Arguments of `covey-sim live race`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("gateways", |arg| arg.default_value("3")), mut_arg("cache_tokens", |arg| arg.default_value("240000")))]
#[command(mut_args(with_defaults))]
pub struct RaceArgs {
    /// Gateways to compare, in this order. Those that are not installed are skipped
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "mesh,haproxy,smg,smg-sessions,vllm-router,vllm-sessions,sglang-router,sglang-sessions"
    )]
    arms: Vec<Arm>,
    /// Kind of the conversations. The last five change the defaults of the engines, and take 210 seconds
    #[arg(long, value_enum, default_value = "agentic")]
    workload: Kind,
    /// Closed loop: conversations at the same time
    #[arg(long, default_value_t = 30, default_value_if("workload", "small-caches", "28"), value_parser = up_to(500))]
    clients: usize,
    /// Open loop: conversations that start per second, on average
    #[arg(long, default_value_t = 4.0)]
    rate: f64,
    /// Seconds in which conversations start
    #[arg(long, default_value_t = 45, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Open loop: milliseconds between two requests of a conversation, in addition to a random pause of 1.5 s on average
    #[arg(long, default_value_t = 2_000)]
    turn_ms: u64,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

impl RaceArgs {
    fn load(&self) -> Load {
        let (seed, duration) = (self.options.seed, Duration::from_secs(self.seconds));
        let (shape, live) = (self.workload.shape(), self.clients);
        let (sessions, pace) = match self.workload {
            Kind::Agentic | Kind::Chat | Kind::Documents => {
                let starts = arrivals(seed, self.rate, duration);
                let turn_min = Duration::from_millis(self.turn_ms);
                (starts.len(), Pace::Open { starts, turn_min })
            }
            // More than the clients can finish: the pauses of a conversation take at least 10 s on average.
            Kind::Agents | Kind::AddedAndDrained | Kind::SharedPrefix | Kind::SmallCaches => (
                live * (self.seconds as usize / 8 + 2),
                Pace::Timed { live, duration },
            ),
        };
        Load {
            workload: Workload::new(&shape, sessions, seed),
            pace,
            form: Form::Streamed,
            seed,
        }
    }
}

/// Runs the race and prints its results. Exit code 1 if a check has failed.
///
/// # Errors
/// If a process cannot start.
pub async fn run(args: &RaceArgs) -> Result<ExitCode, String> {
    if !(0.01..=1_000.0).contains(&args.rate) {
        return Err(format!(
            "--rate is {}; it must be between 0.01 and 1000",
            args.rate
        ));
    }
    let load = args.load();
    let has_scaling = matches!(args.workload, Kind::AddedAndDrained | Kind::SharedPrefix);
    let runs = interruptible(async {
        let mut runs = Vec::new();
        for arm in installed(&args.arms, &args.options) {
            if has_scaling && !arm.can_scale() {
                eprintln!(
                    "SKIPPED: the race cannot change the workers of {}",
                    arm.title()
                );
                continue;
            }
            runs.push(
                Setup {
                    has_cpu_time: true,
                    has_scaling,
                    ..Setup::new(&args.options, arm)
                }
                .measure(&load)
                .await?,
            );
        }
        // In a closed loop, the arms send different requests, so they have no common optimum.
        if load.pace.duration().is_none() {
            optimum::add(&mut runs, &load, &args.options)?;
        }
        Ok(runs)
    });
    let runs = runs.await?;
    let Options {
        gateways, workers, ..
    } = args.options;
    let text = format!(
        "\n{workers} engines; {gateways} gateways, but only one of a router that does not share its state\n{}\n{}",
        table(&runs),
        summary(&runs)
    );
    finish(&text, &runs, args.options.json)
}

/// Compares Covey with the best of the others.
fn summary(runs: &[Run]) -> String {
    if let Some((covey, turns, title)) = with_best(runs, |run| run.requests_per_minute) {
        return format!("Covey completed {covey:.0} requests per minute, {title} {turns:.0}.\n");
    }
    with_best(runs, |run| run.followup_cached_share).map_or_else(String::new, |(covey, share, title)| {
        format!(
            "With Covey, engines had {} of the follow-up prompts in their caches, with {title} {}.\n",
            percent(covey),
            percent(share)
        )
    })
}

/// Returns Covey's value, and the highest one of the others with its title.
fn with_best(runs: &[Run], value: fn(&Run) -> Option<f64>) -> Option<(f64, f64, &str)> {
    let covey = value(runs.iter().find(|run| run.name == "mesh")?)?;
    let others = runs
        .iter()
        .filter(|run| !["mesh", "optimum"].contains(&run.name.as_str()));
    let others = others.filter_map(|run| Some((covey, value(run)?, &*run.title)));
    others.max_by(|one, other| one.1.total_cmp(&other.1))
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    #[test]
    fn a_workload_changes_defaults_but_not_given_flags() {
        let flags = ["race", "--workload=small-caches", "--seconds=9"];
        let matches = RaceArgs::augment_args(Command::new("race")).get_matches_from(flags);
        let args = RaceArgs::from_arg_matches(&matches).expect("valid flags");
        assert_eq!(
            (args.options.cache_tokens, args.clients, args.seconds),
            (36_000, 28, 9)
        );
    }
}
