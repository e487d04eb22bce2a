//! Discovers what an engine serves, by polling `/v1/models` and engine-specific *server info* endpoints.
//!
//! The results are combined into a [`Description`] for each of the engine's data-parallel ranks. A permanent error,
//! such as a 404, counts as an empty result. After a transient error, the previous result is kept.
//!
//! Only the engine's *owners*, the gateways that probe it on behalf of the mesh, read the server info. The other
//! gateways get their description from the owners.

use std::time::Duration;

use covey_router::engine::{EngineKind, InfoRoute, ModelList, Purpose, ServerInfo};
use covey_router::probes::{OptionalProbe, Probe};
use covey_router::workers::{Check, Description};
use parking_lot::Mutex;
use tokio::time::timeout;
use tracing::info;

use super::engine::{Engine, FetchError};

/// After this many consecutive failures, a healthy engine is used without its model list or metrics.
pub(super) const FAILURES_MAX: u32 = 3;

const MODELS_TIMEOUT: Duration = Duration::from_secs(3);
/// SGLang serves `/server_info` from its scheduler, so the endpoint is slow under load and should be polled rarely.
const SERVER_INFO_TIMEOUT: Duration = Duration::from_secs(10);
const SERVER_INFO_INTERVAL: Duration = Duration::from_secs(60);
const BACKOFF_STEPS_MAX: u32 = 10;

/// Reads what an engine serves.
pub(super) struct Describer<'a> {
    engine: &'a Engine,
    known: Mutex<EngineInfo>,
}

/// What this gateway has learned directly from the engine.
#[derive(Default)]
struct EngineInfo {
    /// `None` until the engine has responded.
    models: Option<ModelList>,
    /// When the most recent completed request for the model list was started.
    started_us: u64,
    /// Consecutive transient failures to read the model list from an otherwise working engine.
    failures: u32,
    /// `None` until the engine has responded.
    server_info: Option<ServerInfo>,
    /// Whether the last metrics contain the cache size.
    has_capacity: bool,
}

impl EngineInfo {
    /// Identifies the engine software. The server info is a fallback, because a proxy in front of the engine may
    /// rewrite the model list's `owned_by` field.
    fn engine_kind(&self) -> Option<&'static EngineKind> {
        let from_models = self.models.as_ref().and_then(|models| models.engine);
        from_models.or_else(|| self.server_info.as_ref()?.engine)
    }
}

impl<'a> Describer<'a> {
    pub(super) fn new(engine: &'a Engine) -> Self {
        Self {
            engine,
            known: Mutex::default(),
        }
    }

    /// Reads the models periodically and on request, until the task is aborted.
    pub(super) async fn watch_models(&self) {
        let engine = self.engine;
        loop {
            engine.wait_until_due(Probe::Models).await;
            // Unhealthy workers are used as a last resort, so we need to know their models too.
            let is_missing = engine.is_responding() && self.known.lock().models.is_none();
            if !engine.is_down() || is_missing {
                self.read_models().await;
            }
        }
    }

    /// Fetches the model list and updates the description. Returns whether the description is now up to date.
    pub(super) async fn read_models(&self) -> bool {
        let engine = self.engine;
        let router = engine.router();
        let started_us = router.clock().now_us();
        let body = engine.fetch("/v1/models", MODELS_TIMEOUT).await;
        let models =
            body.and_then(|(_, body)| ModelList::parse(&body).ok_or(FetchError::Malformed));
        let error = models.as_ref().err().copied();
        let is_current = !error.is_some_and(FetchError::is_transient);

        let mut known = self.known.lock();
        // Calls can overlap. Discard an out-of-order response, since it may come from before an engine restart.
        if started_us < known.started_us {
            return is_current && known.failures == 0;
        }
        known.started_us = started_us;

        // An error is only worth reporting if the configuration does not list the models.
        let is_needed = engine.ranks().any(|worker| worker.spec().models.is_empty());
        let reported_error = if is_needed { error } else { None };
        engine.record_result(OptionalProbe::Models, reported_error);

        let had_models = known.models.is_some();
        if is_current {
            known.models = Some(models.unwrap_or_default());
            known.failures = 0;
        } else {
            self.count_failure(&mut known);
        }
        // Do not republish an old list after a failure, because an owner may have shared a newer one.
        if is_current || !had_models {
            self.record(&known);
        }

        for worker in engine.ranks() {
            router.probes().record_probe_end(worker, started_us);
        }
        is_current
    }

    /// Counts a transient failure. If there is still no model list after several of them, assumes an empty one so that
    /// the engine can be used.
    fn count_failure(&self, known: &mut EngineInfo) {
        // Failures of the whole engine are left to the health check.
        if !matches!(
            *self.engine.last_check.lock(),
            Some(Check::Passed | Check::TimedOut { .. })
        ) {
            return;
        }

        known.failures = known.failures.saturating_add(1);
        let is_unresponsive = self.engine.is_slow() && !self.engine.is_up();
        if known.failures >= FAILURES_MAX && !is_unresponsive {
            known.models.get_or_insert_default();
        }
    }

