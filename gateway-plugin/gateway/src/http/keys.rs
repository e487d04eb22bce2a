//! API keys: identifies the client of a request, and applies the limits of its key.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::fault::Fault;
use super::headers::API_KEY;
use crate::config::{ApiKey, Secret};
use crate::telemetry::counters::KeyCounters;

/// Use of a key since the gateway started.
#[derive(Debug)]
pub(crate) struct KeyUsage {
    pub(crate) name: String,
    pub(crate) counters: KeyCounters,
    /// Number of requests that the limit per minute allows now, and the time of this value.
    allowance: Mutex<(f64, Instant)>,
}

impl KeyUsage {
    fn takes_turn(&self, per_minute: u32) -> bool {
        let mut allowance = self.allowance.lock();
        let per_minute = f64::from(per_minute);
        let (left, since) = *allowance;
        let left = (left + since.elapsed().as_secs_f64() * per_minute / 60.0).min(per_minute);
        let is_allowed = left >= 1.0;
        *allowance = (if is_allowed { left - 1.0 } else { left }, Instant::now());
        is_allowed
    }
}

/// A request in flight with a key.
#[derive(Debug)]
pub(crate) struct KeyGuard(Key);

impl KeyGuard {
    pub(crate) const fn settings(&self) -> &Arc<ApiKey> {
        &self.0.settings
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        self.0.usage.counters.in_flight.dec();
    }
}

/// The keys of the configuration.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    by_secret: ArcSwap<HashMap<Secret, Key>>,
    replaced: Notify,
}

/// A key and its use.
#[derive(Clone, Debug)]
pub(crate) struct Key {
    settings: Arc<ApiKey>,
    pub(crate) usage: Arc<KeyUsage>,
}

impl Key {
    /// Counts a request, unless a limit of the key is reached.
    pub(crate) fn enter(self) -> Result<KeyGuard, Fault> {
        let others = self.usage.counters.in_flight.inc().unsigned_abs();
        let guard = KeyGuard(self);
        let Self { settings, usage } = &guard.0;
        let per_minute = settings.requests_per_minute;
        if others >= settings.requests_max
            || per_minute.is_some_and(|limit| !usage.takes_turn(limit))
        {
            usage.counters.rejected.inc();
            return Err(Fault::KeyLimit);
        }
        usage.counters.requests.inc();
        Ok(guard)
    }
}

impl Keys {
    /// Replaces all keys. Those whose names existed before keep their counters.
    pub(crate) fn replace(&self, keys: &[ApiKey]) {
        let previous = self.by_secret.load();
        let known: HashMap<_, _> = previous
            .values()
            .map(|key| (&key.usage.name, &key.usage))
            .collect();
        let entry = |key: &ApiKey| {
            let usage = known.get(&key.name).copied();
            let usage = usage.map_or_else(|| Arc::new(new_usage(key)), Arc::clone);
            let settings = Arc::new(key.clone());
            (key.secret.clone(), Key { settings, usage })
        };
        self.by_secret
            .store(Arc::new(keys.iter().map(entry).collect()));
        self.replaced.notify_waiters();
    }

    /// Returns the use of all keys, ordered by name.
    pub(crate) fn usage(&self) -> Vec<Arc<KeyUsage>> {
        let keys = self.by_secret.load();
        let mut all: Vec<_> = keys.values().map(|key| Arc::clone(&key.usage)).collect();
        all.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        all
    }

    /// Completes when a WebSocket session that was opened with this key, or without one, would be refused.
    pub(crate) async fn revoked(&self, opened_with: Option<&ApiKey>) {
        let is_valid = || {
            let keys = self.by_secret.load();
            let is_usable = |old: &ApiKey| {
                keys.get(&old.secret)
                    .is_some_and(|key| !key.settings.is_isolated)
            };
            opened_with.map_or(keys.is_empty(), is_usable)
        };
        loop {
            // Before the check, so that it misses no reload.
            let replaced = self.replaced.notified();
            if !is_valid() {
                return;
            }
            replaced.await;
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
        name: key.name.clone(),
        counters: KeyCounters::default(),
        allowance: Mutex::new((
            f64::from(key.requests_per_minute.unwrap_or_default()),
            Instant::now(),
        )),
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
