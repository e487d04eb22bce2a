//! [`Describer`]: the loops that read the models and the server info of an engine. Together, these
//! are the [`Description`] of each rank.
//!
//! If the engine states that it has no such list, the description has none. After a transient
//! failure, the last one stays.

use std::time::Duration;

use covey_router::engine::{EngineKind, InfoRoute, ModelList, Purpose, ServerInfo};
use covey_router::fleet::{Check, Description, OptionalProbe, Probe};
use parking_lot::Mutex;
use tokio::time::timeout;
use tracing::info;

use super::engine::{Engine, FetchError};

/// Failed reads in a row after which a healthy engine is used without its models or metrics.
pub(super) const FAILURES_MAX: u32 = 3;

const MODELS_TIMEOUT: Duration = Duration::from_secs(3);
/// SGLang asks its scheduler for `/server_info`, so the route is slow under load, and is read rarely.
const SERVER_INFO_TIMEOUT: Duration = Duration::from_secs(10);
const SERVER_INFO_INTERVAL: Duration = Duration::from_secs(60);

/// Reads what an engine serves.
pub(super) struct Describer<'a> {
    engine: &'a Engine,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// `None` until the engine has answered.
    models: Option<ModelList>,
    /// Start of the newest read of the models that has ended.
    started_us: u64,
    /// Transient failures in a row while health checks pass.
    failures: u32,
    /// `None` until the engine has answered.
    server_info: Option<ServerInfo>,
    /// Whether the last metrics contain the cache size.
    has_capacity: bool,
}

