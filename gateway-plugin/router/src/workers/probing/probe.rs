//! [`Probe`] names the periodic requests to an engine, and [`ProbeFailures`] tracks their errors for operators.

use std::time::Duration;

use crate::clock::Instant;
use crate::engine::EngineKind;

/// The minimum time between two log lines about one probe of a worker. A busy engine can fail every other read.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A periodic request to an engine. Only the health check has to succeed for the engine to be used. The names appear in
/// logs, metrics and `covey doctor`.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    strum::EnumCount,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum Probe {
    /// `/health`.
    Health,
    /// `/v1/models`.
    Models,
    /// `/metrics`.
    Metrics,
    /// Engine-specific endpoints, such as `/kv_event_sources` or `/server_info`.
    ServerInfo,
}

impl Probe {
    /// Returns a sentence about a failure, with its effect and remedy.
    #[must_use]
    pub fn describe(self, error: &str, engine: &'static EngineKind) -> String {
        let (route, advice) = match self {
            Self::Health => (
                "/health".to_owned(),
                "other gateways can read it, so check the proxies and access rules between this gateway and the worker"
                    .to_owned(),
            ),
            Self::Models => (
                "/v1/models".to_owned(),
                "without known models, it gets the requests for the setting `models`, or else those that no other \
                 worker serves; after status 401 or 403, give the gateway the workers' API key"
                    .to_owned(),
            ),
            Self::Metrics => (
                engine.metrics_path.to_owned(),
                format!(
                    "routing continues, but does not see its restarts, its sleep or the load of other clients; \
                     if this lasts while the worker is up: {}",
                    engine.advice.metrics
                ),
            ),
            Self::ServerInfo => (
                Vec::from_iter(engine.info_routes().map(|route| route.path)).join(" or "),
                "routing continues, but does not discover its KV events or slots; set `events` or `slots` of the worker"
                    .to_owned(),
            ),
        };
        format!("{route} of the worker cannot be read ({error}): {advice}")
    }
}

/// The failures of one probe of a worker.
#[derive(Clone, Debug, Default)]
pub struct ProbeFailures {
    /// The total number of failed reads.
    pub count: u64,
    /// Why the last read failed, or `None` if it succeeded.
    pub error: Option<String>,
    next_log_at: Instant,
}

impl ProbeFailures {
    /// Records the result of a read. Returns whether it is a new failure that should be logged.
    pub(crate) fn record(&mut self, error: Option<&str>, now: Instant) -> bool {
        let is_new = error.is_some() && self.error.is_none() && now >= self.next_log_at;
        if is_new {
            self.next_log_at = now + LOG_INTERVAL;
        }

        self.count += u64::from(error.is_some());
        self.error = error.map(str::to_owned);
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failure_is_counted_and_only_the_start_of_a_series_is_logged() {
        let mut failures = ProbeFailures::default();
        let error = Some("status 501");

        let logged = [error, None, error].map(|error| failures.record(error, Instant::ZERO));
        assert_eq!(logged, [true, false, false]);
        let later = Instant::ZERO + LOG_INTERVAL;
        let logged = [error, None, error].map(|error| failures.record(error, later));
        assert_eq!((logged, failures.count), ([false, false, true], 4));
    }
}
