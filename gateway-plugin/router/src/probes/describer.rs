//! [`Describer`] discovers what an engine serves, from `/v1/models` and engine-specific *server info* endpoints.
//!
//! The results are combined into a [`Description`] for each rank. A failed read normally leaves the description as it
//! is. If no gateway can read the model list, this gateway assumes an empty one, so that the engine can still be used.
//! That substitute is never shared.

use std::collections::VecDeque;

use serde_json::Value;

use super::engine::{Engine, mutate_read};
use super::reply::Reply;
use crate::clock::Instant;
use crate::engine::{InfoRoute, ModelList, Purpose, ServerInfo};
use crate::workers::probing::{CacheSizes, FAILURES_MAX, Probe, ReadError};
use crate::workers::{Description, Worker};

#[derive(Default)]
pub(super) struct Describer {
    /// This gateway's own results. Where they are `None`, the worker's existing description stays in effect.
    models: Option<ModelList>,
    server_info: Option<ServerInfo>,
    /// Whether `models` is empty only because it cannot be read.
    is_model_list_substitute: bool,
    /// When the request for the model list was started, if it is still in flight.
    models_started_at: Option<Instant>,
    server_info_search: Option<Search>,
    /// Whether the last request for the model list got a definitive answer.
    are_models_current: bool,
    /// Whether the engine may have restarted since the server info was stored.
    is_server_info_outdated: bool,
    /// Whether the last metrics contained the cache size.
    pub(super) metrics_have_capacity: bool,
}

/// A pass over the server info endpoints, which ends at the first usable response.
struct Search {
    /// The endpoint being requested, followed by those still to try.
    routes: VecDeque<&'static InfoRoute>,
    /// The result if no endpoint is usable.
    error: ReadError,
}

impl Describer {
    pub(super) const fn is_reading_models(&self) -> bool {
        self.models_started_at.is_some()
    }

    pub(super) const fn is_reading_server_info(&self) -> bool {
        self.server_info_search.is_some()
    }

    pub(super) const fn are_models_current(&self) -> bool {
        self.are_models_current
    }

    pub(super) const fn server_info(&self) -> Option<&ServerInfo> {
        self.server_info.as_ref()
    }

    pub(super) const fn expect_new_process(&mut self) {
        self.is_server_info_outdated = true;
    }

    /// Forgets this gateway's results if other gateways own the engine, so that they cannot override newer shared ones.
    pub(super) fn defer_to_owners(&mut self, engine: &Engine) {
        let has_results = self.models.is_some() || self.server_info.is_some();
        if has_results
            && engine
                .ranks()
                .all(|worker| worker.probing.lock().is_follower())
        {
            self.models = None;
            self.server_info = None;
        }
    }

    pub(super) fn read_models(&mut self, engine: &mut Engine) {
        self.models_started_at = Some(engine.now());
        engine.send(Probe::Models, "/v1/models");
    }

    pub(super) fn on_models(&mut self, engine: &Engine, reply: Reply) {
        let Some(started_at) = self.models_started_at.take() else {
            return;
        };

        let result = reply.read(|_, body| ModelList::parse(body));
        self.is_model_list_substitute &= result.is_err();
        match mutate_read(result, ModelList::default) {
            Ok(models) => {
                engine.record_read(Probe::Models, None);
                self.are_models_current = true;
                self.models = Some(models);
                self.record(engine);
            }
            Err(error) => self.on_models_error(engine, error),
        }

        for worker in engine.ranks() {
            engine.probes.record_probe_end(worker, started_at);
        }
    }

    fn on_models_error(&mut self, engine: &Engine, error: ReadError) {
        self.are_models_current = !error.is_transient();

        // Failures of the whole engine are left to the health check.
        let is_working = engine.is_healthy() || (engine.is_slow() && engine.is_up());
        if error.is_transient() && !is_working {
            return;
        }
        engine.record_read(Probe::Models, Some(error));

        let access = engine.access(Probe::Models);
        let needs_substitute = if error.is_transient() {
            !engine.is_described() && access.failures >= FAILURES_MAX
        } else {
            !engine.is_described()
                || !engine.is_owned()
                || engine.have_peers_had_time(Probe::Models)
        };
        if needs_substitute && access.is_unavailable() {
            self.models = Some(ModelList::default());
            self.is_model_list_substitute = true;
            self.record(engine);
        }
    }

