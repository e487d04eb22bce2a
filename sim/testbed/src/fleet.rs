//! [`Fleet`]: the simulated engines and gateway processes of one benchmark run.
//!
//! The run's [`Setup`] selects a routing *method*, which determines whether the gateways are Covey or a third-party
//! router. Gateways and engines are identified by index. Dropping the fleet stops all of its processes.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result};
use covey_engine::BLOCK_TOKENS;
use covey_mesh::status::Status;
use covey_mesh::subscriber::Role as FeedRole;
use futures_util::future::join_all;
use serde::Deserialize;

use crate::client::Client;
use crate::fault::Fault;
use crate::haproxy::Haproxy;
use crate::launch::{Engine, Envoy, Gateway, Mesh, Settings, Switch, Wait, free_address};
use crate::load::Targets;
use crate::method::Method;
use crate::setup::{Envoys, Setup};
use crate::{MODEL, command, pinned_command, vllm_admission};

/// The timeout for requests to admin endpoints.
pub const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an engine waits before publishing a step's KV events.
const EVENT_DELAY_MS: u32 = 5;

/// Running engines and the gateways in front of them.
#[derive(Debug)]
pub struct Fleet {
    /// The engines, named `w0`, `w1` and so on.
    pub engines: Vec<Engine>,
    /// The endpoints that clients send requests to.
    pub targets: Arc<Targets>,
    /// Relays mesh traffic between the gateways. Present only in runs that inject a network partition.
    pub switch: Option<Switch>,
    /// The client for both inference and admin requests.
    pub client: Client,
    method: Method,
    /// The gateways, including those that have been killed.
    pub gateways: Vec<Gateway>,
    /// The gateways that were deliberately killed and have not been restarted.
    stopped: BTreeSet<usize>,
    /// If there are Envoys, they proxy the requests, and the gateways act only as their endpoint pickers.
    envoys: Vec<Envoy>,
    mesh: Mesh,
}

/// The fields of a gateway's `/mesh` response that benchmarks use.
#[derive(Clone, Debug, Deserialize)]
pub struct MeshPage {
    /// The state of the gateway's replica and of its links.
    pub status: Status,
    /// How long updates from peers took to reach this gateway.
    pub propagation_ms: HistogramSummary,
}

/// A histogram's sample count and quantiles.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct HistogramSummary {
    /// The number of samples.
    pub count: u64,
    /// The median.
    pub p50: u64,
    /// The 99th percentile.
    pub p99: u64,
}

/// A row of `/feeds`: the state of one engine's KV event stream, as one gateway sees it.
#[derive(Clone, Debug, Deserialize)]
pub struct Feed {
    /// The engine's worker ID.
    pub worker: String,
    /// Whether this gateway publishes the events, stands by, or only follows them.
    pub role: FeedRole,
    /// Increases when the engine restarts.
    pub incarnation: Option<u64>,
    /// How far the gateway has advanced through the engine's event batches.
    pub position: Option<u64>,
}

impl Fleet {
    /// Starts engines and gateways, and waits until the gateways are ready.
    pub async fn start(setup: &Setup<'_>, client: &Client) -> Result<Self> {
        // A scaling run needs one spare engine to add later.
        let count = setup.options.workers + usize::from(setup.has_scaling);

        let mut engines = Vec::new();
        for index in 0..count {
            let flags = engine_flags(setup, &format!("w{index}"))?;
            engines.push(Engine::start(&[&flags], |_| ()).await?);
        }
        Self::with_engines(engines, setup, client).await
    }

