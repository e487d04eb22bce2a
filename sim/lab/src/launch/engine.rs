//! [`Engine`]: the engine model over HTTP, as a task or as a process.

use std::io;
use std::net::SocketAddr;
use std::process::Command;

use clap::{Args as _, FromArgMatches as _};
use covey_worker::http::{Worker, WorkerArgs};
use tokio::task::JoinSet;

use super::child::Child;
use super::ports::{free_address, free_ports};

/// Ranks for whose KV events ports are reserved.
const RANKS_MAX: u16 = 2;

/// A running `covey-sim worker`.
#[derive(Debug)]
pub struct Engine {
    /// Its arguments, with all addresses.
    pub args: WorkerArgs,
    /// `None` if it is a task. Only a process can be killed with its connections.
    child: Option<Child>,
    task: JoinSet<io::Result<()>>,
}

impl Engine {
    /// Starts a task. Each line of `flags` is a flag of `covey-sim worker`, and replaces an earlier one. `prepare` gets
    /// the worker before it serves.
    pub async fn start(flags: &[&str], prepare: impl FnOnce(&Worker)) -> Result<Self, String> {
        let args = parse(&arguments(flags)?)?;
        let worker = Worker::bind(&args).await;
        let worker = worker.map_err(|why| format!("engine {} cannot start: {why}", args.id))?;
        prepare(&worker);
        Ok(Self {
            args,
            child: None,
            task: JoinSet::from_iter([worker.serve()]),
        })
    }

    /// Starts the program `covey-sim`, and waits until it serves.
    pub async fn spawn(mut program: Command, flags: &[&str]) -> Result<Self, String> {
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
        engine.process()?.until_ok(&url).await?;
        Ok(engine)
    }

    /// Returns the flags for KV events and their replays on free ports.
    pub fn event_flags() -> Result<String, String> {
        let (events, replay) = (free_ports(RANKS_MAX)?, free_ports(RANKS_MAX)?);
        Ok(format!(
            "--kv-events=tcp://127.0.0.1:{events}\n--replay=tcp://127.0.0.1:{replay}"
        ))
    }

    /// Returns the [settings](super::Settings::with) with which gateways read its KV events, if it has any.
    #[must_use]
    pub fn event_settings(&self) -> String {
        let WorkerArgs { id, kv, .. } = &self.args;
        let line = |(key, address): (&str, &Option<String>)| {
            Some(format!("{id}.{key} = '{}'\n", address.as_ref()?))
        };
        let addresses = [("events", &kv.kv_events), ("replay", &kv.replay)];
        addresses.into_iter().filter_map(line).collect()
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

    /// Kills its process.
    pub fn kill(&mut self) -> Result<(), String> {
        self.process().map(Child::kill)
    }

    /// Starts its process again at the same addresses, and waits until it serves.
    pub async fn restart(&mut self) -> Result<(), String> {
        let url = self.url() + "/health";
        self.process()?.restart()?;
        self.process()?.until_ok(&url).await
    }

    /// Returns an error if it has ended.
    pub fn check(&mut self) -> Result<(), String> {
        match self.task.try_join_next() {
            Some(ended) => Err(format!("{} has ended: {ended:?}", self.args.id)),
            None => self.child.as_mut().map_or(Ok(()), Child::check),
        }
    }

    /// Returns its process, or an error if it is a task.
    pub fn process(&mut self) -> Result<&mut Child, String> {
        self.child
            .as_mut()
            .ok_or_else(|| "the engine is not a process".to_owned())
    }
}

fn arguments(flags: &[&str]) -> Result<Vec<String>, String> {
    let mut all = vec!["worker".to_owned(), format!("--listen={}", free_address()?)];
    for flag in flags.iter().flat_map(|lines| lines.lines()) {
        all.retain(|earlier| earlier.split('=').next() != flag.split('=').next());
        all.push(flag.to_owned());
    }
    Ok(all)
}

fn parse(arguments: &[String]) -> Result<WorkerArgs, String> {
    let command = WorkerArgs::augment_args(clap::Command::new("worker"));
    let matches = command.try_get_matches_from(arguments);
    let args = matches.and_then(|matches| WorkerArgs::from_arg_matches(&matches));
    args.map_err(|why| why.to_string())
}
