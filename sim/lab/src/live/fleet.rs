//! The fleet of a run: engine models as tasks of this process, and gateways as processes.
//!
//! Upholds: dropping the fleet ends all its processes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_mesh::feed::Role as FeedRole;
use covey_mesh::status::Status;
use futures_util::future::join_all;
use serde::Deserialize;

use super::arm::Arm;
use super::client::Client;
use super::fault::Fault;
use super::haproxy::Haproxy;
use super::load::Targets;
use super::setup::Setup;
use super::switch::Switch;
use super::{MODEL, command};
use crate::launch::{Engine, Envoy, Gateway, Mesh, Settings, Wait, free_address, write_private};
use covey_engine::BLOCK_TOKENS;
use covey_worker::http::{History, Worker};

/// Key of the mesh's block hashes: with it, this program computes the same hashes.
pub(super) const HASH_KEY: [u8; 32] = [0x5a; 32];
/// Longest time to load a page.
pub(super) const PAGE_MAX: Duration = Duration::from_secs(30);
/// Milliseconds after which an engine publishes the events of a step.
const EVENT_DELAY_MS: u32 = 5;

/// The processes of a run.
#[derive(Debug)]
pub(super) struct Fleet {
    pub(super) engines: Vec<Engine>,
    /// KV events of each engine; empty if engines publish none.
    pub(super) histories: Vec<History>,
    pub(super) targets: Arc<Targets>,
    /// Network between the gateways, if it can be cut.
    pub(super) switch: Option<Switch>,
    pub(super) client: Client,
    arm: Arm,
    pub(super) gateways: Vec<Gateway>,
    /// The gateways that a fault has stopped.
    stopped: BTreeSet<usize>,
    /// Envoys in front of the gateways, if there are any.
    envoys: Vec<Envoy>,
    mesh: Mesh,
}

/// The part of a gateway's `/mesh` that is read here.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct MeshPage {
    pub(super) status: Status,
    pub(super) propagation_ms: Measured,
}

/// Quantiles of a histogram.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct Measured {
    pub(super) count: u64,
    pub(super) p50: u64,
    pub(super) p99: u64,
}

/// A gateway's knowledge of an engine's KV events: a row of `/feeds`.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Feed {
    pub(super) worker: String,
    pub(super) role: FeedRole,
    pub(super) incarnation: Option<u64>,
    pub(super) position: Option<u64>,
}

impl Fleet {
    /// Starts engines and gateways, and waits until the gateways are ready.
    pub(super) async fn start(setup: &Setup<'_>, client: &Client) -> Result<Self, String> {
        let (mut engines, mut histories) = (Vec::new(), Vec::new());
        for index in 0..setup.options.workers + usize::from(setup.has_scaling) {
            let flags = engine_flags(setup, &format!("w{index}"))?;
            let keep =
                |it: &Worker| histories.extend(setup.replay_steps.map(|_| it.keep_history()));
            engines.push(Engine::start(&[&flags], keep).await?);
        }
        Ok(Self {
            histories,
            ..Self::in_front_of(engines, setup, client).await?
        })
    }

    /// Starts gateways for running engines, and waits until the gateways are ready.
    pub(super) async fn in_front_of(
        engines: Vec<Engine>,
        setup: &Setup<'_>,
        client: &Client,
    ) -> Result<Self, String> {
        let mut fleet = Self {
            engines,
            histories: Vec::new(),
            targets: Arc::new(Targets::new(Vec::new())),
            switch: None,
            client: client.clone(),
            arm: setup.arm,
            gateways: Vec::new(),
            stopped: BTreeSet::new(),
            envoys: Vec::new(),
            mesh: Mesh::new()?,
        };
        let urls: Vec<_> = fleet.engines.iter().map(Engine::url).collect();
        let listed = &urls[..urls.len() - usize::from(setup.has_scaling)];
        let common = fleet.settings(setup, listed)?;
        let peers = (0..setup.gateways()).filter(|_| setup.arm.is_haproxy());
        let haproxy = Haproxy {
            peers: peers.map(|_| free_address()).collect::<Result<_, _>>()?,
            urls: &urls,
            enabled: listed.len(),
            session_header: setup.arm.session_header(),
        };
        for (index, member) in fleet.members(setup).await?.iter().enumerate() {
            fleet.gateways.push(if setup.arm.is_covey() {
                let settings = common.clone().with(&[member]);
                Gateway::start(&format!("g{index}"), program(setup)?, &settings)?
            } else if setup.arm.is_haproxy() {
                haproxy.start(index, program(setup)?)?
            } else {
                setup.arm.start_other(program(setup)?, listed)?
            });
        }
        for gateway in 0..fleet.gateways.len() {
            fleet.ready(gateway, listed).await?;
        }
        let gateways: Vec<_> = fleet.gateways.iter().map(|it| it.listen).collect();
        let mut targets = gateways.iter().map(|at| format!("http://{at}")).collect();
        if setup.arm == Arm::StickTable {
            targets = listed.to_vec();
        } else if let Some(envoys) = setup.envoys {
            let workers: Vec<_> = fleet.engines.iter().map(Engine::address).collect();
            let text = Envoy::configuration(&workers, &gateways);
            for _ in 0..envoys.count {
                fleet
                    .envoys
                    .push(Envoy::start(command(envoys.program), &text).await?);
            }
            targets = fleet.envoys.iter().map(|envoy| envoy.url.clone()).collect();
        }
        fleet.targets = Arc::new(Targets::new(targets));
        Ok(fleet)
    }

