//! [`Trial`]: the engines, gateways and clients of one running case.

use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use covey_simulator::scenario::file::{Overrides, Scenario};
use covey_simulator::scenario::{Plan, WorkerGroup, WorkerRole};
use covey_simulator::workload::generate::BLOCK_TOKENS;
use covey_testbed::client::Client;
use covey_testbed::fleet::{ADMIN_TIMEOUT, Fleet};
use covey_testbed::launch::Engine;
use covey_testbed::method::Method;
use covey_testbed::setup::Setup;
use covey_testbed::{MODEL, Options, up_to};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::case::{Case, Router};
use super::clients::Clients;
use super::results::Outcome;

/// Tokens per stream event. Forwarding every token would take more CPU time than everything else.
const STREAM_INTERVAL_TOKENS: u32 = 64;
const QUERIED_TOKENS: &str = "vllm:prefix_cache_queries_total";
const HIT_TOKENS: &str = "vllm:prefix_cache_hits_total";
const VLLM_ROUTER_HELD_SECONDS: &str = "vllm_router_agent_aware_queue_wait_seconds_sum";

/// The arguments that all cases have in common.
#[derive(Args, Clone, Debug)]
pub(super) struct TrialOptions {
    /// Random seed for prompts, responses, pauses and each request's gateway
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Path to the gateway binary [default: `covey` next to this program]
    #[arg(long, value_name = "FILE", env = "COVEY_BINARY")]
    covey: Option<PathBuf>,
    /// Directory that contains vllm-router
    #[arg(long, value_name = "DIR")]
    routers: Option<PathBuf>,
    /// Active sessions per worker that several vllm-router instances divide among themselves, because they share no
    /// state. The default suits the base scenario
    #[arg(long, default_value_t = 15, value_parser = up_to(10_000))]
    vllm_sessions: usize,
}

/// A case whose processes are ready. Dropping it stops them.
pub(super) struct Trial {
    case: Case,
    fleet: Fleet,
    workloads: Vec<Clients>,
}

impl Trial {
    /// Starts the engines that the scenario in `file` describes, and the case's gateways.
    ///
    /// # Errors
    /// If the scenario is invalid or needs the simulator, or if a process cannot start.
    pub(super) async fn start(case: Case, file: &Path, options: &TrialOptions) -> Result<Self> {
        let plan = read_plan(file)?;

        let mut engines = Vec::new();
        for group in plan.groups() {
            let flags = engine_flags(&group, case.method)?;
            for _ in 0..group.workers {
                let id = format!("--id=w{}", engines.len());
                engines.push(Engine::start(&[&flags, &id], |_| ()).await?);
            }
        }

        let sessions_per_instance = options.vllm_sessions.div_ceil(case.gateways);
        let engine = &engines.first().context("set `workers` to at least 1")?.args;
        let options = Options {
            gateways: case.gateways,
            workers: engines.len(),
            cache_tokens: engine.cache_tokens,
            prefill_tokens_per_s: engine.prefill_tokens_per_s,
            decode_step_ms: engine.decode_step_us / 1_000,
            seed: options.seed,
            json: false,
            covey: options.covey.clone(),
            routers: options.routers.clone(),
        };
        let setup = match case.method {
            Router::Covey => Setup {
                has_admission_control: true,
                ..Setup::new(&options, Method::Covey)
            },
            Router::NoAdmission => Setup::new(&options, Method::Covey),
            Router::VllmAdmission => Setup {
                vllm_sessions_max: (case.gateways > 1).then_some(sessions_per_instance),
                ..Setup::new(&options, Method::VllmAdmission)
            },
        };
        let fleet = Fleet::with_engines(engines, &setup, &Client::new()?).await?;
        if case.method == Router::Covey {
            eprintln!("Dashboard for {}: {}/", case.scenario, fleet.admin_url(0));
        }

        let mut workloads = Vec::new();
        for (number, traffic) in plan.traffic().into_iter().enumerate() {
            let urls = fleet.targets.urls.clone();
            workloads.push(Clients::new(
                traffic,
                number,
                options.seed,
                setup.method,
                urls,
            )?);
        }
        Ok(Self {
            case,
            fleet,
            workloads,
        })
    }

