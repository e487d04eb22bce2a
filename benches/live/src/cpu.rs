//! `covey-live cpu`: compares the CPU time per request of several *methods*: Covey, nginx and other routers.
//!
//! The gateway is pinned to the first core, while clients and engines share one thread on another core. That thread
//! busy-polls instead of sleeping. Waking it would cost the gateway more than the rest of a request, and would skew the
//! comparison, because faster gateways would need fewer wakeups.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use covey::Api;
use covey_testbed::client::{Client, RequestFormat};
use covey_testbed::fleet::Fleet;
use covey_testbed::load::{Load, Pacing};
use covey_testbed::method::{Method, installed};
use covey_testbed::progress::Progress;
use covey_testbed::report::{Run, finish, table};
use covey_testbed::setup::Setup;
use covey_testbed::{MODEL, Options, interruptible, up_to};
use futures_util::future::join_all;
#[cfg(target_os = "linux")]
use rustix::thread::{sched_getaffinity, sched_setaffinity};
use tokio::runtime::Builder;
use tokio::task::yield_now;

use covey_simulator::workload::{AgentRequests, Distribution, Shape, Workload};
use covey_worker::stub;

/// Single 5 kB requests, about half of which is a shared prefix.
const SHAPE: Shape = Shape {
    shared_prefix: Distribution::constant(498),
    first_message: Distribution::constant(643),
    output: Distribution::constant(20),
    ..Shape::SINGLE
};

/// The conversation sizes to measure, as `(kilobytes, divisor)`. Each size gets `--requests` / `divisor` requests.
const CONVERSATIONS: [(usize, usize); 2] = [(50, 1), (400, 4)];

/// The minimum cache size per engine when measuring conversations. Holds 20 of the longest ones.
const CONVERSATION_CACHE_TOKENS: u64 = 2_000_000;

/// Arguments of `covey-live cpu`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("gateways", |arg| arg.default_value("1")),
    mut_arg("decode_step_ms", |arg| arg.default_value("1")),
    mut_arg("prefill_tokens_per_s", |arg| arg.default_value("100000000"))
)]
pub(crate) struct CpuArgs {
    /// Routing methods to measure. Routers that are not installed are skipped
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "nginx,hyper,hyper-hash,covey,vllm-router,smg"
    )]
    methods: Vec<Method>,
    /// Kinds of requests to measure
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "short,streamed,chat"
    )]
    kinds: Vec<Kind>,
    /// How often to measure everything. The report shows each median
    #[arg(long, default_value_t = 5, value_parser = up_to(100))]
    runs: usize,
    /// Requests per measurement. The 400 kB conversations use a quarter as many
    #[arg(long, default_value_t = 10_000, value_parser = up_to(1_000_000))]
    requests: usize,
    /// Number of concurrent clients, each sending requests back to back
    #[arg(long, default_value_t = 64, value_parser = up_to(1_000))]
    clients: usize,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// 5 kB with a non-streaming response
    Short,
    /// 5 kB with a streamed response
    Streamed,
    /// Conversations of 50 and 400 kB in the Chat Completions API
    Chat,
}

/// The results of all methods for one kind of request.
struct Section {
    title: String,
    runs: Vec<Run>,
}

/// Moves the current thread off the gateway's core, and returns a single-threaded runtime builder.
#[must_use]
pub(super) fn runtime() -> Builder {
    #[cfg(target_os = "linux")]
    {
        let mut other_cores = sched_getaffinity(None).unwrap_or_default();
        other_cores.unset(0);
        if other_cores.count() > 0 {
            // A failure only makes the results less accurate.
            let _ = sched_setaffinity(None, &other_cores);
        }
    }
    Builder::new_current_thread()
}

/// Measures short chats and then long conversations, and prints the results.
///
/// # Errors
/// If a process cannot start.
pub(super) async fn run(args: &CpuArgs) -> Result<ExitCode> {
    if !cfg!(target_os = "linux") {
        bail!("this measurement needs Linux to pin a process to a core");
    }

    let sections = without_parking(interruptible(measure_medians(args))).await?;

    let mut text = String::new();
    let mut all_runs = Vec::new();
    for Section { title, mut runs } in sections {
        let nginx = runs.iter().find(|run| run.name == Method::Nginx.name());
        let nginx_us = nginx.and_then(|run| run.cpu_us).filter(|us| *us > 0.0);
        for run in &mut runs {
            run.cpu_to_nginx = run.cpu_us.zip(nginx_us).map(|(us, nginx_us)| us / nginx_us);
            run.name = format!("{}, {title}", run.name);
        }

        text.push_str(&format!("\nRequests of {title}\n{}", table(&runs)));
        all_runs.extend(runs);
    }
    finish(&text, &all_runs, args.options.json)
}

/// Repeats all measurements in turn, so that a slow period affects the methods alike. Keeps each one's median run.
async fn measure_medians(args: &CpuArgs) -> Result<Vec<Section>> {
    let methods = installed(&args.methods, &args.options);
    let mut rounds = Vec::new();
    for round in 1..=args.runs {
        eprintln!("run {round} of {}", args.runs);
        rounds.push(measure_all(args, &methods).await?);
    }

    let mut medians = rounds.pop().unwrap_or_default();
    for (section_index, section) in medians.iter_mut().enumerate() {
        for (method_index, run) in section.runs.iter_mut().enumerate() {
            let earlier = rounds
                .iter_mut()
                .map(|round| &mut round[section_index].runs[method_index]);
            *run = median(earlier.chain([&mut *run]).map(std::mem::take).collect());
        }
    }
    Ok(medians)
}

