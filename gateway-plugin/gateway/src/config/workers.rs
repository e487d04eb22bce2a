//! Validates `[[workers]]` entries and expands them into one worker per data-parallel rank.
//!
//! Engines can publish *KV events*, which report the blocks that they cache and evict, and can replay missed events on
//! a second socket. Rank R uses the configured ports plus R.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use axum::http::HeaderValue;
use covey::{Role, WorkerSpec};
use covey_crdt::id::{ModelName, WorkerId, ZoneName};
use covey_router::{Endpoint, KvEventSource};
use url::Url;

use super::error::ConfigError;
use super::settings::{EngineSettings, WorkerSettings};
use super::{models, zones};

/// Maximum number of ranks behind one address.
const RANKS_MAX: u16 = 64;

fn error(id: &WorkerId, problem: &str) -> ConfigError {
    ConfigError::new("workers", format!("worker {id}: {problem}"))
}

fn duplicate_id(first: &WorkerSpec, second: &WorkerSpec) -> ConfigError {
    if first.zone == second.zone {
        return error(&second.id, "two workers have this id");
    }

    let place = |worker: &WorkerSpec| zones::describe(worker.zone.as_ref().map(ZoneName::as_str));
    let problem = format!(
        "two workers have this id, one {} and one {}; ids must be unique across zones, so rename one",
        place(first),
        place(second)
    );
    error(&second.id, &problem)
}

/// Expands the entries into workers, rejecting duplicate URLs, duplicate IDs and colliding event ports. `keys` has the
/// `Authorization` header for each key file.
pub(super) fn parse(
    entries: &[WorkerSettings],
    engines: &EngineSettings,
    has_remote_peers: bool,
    keys: &BTreeMap<PathBuf, HeaderValue>,
) -> Result<Vec<WorkerSpec>, ConfigError> {
    let mut workers: Vec<WorkerSpec> = Vec::new();
    let mut urls = BTreeSet::new();
    let mut indices_by_id = BTreeMap::new();

    for entry in entries {
        let mut spec = spec(entry, has_remote_peers)?;
        spec.authorization = entry
            .api_key_file
            .as_ref()
            .and_then(|path| keys.get(path))
            .cloned();
        if !urls.insert(spec.url.clone()) {
            return Err(error(
                &spec.id,
                &format!("{} is listed twice; list each engine only once", spec.url),
            ));
        }

        let ranks = entry.data_parallel.unwrap_or(1);
        if !(1..=RANKS_MAX).contains(&ranks) {
            return Err(error(
                &spec.id,
                &format!(
                    "data_parallel must be between 1 and {RANKS_MAX}, the engine's data-parallel size"
                ),
            ));
        }

        for rank in 0..ranks {
            let mut worker = spec.clone();
            worker.id = spec.id.with_rank(rank);
            worker.ranks = ranks;
            if let Some(first) = indices_by_id.insert(worker.id.to_string(), workers.len()) {
                return Err(duplicate_id(&workers[first], &worker));
            }
            worker.events = source(entry, engines, &worker)?;
            workers.push(worker);
        }
    }

    check_overlap(&workers)?;
    Ok(workers)
}

/// Converts an entry into the part of a worker's specification that all its ranks share.
fn spec(entry: &WorkerSettings, has_remote_peers: bool) -> Result<WorkerSpec, ConfigError> {
    let text = entry
        .id
        .as_ref()
        .map_or_else(|| entry.url.clone(), |id| format!("{id}={}", entry.url));
    let mut spec = WorkerSpec::parse(&text).map_err(|error| ConfigError::new("workers", error))?;
    covey::internal::check_ca_bundle(&spec.url).map_err(|problem| error(&spec.id, problem))?;

    // The default ID is the URL, but a loopback URL refers to a different engine on each host.
    if has_remote_peers && spec.loopback && !spec.named {
        let problem = "on each host of the mesh, this address refers to a different engine; give the worker an id (--worker ID=URL)";
        return Err(error(&spec.id, problem));
    }

    let ModelOverrides { models, adapters } = overrides(entry)?;
    spec.models = models;
    spec.adapters = adapters;
    spec.context_tokens = entry.context_tokens;
    spec.offload_tokens = entry.offload_tokens;
    spec.slots = entry.slots;
    spec.zone = zones::parse("workers.zone", entry.zone.as_deref())?;
    spec.role = entry.role;
    spec.bootstrap_port = entry.bootstrap_port.unwrap_or(spec.bootstrap_port);
    Ok(spec)
}

