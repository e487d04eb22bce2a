//! API keys: identifies the client of a request, and applies the limits of its key.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use covey::{KeyLimits, LimitReached, Permit, Request};
use covey_router::Router;
use tokio::sync::Notify;

use super::fault::Fault;
use super::headers::{API_KEY, value};
use crate::config::{ApiKey, Secret};
use crate::telemetry::counters::KeyCounters;

/// Use of a key since the gateway started.
#[derive(Debug)]
pub(crate) struct KeyUsage {
    pub(crate) name: Arc<str>,
    pub(crate) counters: KeyCounters,
}

/// A request in flight with a key.
#[derive(Debug)]
pub(crate) struct KeyGuard {
    key: Key,
    /// `None` if the key has no limits.
    permit: Option<Arc<Permit>>,
}

impl KeyGuard {
    pub(crate) const fn settings(&self) -> &Arc<ApiKey> {
        &self.key.settings
    }

    /// Charges the key with the estimated tokens of its request. Returns the permit for its dispatch.
    pub(crate) fn reserve(&self, request: &Request) -> Result<Option<Arc<Permit>>, LimitReached> {
        if let Some(permit) = &self.permit {
            permit
                .reserve(request)
                .inspect_err(|_| _ = self.key.usage.counters.rejected.inc())?;
        }
        Ok(self.permit.clone())
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        self.key.usage.counters.in_flight.dec();
    }
}

/// The keys of the configuration.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    by_secret: ArcSwap<HashMap<Secret, Key>>,
    replaced: Notify,
    fingerprint: AtomicU64,
}

/// A key and its use.
#[derive(Clone, Debug)]
pub(crate) struct Key {
    settings: Arc<ApiKey>,
    pub(crate) usage: Arc<KeyUsage>,
}

impl Key {
    /// Counts a request, unless a limit of the key is reached.
    pub(crate) fn enter(&self, router: &Arc<Router>) -> Result<KeyGuard, LimitReached> {
        let (limits, counters) = (self.settings.limits, &self.usage.counters);
        let permit = (limits != KeyLimits::default())
            .then(|| Permit::new(router, self.settings.client(), limits));
        let permit = permit
            .transpose()
            .inspect_err(|_| _ = counters.rejected.inc())?;
        counters.requests.inc();
        counters.in_flight.inc();
        Ok(KeyGuard {
            key: self.clone(),
            permit: permit.map(Arc::new),
        })
    }

    /// Adds [OpenAI's headers](https://platform.openai.com/docs/guides/rate-limits) for its limits per minute.
    pub(crate) fn add_headers(&self, router: &Router, headers: &mut HeaderMap) {
        const NAMES: [[&str; 3]; 2] = [
            [
                "x-ratelimit-limit-requests",
                "x-ratelimit-remaining-requests",
                "x-ratelimit-reset-requests",
            ],
            [
                "x-ratelimit-limit-tokens",
                "x-ratelimit-remaining-tokens",
                "x-ratelimit-reset-tokens",
            ],
        ];
        let allowances = self
            .settings
            .limits
            .allowances(router, self.settings.client());
        for ([limit, remaining, reset], allowance) in NAMES.into_iter().zip(allowances) {
            let Some(allowance) = allowance else { continue };
            headers.insert(limit, allowance.limit.get().into());
            headers.insert(remaining, allowance.remaining.into());
            headers.insert(reset, value(&go_duration(allowance.reset)));
        }
    }
}

/// Returns a duration as OpenAI writes it: `20ms`, `1.5s` or `6m0s`.
fn go_duration(duration: Duration) -> String {
    match duration.as_millis() {
        ms @ 1..1_000 => format!("{ms}ms"),
        ms @ (0 | 1_000..60_000) => format!("{}s", ms as f64 / 1e3),
        ms => format!("{}m{}s", ms / 60_000, (ms % 60_000) as f64 / 1e3),
    }
}

