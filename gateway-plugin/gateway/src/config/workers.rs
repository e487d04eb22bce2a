//! Workers in the configuration: their addresses, data-parallel ranks, and the endpoints of their KV events.
//!
//! A data-parallel engine is as many workers as it has ranks. Rank R publishes its events R ports above the first.
//! Not here: reading events (`covey::kv_events`).

use std::collections::BTreeMap;

use covey::WorkerSpec;
use covey::fleet::Role;
use covey::runtime::runner::Source;
use covey::runtime::zmtp::Endpoint;
use covey_crdt::id::WorkerId;
use url::Url;

use super::error::ConfigError;
use super::settings::{EngineSettings, WorkerSettings};

/// Maximum number of ranks behind one address.
const RANKS_MAX: u16 = 64;

/// Endpoints of workers' events.
type Sources = Vec<(WorkerId, Source)>;

fn error(id: &WorkerId, problem: &str) -> ConfigError {
    ConfigError::new("workers", format!("worker {id}: {problem}"))
}

/// Workers, and the endpoints of those whose events are read.
pub(super) type Parsed = (Vec<WorkerSpec>, Sources);

/// Checks workers.
pub(super) fn parse(
    given: &[WorkerSettings],
    engines: &EngineSettings,
    has_remote_peers: bool,
) -> Result<Parsed, ConfigError> {
    let mut workers: Vec<WorkerSpec> = Vec::new();
    let mut sources = Vec::new();
    for given in given {
        let spec = spec(given, has_remote_peers)?;
        if workers.iter().any(|other| other.url == spec.url) {
            return Err(error(
                &spec.id,
                &format!("{} is listed twice; one engine is one worker", spec.url),
            ));
        }
        let ranks = given.data_parallel.unwrap_or(1);
        if !(1..=RANKS_MAX).contains(&ranks) {
            return Err(error(
                &spec.id,
                &format!("data_parallel must be 1 to {RANKS_MAX}, the size that the engine has"),
            ));
        }
        for rank in 0..ranks {
            let worker = WorkerSpec {
                id: spec.id.of_rank(rank),
                ranks,
                ..spec.clone()
            };
            if workers
                .iter()
                .any(|other| other.id.to_string() == worker.id.to_string())
            {
                return Err(error(&worker.id, "two workers have this id"));
            }
            sources
                .extend(source(given, engines, &worker)?.map(|source| (worker.id.clone(), source)));
            workers.push(worker);
        }
    }
    check_overlap(&sources, &workers)?;
    Ok((workers, sources))
}

fn spec(given: &WorkerSettings, has_remote_peers: bool) -> Result<WorkerSpec, ConfigError> {
    let text = given
        .id
        .as_ref()
        .map_or_else(|| given.url.clone(), |id| format!("{id}={}", given.url));
    let spec = WorkerSpec::parse(&text).map_err(|error| ConfigError::new("workers", error))?;
    covey::runtime::workers::check_ca_bundle(&spec.url)
        .map_err(|problem| error(&spec.id, problem))?;
    if has_remote_peers && spec.loopback && !spec.named {
        let problem = "on each host of the mesh, this address is another engine; give the worker an id (--worker ID=URL)";
        return Err(error(&spec.id, problem));
    }
    Ok(WorkerSpec {
        role: given.role,
        bootstrap_port: given.bootstrap_port.unwrap_or(spec.bootstrap_port),
        ..spec
    })
}

/// Returns the endpoints of a worker's events; `None` if they are not read.
fn source(
    given: &WorkerSettings,
    engines: &EngineSettings,
    worker: &WorkerSpec,
) -> Result<Option<Source>, ConfigError> {
    if !matches!(worker.role, Role::Both | Role::Prefill) {
        // Its cache does not affect the choice of a worker.
        return Ok(None);
    }
    let endpoint = |given: Option<&String>, port: Option<u16>| {
        let first = match (given, port) {
            (Some(text), _) => Some(text.clone()),
            (None, Some(port)) => host(worker).map(|host| format!("tcp://{host}:{port}")),
            (None, None) => None,
        };
        let Some(first) = first else { return Ok(None) };
        let first =
            Endpoint::parse(&first).map_err(|cause| error(&worker.id, &cause.to_string()))?;
        let past = || {
            error(
                &worker.id,
                &format!("its events would be above port 65535: rank 0 is at {first}"),
            )
        };
        first.of_rank(worker.id.rank()).map(Some).ok_or_else(past)
    };
    let events = endpoint(given.events.as_ref(), engines.events_port)?;
    let replay = endpoint(given.replay.as_ref(), engines.replay_port)?;
    match events {
        Some(events) => Ok(Some(Source {
            events,
            replay,
            topic: engines.events_topic.clone(),
        })),
        None if given.replay.is_some() => {
            Err(error(&worker.id, "it has `replay`, but not `events`"))
        }
        None => Ok(None),
    }
}

fn host(worker: &WorkerSpec) -> Option<String> {
    Url::parse(&worker.url).ok()?.host_str().map(str::to_owned)
}

/// Checks that no socket of a data-parallel engine is also another one's. vLLM's usual ports, 5557 and 5558, are such a case.
fn check_overlap(
    sources: &[(WorkerId, Source)],
    workers: &[WorkerSpec],
) -> Result<(), ConfigError> {
    let mut taken: BTreeMap<String, (String, bool)> = BTreeMap::new();
    for (id, source) in sources {
        let has_ranks = workers
            .iter()
            .any(|worker| worker.id == *id && worker.ranks > 1);
        let sockets = [
            ("the events of", Some(&source.events)),
            ("the replays of", source.replay.as_ref()),
        ];
        for (what, endpoint) in sockets
            .into_iter()
            .filter_map(|(what, endpoint)| Some((what, endpoint?.to_string())))
        {
            let second = format!("{what} {id}");
            match taken.get(&endpoint) {
                Some((first, other)) if has_ranks || *other => {
                    let problem = format!(
                        "{endpoint} would be {first} and {second}, because ranks have consecutive ports; choose ports that are further \
                         apart, also on the engine"
                    );
                    return Err(error(id, &problem));
                }
                Some(_) => {}
                None => drop(taken.insert(endpoint, (second, has_ranks))),
            }
        }
    }
    Ok(())
}
