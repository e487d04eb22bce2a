//! API keys: identifies the client of a request, and applies the limits of its key.
//!
//! Not here: reading keys (`config`), the queue in which keys take turns (`admission`).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use arc_swap::ArcSwap;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::fault::Fault;
use super::headers::API_KEY;
use crate::config::{ApiKey, Secret};
use crate::telemetry::tokens::TokenCounts;

/// Use of a key since the gateway started.
#[derive(Debug)]
pub struct KeyUsage {
    /// Name of the key.
    pub name: String,
    requests: AtomicU64,
    rejected: AtomicU64,
    in_flight: AtomicU64,
    /// Number of requests that the limit per minute allows now, and the time of this value.
    allowance: Mutex<(f64, Instant)>,
    pub(crate) tokens: Mutex<TokenCounts>,
}

impl KeyUsage {
    /// Returns the number of accepted requests, of rejected ones, and of those in flight.
    #[must_use]
    pub fn counts(&self) -> [u64; 3] {
        [&self.requests, &self.rejected, &self.in_flight].map(|count| count.load(Ordering::Relaxed))
    }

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
pub(crate) struct KeyGuard {
    pub(crate) key: Arc<ApiKey>,
    usage: Arc<KeyUsage>,
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        self.usage.in_flight.fetch_sub(1, Ordering::Relaxed);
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
struct Key {
    settings: Arc<ApiKey>,
    usage: Arc<KeyUsage>,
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

    /// Returns the use of the key that a request has, also if one of its limits is reached.
    pub(crate) fn usage_of(&self, headers: &HeaderMap) -> Option<Arc<KeyUsage>> {
        self.find(headers).ok()?.map(|key| key.usage)
    }

    fn find(&self, headers: &HeaderMap) -> Result<Option<Key>, Fault> {
        let keys = self.by_secret.load();
        if keys.is_empty() {
            return Ok(None);
        }
        let key = presented(headers).and_then(|text| keys.get(&Secret::new(text)));
        key.cloned().map(Some).ok_or(Fault::InvalidKey)
    }

    /// Returns the guard of a request, or `None` if no key is configured.
    ///
    /// # Errors
    /// [`Fault::InvalidKey`] if the request has no valid key, [`Fault::KeyLimit`] if a limit of the key is reached.
    pub(crate) fn enter(&self, headers: &HeaderMap) -> Result<Option<KeyGuard>, Fault> {
        let Some(Key {
            settings: key,
            usage,
        }) = &self.find(headers)?
        else {
            return Ok(None);
        };
        usage.in_flight.fetch_add(1, Ordering::Relaxed);
        let guard = KeyGuard {
            key: Arc::clone(key),
            usage: Arc::clone(usage),
        };
        let is_allowed = usage.in_flight.load(Ordering::Relaxed) <= key.requests_max
            && key
                .requests_per_minute
                .is_none_or(|per_minute| usage.takes_turn(per_minute));
        if !is_allowed {
            usage.rejected.fetch_add(1, Ordering::Relaxed);
            return Err(Fault::KeyLimit);
        }
        usage.requests.fetch_add(1, Ordering::Relaxed);
        Ok(Some(guard))
    }
}

fn new_usage(key: &ApiKey) -> KeyUsage {
    KeyUsage {
        name: key.name.clone(),
        requests: AtomicU64::new(0),
        rejected: AtomicU64::new(0),
        tokens: Mutex::default(),
        in_flight: AtomicU64::new(0),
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
