//! The fleet of a run: engine models as tasks of this process, and gateways as processes.
//!
//! Not here: requests (`load`), faults (`recovery`). Upholds: dropping the fleet ends all its processes.

use std::fs::OpenOptions;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::{Args as _, FromArgMatches as _};
use covey::Role;
use covey_mesh::feed::Role as FeedRole;
use covey_mesh::status::Status;
use futures_util::future::join_all;
use serde::Deserialize;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::arm::Arm;
use super::client::Client;
use super::fault::Fault;
use super::gateway::{Addresses, Gateway, Mesh, Worker};
use super::load::Targets;
use super::process::{Process, free_addresses};
use super::setup::Setup;
use super::switch::Switch;
use super::{MODEL, PATIENCE, POLL, until};
use covey_engine::BLOCK_TOKENS;
use covey_engine::http::{self, History, WorkerArgs};

/// Key of the mesh's block hashes: with it, this program computes the same hashes.
pub(super) const HASH_KEY: [u8; 32] = [0x5a; 32];
/// Longest time to load a page.
pub(super) const PAGE_MAX: Duration = Duration::from_secs(2);
/// Milliseconds after which an engine publishes the events of a step.
const EVENT_DELAY_MS: u32 = 5;

/// A gateway process.
#[derive(Debug)]
struct Member {
    process: Process,
    command: Vec<String>,
    /// `http://host:port` for operators.
    admin: String,
    /// Whether a fault has stopped it.
    is_stopped: bool,
}