    /// Sends the load from now until the end of `window`, and returns the results within `window`.
    ///
    /// # Errors
    /// If a process has exited, or does not serve its metrics.
    pub(super) async fn measure(&mut self, window: &Range<Instant>) -> Result<Outcome> {
        let load = join_all(self.workloads.iter().map(|clients| clients.run(window.end)));
        let (_, cache_hit_rate) =
            tokio::join!(timeout_at(window.end, load), self.cache_hit_rate(window));
        self.fleet.check()?;

        let mut held_s = None;
        if self.case.method == Router::VllmAdmission {
            let urls: Vec<_> = self
                .fleet
                .running()
                .map(|gateway| self.fleet.admin_url(gateway))
                .collect();
            held_s = Some(self.metric_sum(&urls, VLLM_ROUTER_HELD_SECONDS).await?);
        }

        let turns: usize = self
            .workloads
            .iter()
            .map(|clients| clients.completed_turns(window))
            .sum();
        Ok(Outcome {
            case: self.case.clone(),
            turns_per_minute: turns as f64 * 60.0 / (window.end - window.start).as_secs_f64(),
            cache_hit_rate: cache_hit_rate?,
            ttft_p90_s: self
                .workloads
                .iter()
                .map(|clients| (clients.traffic.name.clone(), clients.ttft_p90_s(window)))
                .collect(),
            errors: self
                .workloads
                .iter()
                .flat_map(|clients| clients.errors.lock().clone())
                .collect(),
            held_s,
        })
    }

    /// Waits for `window` to pass, and returns the engines' cache hit rate during it.
    async fn cache_hit_rate(&self, window: &Range<Instant>) -> Result<f64> {
        let urls: Vec<_> = self.fleet.engines.iter().map(Engine::url).collect();

        sleep_until(window.start).await;
        let hits_before = self.metric_sum(&urls, HIT_TOKENS).await?;
        let queries_before = self.metric_sum(&urls, QUERIED_TOKENS).await?;

        sleep_until(window.end).await;
        let hits = self.metric_sum(&urls, HIT_TOKENS).await? - hits_before;
        let queries = self.metric_sum(&urls, QUERIED_TOKENS).await? - queries_before;
        Ok(hits / queries.max(1.0))
    }

    /// Adds up all series of a metric at the servers with these base URLs.
    async fn metric_sum(&self, urls: &[String], name: &str) -> Result<f64> {
        let mut sum = 0.0;
        for url in urls {
            let url = format!("{url}/metrics");
            let page = self
                .fleet
                .client
                .get_text(&url, ADMIN_TIMEOUT)
                .await
                .context(url)?;
            sum += page
                .lines()
                .filter(|line| line.split(['{', ' ']).next() == Some(name))
                .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
                .sum::<f64>();
        }
        Ok(sum)
    }
}

/// Reads a scenario with one tenant and without faults.
fn read_plan(file: &Path) -> Result<Plan> {
    let text = std::fs::read_to_string(file).context("check --scenarios and --directory")?;
    let scenario = Scenario::parse(&text, file, Overrides::default())?;

    let workloads = scenario.plan.traffic();
    let has_one_tenant = workloads
        .iter()
        .all(|traffic| traffic.client.key == workloads[0].client.key);
    ensure!(
        scenario.faults.is_empty() && has_one_tenant,
        "faults and multiple tenants are not supported; use `covey-sim run` for them"
    );
    Ok(scenario.plan)
}

/// Returns the `covey-sim worker` flags for a group's engines, one per line.
fn engine_flags(group: &WorkerGroup, router: Router) -> Result<String> {
    let engine = &group.engine;
    ensure!(
        group.role == WorkerRole::Both
            && engine.cache.is_plain()
            && engine.costs.is_zero()
            && engine.external_store_tokens.is_none(),
        "engines with roles, attention groups, offloading or per-step costs are not supported; use `covey-sim run` for them"
    );

    let mut flags = vec![
        format!("--model={MODEL}"),
        format!("--cache-tokens={}", group.cache_tokens),
        format!("--block-tokens={BLOCK_TOKENS}"),
        format!("--prefill-tokens-per-s={}", engine.prefill_tokens_per_s),
        format!("--attention-tokens={}", engine.attention_tokens),
        format!("--chunk-tokens={}", engine.chunk_tokens),
        format!("--decode-step-ms={}", engine.decode_step_us as f64 / 1e3),
        format!(
            "--decode-read-tokens-per-s={}",
            engine.decode_read_tokens_per_s
        ),
        format!("--running-max={}", engine.running_max),
        format!("--stream-interval={STREAM_INTERVAL_TOKENS}"),
    ];
    if let Some(tokens) = engine.reported_cache_tokens {
        flags.push(format!("--reported-cache-tokens={tokens}"));
    }
    if router != Router::VllmAdmission {
        flags.push("--omit-cached-tokens".to_owned());
    }
    Ok(flags.join("\n"))
}