    /// Returns the settings that all gateways of Covey have.
    fn settings(&self, setup: &Setup<'_>, urls: &[String]) -> Result<Settings, String> {
        let mut lines = vec![format!("models = ['{MODEL}']\nexpose_decisions = true")];
        if setup.arm == Arm::RoundRobin {
            lines.push("policy = 'round-robin'".to_owned());
        }
        if setup.has_scaling {
            lines.push("engines.allowed_networks = ['127.0.0.0/8']".to_owned());
        }
        if setup.fault.is_some_and(Fault::needs_test_hooks) {
            lines.push("--test-hooks".to_owned());
        }
        if setup.replay_steps.is_some() {
            let key = self.mesh.secret_file().with_file_name("hash-key");
            write_private(&key, &HASH_KEY.map(|byte| format!("{byte:02x}")).concat())?;
            lines.push(format!("mesh.hash_key_file = {key:?}"));
            lines.push(format!("tokens.block_tokens = {BLOCK_TOKENS}"));
            lines.push(self.engines.iter().map(Engine::event_settings).collect());
        }
        let settings = Settings::new(setup.envoys.map_or("gateway", |_| "picker"), urls);
        Ok(settings.with(&[&lines.join("\n")]).with(setup.settings))
    }

    /// Returns the mesh settings of each gateway. Starts the switch between them, if the fault needs one.
    async fn members(&mut self, setup: &Setup<'_>) -> Result<Vec<String>, String> {
        if setup.arm != Arm::Mesh {
            return Ok(vec![String::new(); setup.gateways()]);
        }
        let member = |index| self.mesh.member(&format!("g{index}"));
        let members: Vec<_> = (0..setup.gateways()).map(member).collect();
        let mut advertised = self.mesh.addresses();
        if setup.fault == Some(Fault::Cut) {
            let started = Switch::start(advertised).await;
            let (switch, ports) = started.map_err(|why| format!("no switch: {why}"))?;
            (self.switch, advertised) = (Some(switch), ports);
        }
        // Any gateway can be killed, so all others are seeds.
        let settings = |(index, member): (usize, &String)| {
            let mut seeds = advertised.clone();
            let own = seeds.remove(index);
            format!("{member}mesh.advertise = '{own}'\n{}", Mesh::seeds(&seeds))
        };
        Ok(members.iter().enumerate().map(settings).collect())
    }

    async fn ready(&mut self, gateway: usize, workers: &[String]) -> Result<(), String> {
        let gateway = &mut self.gateways[gateway];
        if self.arm.is_covey() {
            return gateway.ready().await;
        }
        let (child, url) = (&mut gateway.child, format!("http://{}", gateway.listen));
        child.until_ok(&format!("{url}/readiness")).await?;
        // sglang-router serves before it has found its workers.
        if self.arm.is_sglang() {
            let has_all = |_, text: &str| workers.iter().all(|it| text.contains(it));
            child
                .until_page(Wait::PRECISE, &format!("{url}/workers"), has_all)
                .await?;
        }
        Ok(())
    }

    /// Returns `http://host:port` of a gateway's page for operators.
    pub(super) fn admin(&self, gateway: usize) -> String {
        format!("http://{}", self.gateways[gateway].admin)
    }