/// The processes of a run.
#[derive(Debug)]
pub(super) struct Fleet {
    pub(super) engines: Vec<Worker>,
    /// KV events of each engine; empty if engines publish none.
    pub(super) histories: Vec<History>,
    pub(super) targets: Arc<Targets>,
    /// Network between the gateways, if it can be cut.
    pub(super) switch: Option<Switch>,
    pub(super) client: Client,
    arm: Arm,
    gateways: Vec<Member>,
    /// Envoys in front of the gateways, if there are any.
    envoys: Vec<Process>,
    serving: JoinSet<io::Result<()>>,
    // Last: the processes write to it until they end.
    files: TempDir,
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
        let (mut engines, mut histories, mut serving) = (Vec::new(), Vec::new(), JoinSet::new());
        for index in 0..setup.options.workers {
            let (engine, worker) = start_engine(setup, format!("w{index}")).await?;
            histories.extend(setup.replay_steps.map(|_| engine.keep_history()));
            serving.spawn(engine.serve());
            engines.push(worker);
        }
        Ok(Self {
            histories,
            serving,
            ..Self::in_front_of(engines, setup, client).await?
        })
    }

    /// Starts gateways for engines that the caller runs, and waits until the gateways are ready.
    pub(super) async fn in_front_of(
        engines: Vec<Worker>,
        setup: &Setup<'_>,
        client: &Client,
    ) -> Result<Self, String> {
        let files = TempDir::new().map_err(|why| format!("no temporary directory: {why}"))?;
        let mut addresses = Addresses::free(setup.gateways())?;
        let switch = if setup.fault == Some(Fault::Cut) {
            Some(
                Switch::start(&mut addresses)
                    .await
                    .map_err(|why| format!("no switch: {why}"))?,
            )
        } else {
            None
        };
        let commands = commands(setup, &addresses, &engines, files.path())?;
        let pickers: Vec<_> = addresses.iter().map(|own| own.clients).collect();
        let clients = match &setup.envoys {
            Some(envoys) => free_addresses(envoys.count)?,
            None => pickers.clone(),
        };
        let mut gateways = Vec::new();
        for (index, (command, own)) in commands.into_iter().zip(&addresses).enumerate() {
            let process = Process::start(&format!("g{index}"), &command, files.path())?;
            gateways.push(Member {
                process,
                command,
                admin: format!("http://{}", own.admin),
                is_stopped: false,
            });
        }
        let urls = clients
            .iter()
            .map(|address| format!("http://{address}"))
            .collect();
        let (targets, client) = (Arc::new(Targets::new(urls)), client.clone());
        let envoys = Vec::new();
        let mut fleet = Self {
            engines,
            histories: Vec::new(),
            targets,
            switch,
            client,
            arm: setup.arm,
            gateways,
            envoys,
            serving: JoinSet::new(),
            files,
        };
        for gateway in 0..fleet.gateways.len() {
            fleet.ready(gateway).await?;
        }
        for (index, address) in clients.into_iter().enumerate() {
            let Some(envoys) = &setup.envoys else { break };
            let name = format!("e{index}");
            let command =
                envoys.command(&name, address, &fleet.engines, &pickers, fleet.files.path())?;
            fleet
                .envoys
                .push(Process::start(&name, &command, fleet.files.path())?);
            let url = format!("http://{address}/health");
            let ready = until("Envoy forwards requests", async || {
                fleet.client.page(&url, PAGE_MAX).await.is_ok()
            })
            .await;
            ready.map_err(|why| format!("{why}. {}", fleet.envoys[index].tail()))?;
        }
        Ok(fleet)
    }

    async fn ready(&mut self, gateway: usize) -> Result<(), String> {
        let started = Instant::now();
        while let Err(why) = self.is_ready(gateway).await {
            let process = &mut self.gateways[gateway].process;
            process.check()?;
            if started.elapsed() > PATIENCE {
                return Err(format!(
                    "{} is not ready after {PATIENCE:?} ({why}). {}",
                    process.name,
                    process.tail()
                ));
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    async fn is_ready(&self, gateway: usize) -> Result<(), String> {
        if self.arm.is_covey() {
            return self
                .client
                .page(&format!("{}/readyz", self.admin(gateway)), PAGE_MAX)
                .await
                .map(drop);
        }
        let url = &self.targets.urls[gateway];
        self.client
            .page(&format!("{url}/readiness"), PAGE_MAX)
            .await?;
        // sglang-router serves before it has found its workers.
        if self.arm == Arm::SglangRouter {
            let known = self
                .client
                .page(&format!("{url}/workers"), PAGE_MAX)
                .await?;
            if let Some(engine) = self
                .engines
                .iter()
                .find(|engine| !known.contains(&engine.url))
            {
                return Err(format!("it has not found {}", engine.url));
            }
        }
        Ok(())
    }

    /// Returns `http://host:port` of a gateway's page for operators.
    pub(super) fn admin(&self, gateway: usize) -> &str {
        &self.gateways[gateway].admin
    }

    /// Returns the directory of the process of a gateway in `/proc`.
    pub(super) fn proc_directory(&self, gateway: usize) -> Result<PathBuf, String> {
        self.gateways[gateway].process.proc_directory()
    }

    /// Returns the gateways that no fault has stopped.
    pub(super) fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.gateways.len()).filter(|gateway| !self.gateways[*gateway].is_stopped)
    }

    /// Kills a gateway (SIGKILL). Clients use the others.
    pub(super) async fn kill(&mut self, gateway: usize) -> Result<(), String> {
        self.gateways[gateway].is_stopped = true;
        // Clients of Envoy do not know the pickers.
        if self.envoys.is_empty() {
            self.targets.stopped[gateway].store(true, Ordering::SeqCst);
        }
        self.gateways[gateway].process.kill().await
    }

    /// Starts a killed gateway again, and waits until it is ready.
    pub(super) async fn restart(&mut self, gateway: usize) -> Result<(), String> {
        let member = &mut self.gateways[gateway];
        member.process = Process::start(&member.process.name, &member.command, self.files.path())?;
        self.ready(gateway).await?;
        self.gateways[gateway].is_stopped = false;
        if self.envoys.is_empty() {
            self.targets.stopped[gateway].store(false, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Returns an error if an engine has ended, or a gateway that no fault has stopped.
    pub(super) fn check(&mut self) -> Result<(), String> {
        if let Some(ended) = self.serving.try_join_next() {
            return Err(format!("an engine has ended: {ended:?}"));
        }
        self.envoys.iter_mut().try_for_each(Process::check)?;
        let running: Vec<_> = self.running().collect();
        running
            .into_iter()
            .try_for_each(|gateway| self.gateways[gateway].process.check())
    }

    /// Returns the CPU time of all gateways, in seconds.
    pub(super) fn cpu_s(&self) -> Result<f64, String> {
        self.running()
            .map(|gateway| self.gateways[gateway].process.cpu_s())
            .sum()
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
                .find(|feed| feed.worker == self.engines[engine].name);
            feeds.push((
                gateway,
                row.ok_or_else(|| format!("{url} does not contain the engine"))?,
            ));
        }
        Ok(feeds)
    }
}

/// Returns the arguments of `covey-sim` for an engine. The ports are those of HTTP, KV events and replays. 0 selects a free one.
pub(super) fn engine_arguments(setup: &Setup<'_>, name: &str, ports: [u16; 3]) -> Vec<String> {
    let [http, events, replay] = ports;
    let options = setup.options;
    let mut words = vec![
        "worker".to_owned(),
        format!("--model={MODEL}"),
        format!("--id={name}"),
        format!("--listen=127.0.0.1:{http}"),
        format!("--cache-tokens={}", options.cache_tokens),
        format!("--prefill-tokens-per-s={}", options.prefill_tokens_per_s),
        format!("--decode-step-ms={}", options.decode_step_ms),
    ];
    words.extend(
        setup
            .has_fixed_responses
            .then(|| "--fixed-responses".to_owned()),
    );
    if let Some(replay_steps) = setup.replay_steps {
        words.push(format!("--kv-events=tcp://127.0.0.1:{events}"));
        words.push(format!("--replay=tcp://127.0.0.1:{replay}"));
        words.push(format!("--replay-steps={replay_steps}"));
        words.push(format!("--kv-delay-ms={EVENT_DELAY_MS}"));
    }
    words
}

/// Binds an engine model. It serves when its future runs.
async fn start_engine(setup: &Setup<'_>, name: String) -> Result<(http::Worker, Worker), String> {
    let words = engine_arguments(setup, &name, [0; 3]);
    let command = WorkerArgs::augment_args(clap::Command::new("worker"));
    let args = command
        .try_get_matches_from(words)
        .and_then(|matches| WorkerArgs::from_arg_matches(&matches));
    let engine = http::Worker::bind(&args.map_err(|why| why.to_string())?).await;
    let engine = engine.map_err(|why| format!("engine {name} cannot start: {why}"))?;
    let address = engine.address().map_err(|why| why.to_string())?;
    let (events, replay) = (
        engine.kv_events().map(str::to_owned),
        engine.replay().map(str::to_owned),
    );
    Ok((
        engine,
        Worker {
            name,
            url: format!("http://{address}"),
            events,
            replay,
            ranks: 1,
            role: Role::Both,
        },
    ))
}

/// Returns the command lines of all gateways.
fn commands(
    setup: &Setup<'_>,
    addresses: &[Addresses],
    engines: &[Worker],
    files: &Path,
) -> Result<Vec<Vec<String>>, String> {
    let arm = setup.arm;
    let pinned = setup
        .is_pinned
        .then(|| ["taskset", "-c", "0"].map(str::to_owned))
        .into_iter()
        .flatten();
    let program = pinned.chain([arm.program(setup.options)?.display().to_string()]);
    let program: Vec<_> = program.collect();
    let random = |part: u8| format!("{:016x}", RandomState::new().hash_one(part));
    let secret_file = private_file(files, "secret", &(0..4).map(random).collect::<String>())?;
    let owned = |(key, value): &(&'static str, &str)| (*key, (*value).to_owned());
    let mut settings: Vec<_> = setup.settings.iter().map(owned).collect();
    if setup.replay_steps.is_some() {
        let key = private_file(
            files,
            "hash-key",
            &HASH_KEY.map(|byte| format!("{byte:02x}")).concat(),
        )?;
        settings.extend([
            ("mesh.hash_key_file", format!("'{}'", key.display())),
            ("tokens.block_tokens", BLOCK_TOKENS.to_string()),
        ]);
    }
    let mesh = Mesh {
        seeds: addresses.iter().map(|own| own.advertised).collect(),
        secret_file,
    };
    let health_ports = free_addresses(if setup.envoys.is_some() {
        addresses.len()
    } else {
        0
    })?;
    let command = |(index, own): (usize, &Addresses)| {
        let arguments = if arm.is_covey() {
            let gateway = Gateway {
                name: format!("g{index}"),
                addresses: *own,
                workers: engines.to_vec(),
                mesh: (arm == Arm::Mesh).then(|| mesh.clone()),
                policy: if arm == Arm::RoundRobin {
                    "round-robin"
                } else {
                    "cache-aware"
                },
                has_test_hooks: setup.fault.is_some_and(Fault::needs_test_hooks),
                picker_health_port: health_ports.get(index).map(SocketAddr::port),
                settings: settings.clone(),
            };
            gateway.arguments(files)?
        } else {
            arm.arguments(own, engines, files)?
        };
        Ok([&program[..], &arguments].concat())
    };
    addresses.iter().enumerate().map(command).collect()
}

/// Writes a file that only its owner can read.
fn private_file(folder: &Path, name: &str, text: &str) -> Result<PathBuf, String> {
    let path = folder.join(name);
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|why| format!("{} cannot be written: {why}", path.display()))?;
    Ok(path)
}