    /// Starts to read the server info, if it could supply something that the configuration and metrics do not.
    pub(super) fn read_server_info(&mut self, engine: &mut Engine) {
        let needs_capacity = engine.probes.config.load().worker_capacity_tokens.is_none()
            && !self.metrics_have_capacity;

        // The version decides how prompts are tokenized, which matters only for KV events.
        let needs_version = engine.ranks().any(|worker| worker.spec().events.is_some());

        // Prefer the model list, because the description may rest on the server info of a previous engine.
        let kind = match &self.models {
            Some(models) => models.engine.unwrap_or_default(),
            None => engine.kind(),
        };
        let routes: VecDeque<_> = kind
            .info_routes()
            .filter(|route| match route.purpose {
                Purpose::Events => needs_events(engine),
                Purpose::EventsAndCapacity => {
                    needs_events(engine) || needs_capacity || needs_version
                }
                Purpose::Description => true,
            })
            .collect();

        if let Some(first) = routes.front() {
            engine.send(Probe::ServerInfo, first.path);
            self.server_info_search = Some(Search {
                routes,
                error: ReadError::Empty,
            });
        } else {
            for worker in engine.ranks() {
                engine.probes.forget_read(worker, Probe::ServerInfo);
            }
        }
    }

    pub(super) fn on_server_info(&mut self, engine: &mut Engine, reply: Reply) {
        let Some(mut search) = self.server_info_search.take() else {
            return;
        };
        let route = search
            .routes
            .pop_front()
            .expect("a search should have a route in flight");

        // Unrecognized JSON is not malformed. For example, vLLM has an unrelated `/server_info`.
        let result = reply
            .read(|_, body| serde_json::from_slice::<Value>(body).ok())
            .and_then(|document| (route.read)(&document, &engine.url).ok_or(ReadError::Empty));
        let error = match result {
            Ok(server_info) => {
                engine.record_read(Probe::ServerInfo, None);
                self.set_server_info(engine, server_info);
                return;
            }
            Err(error) => error,
        };

        // A transient error takes precedence, so that the search is repeated soon. Missing endpoints are normal.
        if error.is_transient() || (search.error == ReadError::Empty && !error.is_not_found()) {
            search.error = error;
        }

        match search.routes.front() {
            // After a timeout, more requests would only add load to a busy engine.
            Some(next) if error != ReadError::NoResponse => {
                engine.send(Probe::ServerInfo, next.path);
                self.server_info_search = Some(search);
            }
            _ => self.on_server_info_error(engine, search.error),
        }
    }

    fn on_server_info_error(&mut self, engine: &Engine, error: ReadError) {
        engine.record_read(Probe::ServerInfo, Some(error));

        let is_gone = !error.is_transient()
            && engine.access(Probe::ServerInfo).is_unavailable()
            && (self.is_server_info_outdated || engine.have_peers_had_time(Probe::ServerInfo));
        if is_gone && engine.is_owned() {
            self.set_server_info(engine, ServerInfo::default());
        }
    }

    fn set_server_info(&mut self, engine: &Engine, server_info: ServerInfo) {
        self.is_server_info_outdated = false;
        for worker in engine.ranks() {
            worker.probing.lock().own.cache_sizes = CacheSizes {
                capacity_tokens: server_info.capacity_tokens(worker.spec().rank()),
                block_tokens: server_info.block_tokens,
                engine_ranks: server_info.engine_ranks(),
            };
        }
        if self.server_info.as_ref() == Some(&server_info) {
            return;
        }

        // The metrics probe publishes the cache size, so run it again now that the server info may supply one.
        if !self.metrics_have_capacity {
            engine.request_probe(Probe::Metrics);
        }

        self.server_info = Some(server_info);
        self.record(engine);
    }

    /// Passes each rank's description to the router.
    fn record(&self, engine: &Engine) {
        for worker in engine.ranks() {
            if let Some(description) = self.describe(worker) {
                engine.probes.record_description(worker, description);
            }
        }
    }

    /// Overlays this gateway's results on the worker's description. Returns `None` until the models are known.
    fn describe(&self, worker: &Worker) -> Option<Description> {
        let mut description = match worker.reported_description() {
            Some(description) => description,
            None if self.models.is_some() => Description::default(),
            None => return None,
        };

        if let Some(info) = &self.server_info {
            description.events = info.events(worker.spec().rank());
            description.slots = info.slots;
            if self.models.is_some() {
                description.context_tokens = info.context_tokens;
                description.engine = info.engine.unwrap_or_default();
            }
        }

        if let Some(models) = &self.models {
            // A proxy may rewrite the `owned_by` field, in which case only the server info identifies the engine.
            // The model list never has the version.
            if let Some(listed) = models.engine
                && !description.engine.is_version_of(listed)
            {
                description.engine = listed;
            }
            description.context_tokens = models.context_tokens.or(description.context_tokens);
            description.models = models.served_cards(description.engine);
            description.serves_nothing = description.models.is_empty()
                && description.engine.models.can_be_empty
                && !self.is_model_list_substitute;
        }
        Some(description)
    }
}

/// Returns whether any rank's KV event endpoint has to be discovered, because it is not configured.
fn needs_events(engine: &Engine) -> bool {
    engine.probes.config.load().discovers_events
        && engine.ranks().any(|worker| worker.spec().events.is_none())
}
