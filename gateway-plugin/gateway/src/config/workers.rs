//! Workers in the configuration: their addresses, data-parallel ranks, and the endpoints of their KV events.
//!
//! A data-parallel engine is as many workers as it has ranks. Rank R publishes its events R ports above the first.

use std::collections::BTreeMap;

use axum::http::HeaderValue;
use covey::{Role, WorkerSpec};
use covey_crdt::id::{ModelName, WorkerId};
use covey_router::{Endpoint, Source};
use url::Url;

use super::error::ConfigError;
use super::settings::{EngineSettings, WorkerSettings};
use super::{models, secrets};

/// Maximum number of ranks behind one address.
const RANKS_MAX: u16 = 64;

fn error(id: &WorkerId, problem: &str) -> ConfigError {
    ConfigError::new("workers", format!("worker {id}: {problem}"))
}

/// Checks workers.
pub(super) fn parse(
    given: &[WorkerSettings],
    engines: &EngineSettings,
    has_remote_peers: bool,
) -> Result<Vec<WorkerSpec>, ConfigError> {
    let mut workers: Vec<WorkerSpec> = Vec::new();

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
            let mut worker = spec.clone();
            worker.id = spec.id.of_rank(rank);
            worker.ranks = ranks;
            if workers
                .iter()
                .any(|other| other.id.to_string() == worker.id.to_string())
            {
                return Err(error(&worker.id, "two workers have this id"));
            }
            worker.events = source(given, engines, &worker)?;
            workers.push(worker);
        }
    }
    check_overlap(&workers)?;
    Ok(workers)
}

fn spec(given: &WorkerSettings, has_remote_peers: bool) -> Result<WorkerSpec, ConfigError> {
    let text = given
        .id
        .as_ref()
        .map_or_else(|| given.url.clone(), |id| format!("{id}={}", given.url));
    let mut spec = WorkerSpec::parse(&text).map_err(|error| ConfigError::new("workers", error))?;
    covey::internal::check_ca_bundle(&spec.url).map_err(|problem| error(&spec.id, problem))?;
    if has_remote_peers && spec.loopback && !spec.named {
        let problem = "on each host of the mesh, this address is another engine; give the worker an id (--worker ID=URL)";
        return Err(error(&spec.id, problem));
    }
    let (models, adapters) = overrides(given)?;
    spec.models = models;
    spec.adapters = adapters;
    spec.context_tokens = given.context_tokens;
    spec.offload_tokens = given.offload_tokens;
    spec.slots = given.slots;
    spec.authorization = authorization(given)?;
    spec.role = given.role;
    spec.bootstrap_port = given.bootstrap_port.unwrap_or(spec.bootstrap_port);
    Ok(spec)
}

/// Checks the settings that replace the description of a worker. Returns its models and adapters.
pub(super) fn overrides(
    given: &WorkerSettings,
) -> Result<(Vec<ModelName>, Vec<ModelName>), ConfigError> {
    if given.context_tokens == Some(0) {
        let problem = "must be at least 1; without this setting, the worker reports it";
        return Err(ConfigError::new("workers.context_tokens", problem));
    }
    if given.slots == Some(0) {
        let problem = "must be at least 1; without this setting, it is reported or estimated";
        return Err(ConfigError::new("workers.slots", problem));
    }
    // The workers of a service appear later, when an error could no longer stop the start.
    authorization(given)?;
    let models = models::names("workers.models", &given.models)?;
    let adapters = models::adapters("workers.adapters", &given.adapters, &models)?;
    Ok((models, adapters))
}

fn authorization(given: &WorkerSettings) -> Result<Option<HeaderValue>, ConfigError> {
    let Some(file) = &given.api_key_file else {
        return Ok(None);
    };
    if file.header.get().is_none() {
        let header = secrets::authorization("workers.api_key_file", &file.path)?;
        file.header.get_or_init(|| header);
    }
    Ok(file.header.get().cloned())
}

/// Returns the endpoints of a worker's events; `None` if the settings contain none.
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

/// Checks that no socket of a data-parallel engine is also another one's. vLLM's usual ports, 5557 and 5558, are such a
/// case.
fn check_overlap(workers: &[WorkerSpec]) -> Result<(), ConfigError> {
    let mut taken: BTreeMap<String, (String, bool)> = BTreeMap::new();
    for worker in workers {
        let Some(source) = &worker.events else {
            continue;
        };
        let (id, has_ranks) = (&worker.id, worker.ranks > 1);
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