    /// Starts gateways for running engines, and waits until the gateways are ready.
    pub async fn with_engines(
        engines: Vec<Engine>,
        setup: &Setup<'_>,
        client: &Client,
    ) -> Result<Self> {
        let mut fleet = Self {
            engines,
            targets: Arc::new(Targets::new(Vec::new())),
            switch: None,
            client: client.clone(),
            method: setup.method,
            gateways: Vec::new(),
            stopped: BTreeSet::new(),
            envoys: Vec::new(),
            mesh: Mesh::new()?,
        };

        // In a scaling run, the last engine is a spare that initially receives no requests.
        let all_urls: Vec<_> = fleet.engines.iter().map(Engine::url).collect();
        let active_urls = &all_urls[..all_urls.len() - usize::from(setup.has_scaling)];

        fleet.start_gateways(setup, &all_urls, active_urls).await?;
        for gateway in 0..fleet.gateways.len() {
            fleet.wait_until_ready(gateway, active_urls).await?;
        }

        let target_urls = if setup.method.is_in_clients() {
            active_urls.to_vec()
        } else if let Some(envoys) = setup.envoys {
            fleet.start_envoys(envoys).await?;
            fleet.envoys.iter().map(|envoy| envoy.url.clone()).collect()
        } else {
            fleet
                .gateways
                .iter()
                .map(|gateway| format!("http://{}", gateway.listen))
                .collect()
        };
        fleet.targets = Arc::new(Targets::new(target_urls));
        Ok(fleet)
    }

    /// Spawns gateways that route to the engines at `active_urls`. HAProxy also lists the rest of `all_urls`, disabled.
    async fn start_gateways(
        &mut self,
        setup: &Setup<'_>,
        all_urls: &[String],
        active_urls: &[String],
    ) -> Result<()> {
        if setup.method.runs_covey() {
            let common = self.settings(setup, active_urls)?;
            for (index, mesh_settings) in self.mesh_settings(setup).await?.iter().enumerate() {
                let settings = common.clone().with(&[mesh_settings]);
                let gateway = Gateway::start(&format!("g{index}"), program(setup)?, &settings)?;
                self.gateways.push(gateway);
            }
        } else if setup.method.is_haproxy() {
            let haproxy = Haproxy {
                peers: (0..setup.gateways())
                    .map(|_| free_address())
                    .collect::<Result<_>>()?,
                urls: all_urls,
                enabled: active_urls.len(),
                session_header: setup.method.session_header(),
            };
            for index in 0..setup.gateways() {
                self.gateways.push(haproxy.start(index, program(setup)?)?);
            }
        } else {
            for _ in 0..setup.gateways() {
                let mut program = program(setup)?;
                if setup.method == Method::VllmAdmission {
                    let engine = self.engines[0].args.engine_config()?;
                    program.args(vllm_admission::flags(&engine, setup.vllm_sessions_max));
                }

                let router = setup.method.start_third_party(program, active_urls)?;
                self.gateways.push(router);
            }
        }
        Ok(())
    }

    /// Starts Envoys that use the gateways as endpoint pickers.
    async fn start_envoys(&mut self, envoys: Envoys<'_>) -> Result<()> {
        let workers: Vec<_> = self.engines.iter().map(Engine::address).collect();
        let pickers: Vec<_> = self.gateways.iter().map(|picker| picker.listen).collect();
        let configuration = Envoy::configuration(&workers, &pickers);

        for _ in 0..envoys.count {
            let envoy = Envoy::start(command(envoys.program), &configuration).await?;
            self.envoys.push(envoy);
        }
        Ok(())
    }

