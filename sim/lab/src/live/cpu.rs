//! `covey-sim live cpu`: CPU time per request of Covey, nginx and other routers.
//!
//! Each gateway runs on the first core. Clients and engines run in one thread on another core. This thread never
//! sleeps: waking it would take the gateway longer than the rest of a request, and faster gateways would have to do it
//! less often.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use covey::Api;
use futures_util::future::join_all;
#[cfg(target_os = "linux")]
use rustix::thread::{sched_getaffinity, sched_setaffinity};
use tokio::runtime::Builder;
use tokio::task::yield_now;

use super::arm::{Arm, installed};
use super::client::{Client, Form};
use super::fleet::Fleet;
use super::load::{Load, Pace};
use super::progress::Progress;
use super::report::{Run, finish, table};
use super::setup::Setup;
use super::{MODEL, Options, interruptible, up_to};
use covey_sim::workload::{AgentRequests, Distribution, Shape, Workload};
use covey_worker::stub;

/// Requests of 5 kB, half of which all have in common.
const SHAPE: Shape = Shape {
    shared: Distribution::constant(498),
    first: Distribution::constant(643),
    output: Distribution::constant(20),
    ..Shape::SINGLE
};

/// Sizes of conversations in kB, each with the divisor of its number of requests.
const CONVERSATIONS: [(usize, usize); 2] = [(50, 1), (400, 4)];

/// Size of each engine's cache for conversations: 20 of the longest.
const CONVERSATION_CACHE_TOKENS: u64 = 2_000_000;

/// Arguments of `covey-sim live cpu`.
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
    /// Requests of each measurement; a quarter of them for conversations of 400 kB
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
    #[cfg(target_os = "linux")]
    {
        let mut others = sched_getaffinity(None).unwrap_or_default();
        others.unset(0);
        if others.count() > 0 {
            // A failure only makes the results less accurate.
            let _ = sched_setaffinity(None, &others);
        }
    }
    Builder::new_current_thread()
}

/// Measures short chats and then long conversations in each API, and prints the results.
///
/// # Errors
/// If a process cannot start.
pub async fn run(args: &CpuArgs) -> Result<ExitCode, String> {
    if !cfg!(target_os = "linux") {
        return Err("this measurement needs Linux, which can bind a process to a core".to_owned());
    }
    let tables = tokio::select! {
        tables = interruptible(measure_all(args)) => tables?,
        () = never_sleep() => unreachable!("it has no end"),
    };
    let (mut text, mut all) = (String::new(), Vec::new());
    for (title, mut runs) in tables {
        let nginx = runs.iter().find(|run| run.name == Arm::Nginx.name());
        let nginx_us = nginx.and_then(|run| run.cpu_us).filter(|us| *us > 0.0);
        for run in &mut runs {
            run.cpu_to_nginx = run.cpu_us.zip(nginx_us).map(|(us, nginx_us)| us / nginx_us);
            run.name = format!("{}, {title}", run.name);
        }
        text.push_str(&format!("\nRequests of {title}\n{}", table(&runs)));
        all.extend(runs);
    }
    finish(&text, &all, args.options.json)
}

/// Returns the title and the runs of each table.
async fn measure_all(args: &CpuArgs) -> Result<Vec<(String, Vec<Run>)>, String> {
    let seed = args.options.seed;
    let pace = Pace::Closed {
        live: args.clients,
        ramp: Duration::ZERO,
    };
    let mut load = Load {
        workload: Workload::new(&SHAPE, args.requests, seed),
        pace,
        form: Form::Whole,
        seed,
    };
    let arms = installed(&args.arms, &args.options);
    let mut tables = Vec::new();
    for (form, title) in [
        (Form::Whole, "5 kB with non-streaming responses"),
        (Form::Streamed, "5 kB with streamed responses"),
    ] {
        load.form = form;
        tables.push((
            title.to_owned(),
            measure(&arms, &load, &args.options).await?,
        ));
    }
    for (kilobytes, divisor) in CONVERSATIONS {
        for api in [Api::Chat, Api::Messages, Api::Responses] {
            let conversation =
                |index| AgentRequests::new(api, MODEL, kilobytes * 1_000, seed, index);
            let conversations: Vec<_> = (0..args.clients as u64).map(conversation).collect();
            let turns = args.requests.div_ceil(divisor * args.clients);
            let mut runs = Vec::new();
            for &arm in &arms {
                runs.push(
                    measure_conversations(&args.options, arm, api, &conversations, turns).await?,
                );
            }
            tables.push((format!("{kilobytes} kB at {}", api.path()), runs));
        }
    }
    Ok(tables)
}

/// Sends `turns` non-streaming requests of each conversation, one after the other.
async fn measure_conversations(
    options: &Options,
    arm: Arm,
    api: Api,
    conversations: &[AgentRequests],
    turns: usize,
) -> Result<Run, String> {
    // The caches have room for all conversations, as in a fleet that serves them well.
    let options = Options {
        cache_tokens: options.cache_tokens.max(CONVERSATION_CACHE_TOKENS),
        ..options.clone()
    };
    let setup = Setup {
        is_pinned: true,
        has_fixed_responses: true,
        ..Setup::new(&options, arm)
    };
    let (client, requests) = (Client::new()?, turns * conversations.len());
    let progress = Progress::new(arm.title(), requests);
    let mut fleet = Fleet::start(&setup, &client).await?;
    let (urls, expected) = (
        &fleet.targets.urls,
        serde_json::json!(stub::TEXT).to_string(),
    );
    let send = async |(index, mut conversation): (usize, AgentRequests)| {
        let (url, mut errors) = (
            format!("{}{}", urls[index % urls.len()], api.path()),
            Vec::new(),
        );
        for _ in 0..turns {
            match client.post_json(&url, conversation.next_body()).await {
                Ok(response) if response.contains(&expected) => {}
                Ok(_) => errors.push("the response has another text".to_owned()),
                Err(why) => errors.push(why),
            }
            progress.count();
        }
        errors
    };
    let start_s = fleet.cpu_s();
    let errors = join_all(conversations.iter().cloned().enumerate().map(send))
        .await
        .concat();
    let cpu_us = fleet.cpu_us_since(start_s, requests);
    fleet.check()?;
    Ok(Run {
        title: arm.title().to_owned(),
        name: arm.name(),
        requests: Some(requests),
        errors: Some(errors.len()),
        // Some routers do not have all APIs, and rejecting a request takes less time.
        cpu_us: cpu_us.filter(|_| errors.is_empty()),
        problems: errors
            .into_iter()
            .take(usize::from(arm.is_covey()))
            .collect(),
        ..Run::default()
    })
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