/// The models and LoRA adapters configured for a worker, instead of the ones it reports.
pub(super) struct ModelOverrides {
    pub(super) models: Vec<ModelName>,
    adapters: Vec<ModelName>,
}

/// Validates the settings that override what a worker reports about itself.
pub(super) fn overrides(entry: &WorkerSettings) -> Result<ModelOverrides, ConfigError> {
    if entry.context_tokens == Some(0) {
        let problem =
            "must be at least 1; without this setting, the worker reports its context length";
        return Err(ConfigError::new("workers.context_tokens", problem));
    }
    if entry.slots == Some(0) {
        let problem = "must be at least 1; without this setting, the slot count is reported by the worker or estimated";
        return Err(ConfigError::new("workers.slots", problem));
    }

    let models = models::names("workers.models", &entry.models)?;
    let adapters = models::adapters("workers.adapters", &entry.adapters, &models)?;
    Ok(ModelOverrides { models, adapters })
}

/// Returns the worker's KV event endpoints, or `None` if none are configured.
fn source(
    entry: &WorkerSettings,
    engines: &EngineSettings,
    worker: &WorkerSpec,
) -> Result<Option<KvEventSource>, ConfigError> {
    if !matches!(worker.role, Role::Both | Role::Prefill) {
        // The caches of decode and encode workers do not affect routing.
        return Ok(None);
    }

    let events = event_endpoint(worker, entry.events.as_deref(), engines.events_port)?;
    let replay = event_endpoint(worker, entry.replay.as_deref(), engines.replay_port)?;
    match events {
        Some(events) => Ok(Some(KvEventSource {
            events,
            replay,
            topic: engines.events_topic.clone(),
        })),
        None if entry.replay.is_some() => {
            Err(error(&worker.id, "`replay` is set, but not `events`"))
        }
        None => Ok(None),
    }
}

/// Returns the `explicit` endpoint, or else `default_port` on the worker's host, with the port offset by the worker's
/// rank.
fn event_endpoint(
    worker: &WorkerSpec,
    explicit: Option<&str>,
    default_port: Option<u16>,
) -> Result<Option<Endpoint>, ConfigError> {
    let text = if let Some(text) = explicit {
        text.to_owned()
    } else if let Some(port) = default_port
        && let Some(host) = host(worker)
    {
        format!("tcp://{host}:{port}")
    } else {
        return Ok(None);
    };

    let base = Endpoint::parse(&text).map_err(|cause| error(&worker.id, &cause.to_string()))?;
    let Some(endpoint) = base.for_rank(worker.id.rank()) else {
        let problem =
            format!("the KV event endpoints would be above port 65535: rank 0 is at {base}");
        return Err(error(&worker.id, &problem));
    };
    Ok(Some(endpoint))
}

fn host(worker: &WorkerSpec) -> Option<String> {
    Url::parse(&worker.url).ok()?.host_str().map(str::to_owned)
}

/// The first use of an event socket.
struct SocketUse {
    description: String,
    is_data_parallel: bool,
}

/// Checks that the consecutive ports of data-parallel ranks do not collide with other event sockets.
///
/// vLLM's usual ports do collide: with events on 5557 and replay on 5558, rank 1 would also publish on 5558.
fn check_overlap(workers: &[WorkerSpec]) -> Result<(), ConfigError> {
    let mut used: BTreeMap<String, SocketUse> = BTreeMap::new();

    for worker in workers {
        let Some(source) = &worker.events else {
            continue;
        };
        let is_data_parallel = worker.ranks > 1;
        let sockets = [
            ("events", Some(&source.events)),
            ("replays", source.replay.as_ref()),
        ];

        for (purpose, endpoint) in sockets {
            let Some(endpoint) = endpoint.map(Endpoint::to_string) else {
                continue;
            };
            let description = format!("the {purpose} of {}", worker.id);

            if let Some(first) = used.get(&endpoint)
                && (is_data_parallel || first.is_data_parallel)
            {
                let problem = format!(
                    "{endpoint} would be {} and {description}, because ranks have consecutive ports; \
                     choose ports that are further apart, here and on the engine",
                    first.description
                );
                return Err(error(&worker.id, &problem));
            }
            used.entry(endpoint).or_insert(SocketUse {
                description,
                is_data_parallel,
            });
        }
    }
    Ok(())
}