    /// Returns the directory of the process of a gateway in `/proc`.
    pub(super) fn proc_directory(&self, gateway: usize) -> PathBuf {
        self.gateways[gateway].child.proc_directory()
    }

    /// Returns the gateways that no fault has stopped.
    pub(super) fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.gateways.len()).filter(|gateway| !self.stopped.contains(gateway))
    }

    /// Kills a gateway (SIGKILL). Clients use the others.
    pub(super) fn kill(&mut self, gateway: usize) {
        self.stopped.insert(gateway);
        // Clients of Envoy do not know the pickers.
        if self.envoys.is_empty() {
            self.targets.stopped[gateway].store(true, Ordering::SeqCst);
            self.targets.kills[gateway].fetch_add(1, Ordering::SeqCst);
        }
        self.gateways[gateway].child.kill();
    }

    /// Starts a killed gateway again, and waits until it is ready.
    pub(super) async fn restart(&mut self, gateway: usize) -> Result<(), String> {
        self.gateways[gateway].child.restart()?;
        self.ready(gateway, &[]).await?;
        self.stopped.remove(&gateway);
        if self.envoys.is_empty() {
            self.targets.stopped[gateway].store(false, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Returns an error if an engine has ended, or a gateway that no fault has stopped.
    pub(super) fn check(&mut self) -> Result<(), String> {
        self.engines.iter_mut().try_for_each(Engine::check)?;
        self.envoys.iter_mut().try_for_each(|it| it.child.check())?;
        let running: Vec<_> = self.running().collect();
        running
            .into_iter()
            .try_for_each(|gateway| self.gateways[gateway].child.check())
    }

    /// Returns the CPU time of all gateways in seconds, if the system reports it.
    pub(super) fn cpu_s(&self) -> Option<f64> {
        self.running()
            .map(|gateway| self.gateways[gateway].child.cpu_s())
            .sum()
    }

    /// Returns the CPU time per request in microseconds, since [`Self::cpu_s`] has returned `start_s`.
    pub(super) fn cpu_us_since(&self, start_s: Option<f64>, requests: usize) -> Option<f64> {
        Some((self.cpu_s()? - start_s?) * 1e6 / requests.max(1) as f64)
    }

    /// Returns a gateway's view of the mesh.
    pub(super) async fn mesh(&self, gateway: usize) -> Result<MeshPage, String> {
        let url = format!("{}/mesh", self.admin(gateway));
        let page = self.client.page(&url, PAGE_MAX).await?;
        serde_json::from_str(&page).map_err(|why| format!("{url}: {why}"))
    }

    /// Returns the number of gateways with a replica that is not complete or differs from that of the first one.
    pub(super) async fn differing(&self) -> usize {
        let pages = join_all(self.running().map(|gateway| self.mesh(gateway))).await;
        let digests: Vec<_> = pages
            .into_iter()
            .map(|page| page.ok()?.status.digest)
            .collect();
        digests
            .iter()
            .filter(|digest| digest.is_none() || **digest != digests[0])
            .count()
    }

    /// Returns each running gateway's knowledge of an engine's KV events, if all gateways respond.
    pub(super) async fn feeds(&self, engine: usize) -> Result<Vec<(usize, Feed)>, String> {
        let mut feeds = Vec::new();
        for gateway in self.running() {
            let url = format!("{}/feeds", self.admin(gateway));
            let page = self.client.page(&url, PAGE_MAX).await?;
            let rows: Vec<Feed> =
                serde_json::from_str(&page).map_err(|why| format!("{url}: {why}"))?;
            let row = rows
                .into_iter()
                .find(|feed| feed.worker == self.engines[engine].args.id);
            feeds.push((
                gateway,
                row.ok_or_else(|| format!("{url} does not contain the engine"))?,
            ));
        }
        Ok(feeds)
    }
}

/// Returns the flags of an engine.
pub(super) fn engine_flags(setup: &Setup<'_>, name: &str) -> Result<String, String> {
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

/// Returns the command of a gateway, without arguments.
fn program(setup: &Setup<'_>) -> Result<Command, String> {
    let program = setup.arm.program(setup.options)?;
    if !setup.is_pinned {
        return Ok(command(program));
    }
    let mut pinned = command("taskset");
    pinned.args(["-c", "0"]).arg(program);
    Ok(pinned)
}
