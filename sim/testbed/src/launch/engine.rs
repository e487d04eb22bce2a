//! [`Engine`]: a simulated inference engine that serves HTTP, either as a task in this process or as a child process.

use std::io;
use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use clap::{Args as _, FromArgMatches as _};
use covey_worker::http::{Worker, WorkerArgs};
use tokio::task::JoinSet;

use super::child::Child;
use super::ports::{free_address, free_ports};

/// How many data-parallel ranks to reserve ports for. Each rank publishes its KV events on a separate port.
const RANKS_MAX: u16 = 2;

/// A running `covey-sim worker`.
#[derive(Debug)]
pub struct Engine {
    /// The worker's parsed arguments, including the addresses that it listens on.
    pub args: WorkerArgs,
    /// The child process, or `None` if the engine runs as a task. Only killing a process also drops open connections.
    child: Option<Child>,
    /// The serving task. Empty if the engine runs as a process.
    task: JoinSet<io::Result<()>>,
}

impl Engine {
    /// Starts the engine as a task in this process.
    ///
    /// Each line of `flags` is one `covey-sim worker` flag, and later flags override earlier ones. `prepare` is called
    /// before the worker starts serving.
    pub async fn start(flags: &[&str], prepare: impl FnOnce(&Worker)) -> Result<Self> {
        let args = parse(&arguments(flags)?)?;
        let worker = Worker::bind(&args)
            .await
            .with_context(|| format!("engine {} cannot start", args.id))?;
        prepare(&worker);

        Ok(Self {
            args,
            child: None,
            task: JoinSet::from_iter([worker.serve()]),
        })
    }

    /// Starts the engine as a child process and waits until it is healthy. `program` must be the `covey-sim` binary.
    pub async fn spawn(mut program: Command, flags: &[&str]) -> Result<Self> {
        let arguments = arguments(flags)?;
        let args = parse(&arguments)?;

        program.args(arguments);
        let child = Some(Child::start(&args.id, program, super::directory()?)?);
        let mut engine = Self {
            args,
            child,
            task: JoinSet::new(),
        };

        let url = engine.url() + "/health";
        engine.process()?.wait_for_ok(&url).await?;
        Ok(engine)
    }

    /// Returns flags that make an engine publish KV events and serve event replays on free ports.
    pub fn event_flags() -> Result<String> {
        let events = free_ports(RANKS_MAX)?;
        let replay = free_ports(RANKS_MAX)?;
        Ok(format!(
            "--kv-events=tcp://127.0.0.1:{events}\n--replay=tcp://127.0.0.1:{replay}"
        ))
    }

    /// Returns the gateway [settings](super::Settings::with) for subscribing to this engine's KV events, if any.
    #[must_use]
    pub fn event_settings(&self) -> String {
        let WorkerArgs { id, kv, .. } = &self.args;

        let mut settings = String::new();
        for (key, address) in [("events", &kv.kv_events), ("replay", &kv.replay)] {
            if let Some(address) = address {
                settings += &format!("{id}.{key} = '{address}'\n");
            }
        }
        settings
    }

    /// Returns the HTTP address.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.args.listen
    }

    /// Returns `http://host:port`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    /// Kills the engine's process. Fails if the engine runs as a task.
    pub fn kill(&mut self) -> Result<()> {
        self.process().map(Child::kill)
    }

    /// Restarts the engine's process on the same addresses and waits until it is healthy.
    pub async fn restart(&mut self) -> Result<()> {
        let url = self.url() + "/health";
        self.process()?.restart()?;
        self.process()?.wait_for_ok(&url).await
    }

    /// Returns an error if the engine is no longer running.
    pub fn check(&mut self) -> Result<()> {
        match self.task.try_join_next() {
            Some(outcome) => bail!("{} has exited: {outcome:?}", self.args.id),
            None => self.child.as_mut().map_or(Ok(()), Child::check),
        }
    }

    /// Returns the child process, or an error if the engine runs as a task.
    pub fn process(&mut self) -> Result<&mut Child> {
        self.child
            .as_mut()
            .context("the engine is not running as a child process")
    }
}

/// Builds the `covey-sim` arguments for a worker on a free port. If a flag is repeated, only its last value is kept.
fn arguments(flags: &[&str]) -> Result<Vec<String>> {
    let mut arguments = vec!["worker".to_owned(), format!("--listen={}", free_address()?)];
    for flag in flags.iter().flat_map(|lines| lines.lines()) {
        let name = flag.split('=').next();
        arguments.retain(|earlier| earlier.split('=').next() != name);
        arguments.push(flag.to_owned());
    }
    Ok(arguments)
}

fn parse(arguments: &[String]) -> Result<WorkerArgs> {
    let command = WorkerArgs::augment_args(clap::Command::new("worker"));
    let matches = command.try_get_matches_from(arguments)?;
    Ok(WorkerArgs::from_arg_matches(&matches)?)
}