    /// Returns the settings common to all Covey gateways in the fleet, which route to the workers at `urls`.
    fn settings(&self, setup: &Setup<'_>, urls: &[String]) -> Result<Settings> {
        let mut lines = vec![format!("models = ['{MODEL}']\nexpose_decisions = true")];
        if setup.method == Method::RoundRobin {
            lines.push("policy = 'round-robin'".to_owned());
        }
        if setup.has_admission_control {
            lines.push("admission_control.'*' = true".to_owned());
        }
        if setup.has_scaling {
            // Allow the spare engine to be added through the admin API.
            lines.push("engines.allowed_networks = ['127.0.0.0/8']".to_owned());
        }
        if setup.fault.is_some_and(Fault::needs_test_hooks) {
            lines.push("--test-hooks".to_owned());
        }

        // If the engines publish KV events, subscribe to them and use the engines' block size.
        if setup.replay_steps.is_some() {
            lines.push(format!("tokens.block_tokens = {BLOCK_TOKENS}"));
            lines.push(self.engines.iter().map(Engine::event_settings).collect());
        }

        let subcommand = if setup.envoys.is_some() {
            "picker"
        } else {
            "gateway"
        };
        let settings = Settings::new(subcommand, urls);
        Ok(settings.with(&[&lines.join("\n")]).with(setup.settings))
    }

    /// Returns each gateway's mesh settings, which are empty if the method does not use the mesh. For a run with a
    /// network partition, also starts the switch and routes all mesh traffic through it.
    async fn mesh_settings(&mut self, setup: &Setup<'_>) -> Result<Vec<String>> {
        if setup.method != Method::Covey {
            return Ok(vec![String::new(); setup.gateways()]);
        }

        let mut members: Vec<_> = (0..setup.gateways())
            .map(|index| self.mesh.add_member(&format!("g{index}")))
            .collect();
        let mut advertised = self.mesh.addresses();
        if setup.has_switch || setup.fault == Some(Fault::Cut) {
            let (switch, switch_ports) = Switch::start(advertised)
                .await
                .context("cannot start the network switch")?;
            self.switch = Some(switch);
            advertised = switch_ports;
        }

        // Any gateway may be killed, so each one lists all the others as seeds.
        for (index, settings) in members.iter_mut().enumerate() {
            let mut seeds = advertised.clone();
            let address = seeds.remove(index);
            *settings += &format!("mesh.advertise = '{address}'\n{}", Mesh::seeds(&seeds));
        }
        Ok(members)
    }

    /// Waits until a gateway is ready to route requests to the worker URLs in `workers`.
    async fn wait_until_ready(&mut self, gateway: usize, workers: &[String]) -> Result<()> {
        let gateway = &mut self.gateways[gateway];
        if self.method.runs_covey() {
            return gateway.ready().await;
        }

        let url = format!("http://{}", gateway.listen);
        let child = &mut gateway.child;
        child.wait_for_ok(&format!("{url}/readiness")).await?;

        // sglang-router reports readiness before it has discovered all of its workers.
        if self.method.is_sglang() {
            let has_all = |_, body: &str| workers.iter().all(|worker| body.contains(worker));
            child
                .wait_for_response(Wait::PRECISE, &format!("{url}/workers"), has_all)
                .await?;
        }
        Ok(())
    }

    /// Returns the base URL of a gateway's admin port.
    pub fn admin_url(&self, gateway: usize) -> String {
        format!("http://{}", self.gateways[gateway].admin)
    }