impl Known {
    fn engine(&self) -> Option<&'static EngineKind> {
        // A proxy in front of the engine can replace the owner of its models.
        let by_models = self.models.as_ref().and_then(|models| models.engine);
        let by_info = || self.server_info.as_ref()?.engine;
        by_models.or_else(by_info)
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
            engine.due(Probe::Models).await;
            // If no worker is healthy, requests are sent to unhealthy ones. This needs their models.
            let is_missing = engine.is_responding() && self.known.lock().models.is_none();
            if !engine.is_down() || is_missing {
                self.read_models().await;
            }
        }
    }

    /// Reads the models and ends the probe. Returns whether the description is current.
    pub(super) async fn read_models(&self) -> bool {
        let (engine, router) = (self.engine, self.engine.router());
        let started_us = router.clock().now_us();
        let body = engine.fetch("/v1/models", MODELS_TIMEOUT).await;
        let models =
            body.and_then(|(_, body)| ModelList::parse(&body).ok_or(FetchError::Malformed));
        let error = models.as_ref().err().copied();
        let is_current = !error.is_some_and(FetchError::is_transient);
        let mut known = self.known.lock();
        // Other loops also call this. A late response can be from the engine's previous process.
        if started_us < known.started_us {
            return is_current && known.failures == 0;
        }
        known.started_us = started_us;
        let is_needed = engine.ranks().any(|worker| worker.spec().models.is_empty());
        engine.record_result(OptionalProbe::Models, error.filter(|_| is_needed));
        let had_models = known.models.is_some();
        if is_current {
            (known.models, known.failures) = (Some(models.unwrap_or_default()), 0);
        } else {
            self.count_failure(&mut known);
        }
        // An earlier list can be older than that of an owner.
        if is_current || !had_models {
            self.record(&known);
        }
        engine
            .ranks()
            .for_each(|worker| router.probes().record_probe_end(worker, started_us));
        is_current
    }

    fn count_failure(&self, known: &mut Known) {
        // If the whole engine fails, its health says so.
        if !matches!(
            *self.engine.last_check.lock(),
            Some(Check::Passed | Check::TimedOut { .. })
        ) {
            return;
        }
        known.failures = known.failures.saturating_add(1);
        if known.failures < FAILURES_MAX || self.engine.is_slow() && !self.engine.is_up() {
            return;
        }
        known.models.get_or_insert_default();
    }

    /// Reads the server info after a start of the engine and periodically, until the task is
    /// aborted.
    pub(super) async fn watch_server_info(&self) {
        let engine = self.engine;
        let mut failures = 0;
        loop {
            if !engine.is_owned() {
                // The owners keep it current.
                *self.known.lock() = Known::default();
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
                failures = (failures + 1).min(10);
                retry
                    .saturating_mul(1 << (failures - 1))
                    .min(SERVER_INFO_INTERVAL)
            };
            let _ = timeout(engine.jittered(pause), engine.server_info_wanted.notified()).await;
        }
    }

    fn needs_events(&self) -> bool {
        self.engine.router().config().discovers_events
            && self
                .engine
                .ranks()
                .any(|worker| worker.spec().events.is_none())
    }

    fn needed_routes(&self) -> Vec<&'static InfoRoute> {
        let (known, config) = (self.known.lock(), self.engine.router().config());
        let needs_capacity = config.worker_capacity_tokens.is_none() && !known.has_capacity;
        let is_needed = |route: &&InfoRoute| match route.purpose {
            Purpose::Events => self.needs_events(),
            Purpose::EventsAndCapacity => self.needs_events() || needs_capacity,
            Purpose::Description => true,
        };
        // Only the owner of the models is certain. Another engine can have started at the address of the last info.
        let kind = known.models.as_ref().and_then(|models| models.engine);
        kind.unwrap_or_default()
            .info_routes()
            .filter(is_needed)
            .collect()
    }

    /// Returns the server info, which is empty if the engine has none for this gateway. Fails if a retry can succeed.
    async fn read_server_info(&self) -> Result<ServerInfo, FetchError> {
        let result = self.fetch_server_info().await;
        let error = result.as_ref().err().copied();
        self.engine.record_result(OptionalProbe::ServerInfo, error);
        match result {
            Err(error) if !error.is_transient() => Ok(ServerInfo::default()),
            result => result,
        }
    }

    /// Tries the routes until one has a description.
    async fn fetch_server_info(&self) -> Result<ServerInfo, FetchError> {
        let mut result = Ok(ServerInfo::default());
        for route in self.needed_routes() {
            match self.engine.fetch(route.path, SERVER_INFO_TIMEOUT).await {
                Ok((_, body)) => match serde_json::from_slice(&body) {
                    // Other JSON is no failure: vLLM has its own `/server_info`.
                    Ok(document) => {
                        if let Some(server_info) = (route.read)(&document, &self.engine.url) {
                            return Ok(server_info);
                        }
                    }
                    Err(_) => result = result.and(Err(FetchError::Malformed)),
                },
                // Each further route would add to the load of a busy engine.
                Err(FetchError::NoResponse) => return Err(FetchError::NoResponse),
                Err(error) if error.is_transient() => result = Err(error),
                // Most engines have none of these routes.
                Err(error) if error.is_absent() => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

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
                "the engine has several data-parallel ranks: set their number to use its KV events"
            );
        }
        if !known.has_capacity {
            // The cache size is published with the metrics.
            self.engine
                .ranks()
                .for_each(|worker| worker.want(Probe::Metrics));
        }
        known.server_info = Some(server_info);
        self.record(&known);
    }

    /// Records whether the metrics contain the cache size. Returns the substitute for what they lack;
    /// `None` until the engine has answered.
    pub(super) fn complement(&self, has_capacity: bool) -> Option<ServerInfo> {
        let mut known = self.known.lock();
        known.has_capacity = has_capacity;
        known.server_info.clone()
    }

    fn record(&self, known: &Known) {
        let Some(models) = &known.models else { return };
        let info = known.server_info.as_ref();
        for worker in self.engine.ranks() {
            // Until this gateway has read the server info, that of an owner applies.
            let shared = worker
                .reported_description()
                .filter(|_| info.is_none())
                .unwrap_or_default();
            let engine = known.engine().unwrap_or(shared.engine);
            let description = Description {
                models: models.cards_at(engine),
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