impl Keys {
    /// Replaces all keys. Those whose names existed before keep their counters.
    pub(crate) fn replace(&self, keys: &[ApiKey]) {
        let previous = self.by_secret.load();
        let known: HashMap<_, _> = previous
            .values()
            .map(|key| (&*key.usage.name, &key.usage))
            .collect();
        let entry = |key: &ApiKey| {
            let usage = known.get(&*key.name).copied();
            let usage = usage.map_or_else(|| Arc::new(new_usage(key)), Arc::clone);
            let settings = Arc::new(key.clone());
            (key.secret.clone(), Key { settings, usage })
        };
        self.by_secret
            .store(Arc::new(keys.iter().map(entry).collect()));
        self.fingerprint.store(
            keys.iter()
                .map(ApiKey::fingerprint)
                .fold(0, u64::wrapping_add),
            Ordering::Relaxed,
        );
        self.replaced.notify_waiters();
    }

    /// Returns a text that differs if the keys of two gateways do. Its hash is too short to confirm a guessed secret.
    pub(crate) fn summary(&self) -> String {
        let hash = self.fingerprint.load(Ordering::Relaxed) >> 48;
        match self.by_secret.load().len() {
            0 => "none".to_owned(),
            1 => format!("1 key (#{hash:04x})"),
            count => format!("{count} keys (#{hash:04x})"),
        }
    }

    /// Returns the use of all keys, ordered by name.
    pub(crate) fn usage(&self) -> Vec<Arc<KeyUsage>> {
        let keys = self.by_secret.load();
        let mut all: Vec<_> = keys.values().map(|key| Arc::clone(&key.usage)).collect();
        all.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        all
    }

    /// Completes at the first reload after this call.
    pub(crate) fn replaced(&self) -> impl Future<Output = ()> {
        self.replaced.notified()
    }

    /// Returns the current settings of the key that a request arrived with, or `None` if it still needs no key.
    ///
    /// # Errors
    /// [`Fault::InvalidKey`] if the key has been revoked, or if the request has none and keys are now required.
    pub(crate) fn current(&self, original: Option<&ApiKey>) -> Result<Option<Arc<ApiKey>>, Fault> {
        let keys = self.by_secret.load();
        if original.is_none() && keys.is_empty() {
            return Ok(None);
        }

        match original.and_then(|original| keys.get(&original.secret)) {
            Some(key) => Ok(Some(Arc::clone(&key.settings))),
            None => Err(Fault::InvalidKey),
        }
    }

    /// Completes when a WebSocket session that was opened with this key, or without one, would be refused.
    pub(crate) async fn revoked(&self, opened_with: Option<&ApiKey>) {
        loop {
            // Subscribing before the check ensures that no reload is missed.
            let replaced = self.replaced();

            match self.current(opened_with) {
                Ok(Some(key)) if !key.allows_websockets() => return,
                Ok(_) => replaced.await,
                Err(_) => return,
            }
        }
    }

    /// Returns the key of a request, or `None` if no key is configured.
    pub(crate) fn find(&self, headers: &HeaderMap) -> Result<Option<Key>, Fault> {
        let keys = self.by_secret.load();
        if keys.is_empty() {
            return Ok(None);
        }
        let key = presented(headers).and_then(|text| keys.get(&Secret::new(text)));
        key.cloned().map(Some).ok_or(Fault::InvalidKey)
    }
}

fn new_usage(key: &ApiKey) -> KeyUsage {
    KeyUsage {
        name: key.name.as_str().into(),
        counters: KeyCounters::default(),
    }
}

/// Returns the key of a request: `Authorization: Bearer KEY`, or `x-api-key: KEY` as in Anthropic's API.
fn presented(headers: &HeaderMap) -> Option<&[u8]> {
    let bearer = headers.get(AUTHORIZATION).and_then(|value| {
        let (scheme, key) = value.as_bytes().split_at_checked(7)?;
        scheme
            .eq_ignore_ascii_case(b"bearer ")
            .then(|| key.trim_ascii())
    });
    bearer.or_else(|| headers.get(API_KEY).map(|value| value.as_bytes()))
}