    /// Polls the server info while this gateway owns the engine, with exponential backoff after failures. An engine
    /// restart triggers an immediate read. Runs until the task is aborted.
    pub(super) async fn watch_server_info(&self) {
        let engine = self.engine;
        let mut failures = 0;
        loop {
            if !engine.is_owned() {
                // Forget our own results, so that they cannot override what the owners share.
                *self.known.lock() = EngineInfo::default();
                engine.server_info_wanted.notified().await;
                continue;
            }

            let retry = engine.router().config().probe_interval;
            let can_respond = engine.is_up() || engine.is_healthy();
            let pause = if !can_respond || self.needed_routes().is_empty() {
                engine.record_result(OptionalProbe::ServerInfo, None);
                retry
            } else if let Ok(server_info) = self.read_server_info().await {
                self.set_server_info(server_info);
                failures = 0;
                SERVER_INFO_INTERVAL
            } else {
                failures = (failures + 1).min(BACKOFF_STEPS_MAX);
                retry
                    .saturating_mul(1 << (failures - 1))
                    .min(SERVER_INFO_INTERVAL)
            };

            let _ = timeout(engine.jittered(pause), engine.server_info_wanted.notified()).await;
        }
    }

    /// Returns whether any rank's KV event endpoint has to be discovered, because it is not configured.
    fn needs_events(&self) -> bool {
        self.engine.router().config().discovers_events
            && self
                .engine
                .ranks()
                .any(|worker| worker.spec().events.is_none())
    }

    /// Returns the server info endpoints that could supply something that the configuration and metrics do not.
    fn needed_routes(&self) -> Vec<&'static InfoRoute> {
        let known = self.known.lock();
        let config = self.engine.router().config();
        let needs_capacity = config.worker_capacity_tokens.is_none() && !known.has_capacity;

        // Identify the engine by its model list only. The last server info may be from another engine at this address.
        let kind = known.models.as_ref().and_then(|models| models.engine);
        kind.unwrap_or_default()
            .info_routes()
            .filter(|route| match route.purpose {
                Purpose::Events => self.needs_events(),
                Purpose::EventsAndCapacity => self.needs_events() || needs_capacity,
                Purpose::Description => true,
            })
            .collect()
    }

    /// Fetches the server info. Only transient errors are returned, and permanent ones yield an empty result.
    async fn read_server_info(&self) -> Result<ServerInfo, FetchError> {
        let result = self.fetch_server_info().await;
        let error = result.as_ref().err().copied();
        self.engine.record_result(OptionalProbe::ServerInfo, error);
        match result {
            Err(error) if !error.is_transient() => Ok(ServerInfo::default()),
            result => result,
        }
    }

    /// Tries each endpoint until one returns usable server info.
    ///
    /// If none does, a transient error takes precedence, so that the caller retries. Otherwise, the result is the first
    /// permanent error, or an empty server info if there was no error.
    async fn fetch_server_info(&self) -> Result<ServerInfo, FetchError> {
        let mut result = Ok(ServerInfo::default());
        for route in self.needed_routes() {
            match self.engine.fetch(route.path, SERVER_INFO_TIMEOUT).await {
                Ok((_, body)) => match serde_json::from_slice(&body) {
                    // Unrecognized JSON is not an error. For example, vLLM has an unrelated `/server_info`.
                    Ok(document) => {
                        if let Some(server_info) = (route.read)(&document, &self.engine.url) {
                            return Ok(server_info);
                        }
                    }
                    Err(_) => result = result.and(Err(FetchError::Malformed)),
                },
                // Trying more endpoints would only add load to a busy engine.
                Err(FetchError::NoResponse) => return Err(FetchError::NoResponse),
                Err(error) if error.is_transient() => result = Err(error),
                // Most engines have none of these routes.
                Err(error) if error.is_absent() => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

    /// Stores the server info, and updates the description if it changed.
    fn set_server_info(&self, server_info: ServerInfo) {
        let mut known = self.known.lock();
        if known.server_info.as_ref() == Some(&server_info) {
            return;
        }

        let has_one_rank = self
            .engine
            .ranks()
            .any(|worker| worker.spec().rank().is_none());
        if has_one_rank && server_info.ranks() > 1 && self.needs_events() {
            info!(
                url = self.engine.url,
                ranks = server_info.ranks(),
                "the engine has several data-parallel ranks: configure the number of ranks to use its KV events"
            );
        }

        if !known.has_capacity {
            // The metrics probe publishes the cache size, so run it again now that the server info may supply one.
            for worker in self.engine.ranks() {
                worker.request_probe(Probe::Metrics);
            }
        }

        known.server_info = Some(server_info);
        self.record(&known);
    }

    /// Records whether the metrics include the cache size, and returns the server info to fill their gaps. Returns
    /// `None` until the engine has responded.
    pub(super) fn server_info_for_metrics(&self, has_capacity: bool) -> Option<ServerInfo> {
        let mut known = self.known.lock();
        known.has_capacity = has_capacity;
        known.server_info.clone()
    }

    /// Builds each rank's description and passes it to the router. Does nothing until the models are known.
    fn record(&self, known: &EngineInfo) {
        let Some(models) = &known.models else { return };
        let info = known.server_info.as_ref();
        for worker in self.engine.ranks() {
            // Until we have read the server info ourselves, fall back to the description that an owner shared.
            let shared = match info {
                Some(_) => Description::default(),
                None => worker.reported_description().unwrap_or_default(),
            };

            let engine = known.engine_kind().unwrap_or(shared.engine);
            let description = Description {
                models: models.cards_with_aliases(engine),
                context_tokens: models
                    .context_tokens
                    .or_else(|| info?.context_tokens)
                    .or(shared.context_tokens),
                events: info
                    .and_then(|info| info.events(worker.spec().rank()))
                    .or(shared.events),
                slots: info.and_then(|info| info.slots).or(shared.slots),
                engine,
            };
            self.engine
                .router()
                .probes()
                .record_description(worker, description);
        }
    }
}