/// Returns the run with the median CPU time, together with the problems of all runs.
fn median(mut runs: Vec<Run>) -> Run {
    runs.sort_by_key(|run| run.cpu_us.map(|us| (us * 1e3) as u64));
    let mut median = runs.swap_remove(runs.len() / 2);
    median
        .problems
        .extend(runs.into_iter().flat_map(|run| run.problems));
    median
}

/// Measures every installed method with short chats, and then with each conversation size.
async fn measure_all(args: &CpuArgs, methods: &[Method]) -> Result<Vec<Section>> {
    let seed = args.options.seed;
    let pacing = Pacing::Closed {
        concurrency: args.clients,
        ramp: Duration::ZERO,
    };
    let mut load = Load {
        workload: Workload::new(&SHAPE, args.requests, seed),
        pacing,
        request_format: RequestFormat::NonStreaming,
        seed,
    };

    let mut sections = Vec::new();
    for (kind, request_format, title) in [
        (
            Kind::Short,
            RequestFormat::NonStreaming,
            "5 kB with non-streaming responses",
        ),
        (
            Kind::Streamed,
            RequestFormat::Streamed,
            "5 kB with streamed responses",
        ),
    ] {
        if !args.kinds.contains(&kind) {
            continue;
        }
        load.request_format = request_format;
        sections.push(Section {
            title: title.to_owned(),
            runs: measure_short_chats(methods, &load, &args.options).await?,
        });
    }

    if args.kinds.contains(&Kind::Chat) {
        for (kilobytes, divisor) in CONVERSATIONS {
            let conversations: Vec<_> = (0..args.clients as u64)
                .map(|index| AgentRequests::new(MODEL, kilobytes * 1_000, seed, index))
                .collect();
            let turns = args.requests.div_ceil(divisor * args.clients);

            let mut runs = Vec::new();
            for &method in methods {
                runs.push(
                    measure_conversations(&args.options, method, &conversations, turns).await?,
                );
            }
            sections.push(Section {
                title: format!("{kilobytes} kB at {}", Api::Chat.path()),
                runs,
            });
        }
    }
    Ok(sections)
}

/// Measures one method's CPU time while all conversations run concurrently, each for `turns` non-streaming requests.
async fn measure_conversations(
    options: &Options,
    method: Method,
    conversations: &[AgentRequests],
    turns: usize,
) -> Result<Run> {
    // Make the caches large enough for all conversations, as in a well-provisioned fleet.
    let options = Options {
        cache_tokens: options.cache_tokens.max(CONVERSATION_CACHE_TOKENS),
        ..options.clone()
    };
    let setup = Setup {
        is_pinned: true,
        has_fixed_responses: true,
        ..Setup::new(&options, method)
    };
    let client = Client::new()?;
    let requests = turns * conversations.len();
    let progress = Progress::new(method.title(), requests);
    let mut fleet = Fleet::start(&setup, &client).await?;

    let urls = &fleet.targets.urls;
    let senders = conversations
        .iter()
        .enumerate()
        .map(|(index, conversation)| {
            let url = format!("{}{}", urls[index % urls.len()], Api::Chat.path());
            send_turns(&client, url, conversation.clone(), turns, &progress)
        });
    let start_s = fleet.cpu_s();
    let errors = join_all(senders).await.concat();
    let cpu_us = fleet.cpu_us_since(start_s, requests);
    fleet.check()?;

    let mut run = Run {
        title: method.title().to_owned(),
        name: method.name(),
        requests: Some(requests),
        errors: Some(errors.len()),
        ..Run::default()
    };
    // Another router's errors do not fail the benchmark, but its CPU time is left out, because rejecting a request is
    // cheaper than serving it.
    if errors.is_empty() {
        run.cpu_us = cpu_us;
    } else if method.runs_covey() {
        run.problems.push(errors[0].clone());
    }
    Ok(run)
}

/// Sends the next `turns` requests of a conversation in sequence. Returns an error message for each failed request.
async fn send_turns(
    client: &Client,
    url: String,
    mut conversation: AgentRequests,
    turns: usize,
    progress: &Progress,
) -> Vec<String> {
    let expected = serde_json::json!(stub::TEXT).to_string();

    let mut errors = Vec::new();
    for _ in 0..turns {
        match client.post_json(&url, conversation.next_body()).await {
            Ok(response) if response.contains(&expected) => {}
            Ok(_) => errors.push("the response does not contain the expected text".to_owned()),
            Err(error) => errors.push(format!("{error:#}")),
        }
        progress.increment();
    }
    errors
}

/// Measures the CPU time of each method under `load`, one method at a time.
async fn measure_short_chats(
    methods: &[Method],
    load: &Load,
    options: &Options,
) -> Result<Vec<Run>> {
    let mut runs = Vec::new();
    for &method in methods {
        let setup = Setup {
            measures_cpu_time: true,
            is_pinned: true,
            ..Setup::new(options, method)
        };
        runs.push(setup.measure(load).await?);
    }
    Ok(runs)
}

/// Runs `measurement` while keeping the runtime busy, so that its thread never parks.
pub(super) async fn without_parking<T>(measurement: impl Future<Output = T>) -> T {
    tokio::select! {
        result = measurement => result,
        () = busy_loop() => unreachable!("the busy loop never returns"),
    }
}

async fn busy_loop() {
    loop {
        yield_now().await;
    }
}