    /// Returns the indices of the gateways that have not been killed.
    pub fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.gateways.len()).filter(|gateway| !self.stopped.contains(gateway))
    }

    /// Kills a gateway with SIGKILL, and makes clients fail over to the others.
    pub fn kill(&mut self, gateway: usize) {
        self.stopped.insert(gateway);
        // With Envoy in front, clients never connect to the gateways, and Envoy handles the failover.
        if self.envoys.is_empty() {
            self.targets.stopped[gateway].store(true, Ordering::SeqCst);
            self.targets.kills[gateway].fetch_add(1, Ordering::SeqCst);
        }
        self.gateways[gateway].child.kill();
    }

    /// Starts a killed gateway again, and waits until it is ready.
    pub async fn restart(&mut self, gateway: usize) -> Result<()> {
        self.gateways[gateway].child.restart()?;
        self.wait_until_ready(gateway, &[]).await?;
        self.stopped.remove(&gateway);
        if self.envoys.is_empty() {
            self.targets.stopped[gateway].store(false, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Returns an error if any engine, Envoy or gateway has exited unexpectedly.
    pub fn check(&mut self) -> Result<()> {
        self.engines.iter_mut().try_for_each(Engine::check)?;
        for envoy in &mut self.envoys {
            envoy.child.check()?;
        }
        for (index, gateway) in self.gateways.iter_mut().enumerate() {
            if !self.stopped.contains(&index) {
                gateway.child.check()?;
            }
        }
        Ok(())
    }

    /// Returns the CPU time of all gateways in seconds, if the system reports it.
    pub fn cpu_s(&self) -> Option<f64> {
        self.running()
            .map(|gateway| self.gateways[gateway].child.cpu_s())
            .sum()
    }

    /// Returns the CPU microseconds per request, counted from an earlier [`Self::cpu_s`] reading, `start_s`.
    pub fn cpu_us_since(&self, start_s: Option<f64>, requests: usize) -> Option<f64> {
        Some((self.cpu_s()? - start_s?) * 1e6 / requests.max(1) as f64)
    }

    /// Returns a gateway's view of the mesh.
    pub async fn mesh_status(&self, gateway: usize) -> Result<MeshPage> {
        let url = format!("{}/mesh", self.admin_url(gateway));
        let page = self.client.get_text(&url, ADMIN_TIMEOUT).await?;
        serde_json::from_str(&page).context(url)
    }

    /// Counts the running gateways that are out of sync: those that report no digest of their replicated state, or a
    /// different digest from the first gateway's.
    pub async fn count_out_of_sync(&self) -> usize {
        let pages = join_all(self.running().map(|gateway| self.mesh_status(gateway))).await;
        let digests: Vec<_> = pages
            .into_iter()
            .map(|page| page.ok()?.status.digest)
            .collect();
        digests
            .iter()
            .filter(|digest| digest.is_none() || **digest != digests[0])
            .count()
    }

    /// Returns each running gateway's index and its view of an engine's KV events. Fails if a gateway does not respond.
    pub(crate) async fn feeds(&self, engine: usize) -> Result<Vec<(usize, Feed)>> {
        let mut feeds = Vec::new();
        for gateway in self.running() {
            let url = format!("{}/feeds", self.admin_url(gateway));
            let page = self.client.get_text(&url, ADMIN_TIMEOUT).await?;
            let rows: Vec<Feed> = serde_json::from_str(&page).with_context(|| url.clone())?;

            let feed = rows
                .into_iter()
                .find(|feed| feed.worker == self.engines[engine].args.id)
                .with_context(|| format!("{url} does not list the engine's feed"))?;
            feeds.push((gateway, feed));
        }
        Ok(feeds)
    }
}

/// Returns the `covey-sim worker` flags for the engine called `name`, one per line.
pub fn engine_flags(setup: &Setup<'_>, name: &str) -> Result<String> {
    let options = setup.options;
    let mut flags = vec![
        format!("--model={MODEL}"),
        format!("--id={name}"),
        format!("--cache-tokens={}", options.cache_tokens),
        format!("--prefill-tokens-per-s={}", options.prefill_tokens_per_s),
        format!("--decode-step-ms={}", options.decode_step_ms),
    ];

    if setup.has_fixed_responses {
        flags.push("--fixed-responses".to_owned());
    }
    if let Some(replay_steps) = setup.replay_steps {
        flags.push(Engine::event_flags()?);
        flags.push(format!("--replay-steps={replay_steps}"));
        flags.push(format!("--kv-delay-ms={EVENT_DELAY_MS}"));
    }
    Ok(flags.join("\n"))
}

/// Returns the command that runs the gateway binary, pinned to the first core if the setup asks for that.
fn program(setup: &Setup<'_>) -> Result<Command> {
    let program = setup.method.program(setup.options)?;
    if setup.is_pinned {
        Ok(pinned_command(program))
    } else {
        Ok(command(program))
    }
}
