//! API keys: identifies the client of a request, and applies the limits of its key.
//!
//! Not here: reading keys (`config`), the queue in which keys take turns (`admission`).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use parking_lot::Mutex;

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
pub(crate) struct Keys(HashMap<Secret, (Arc<ApiKey>, Arc<KeyUsage>)>);

impl Keys {
    /// Creates the keys of a configuration. Keys that existed before keep their counters.
    pub(crate) fn new(keys: &[ApiKey], previous: &Self) -> Self {
        let known: HashMap<_, _> = previous.usage().map(|usage| (&usage.name, usage)).collect();
        let usage = |key: &ApiKey| {
            let known = known.get(&key.name).copied();
            known.map_or_else(|| Arc::new(new_usage(key)), Arc::clone)
        };
        Self(
            keys.iter()
                .map(|key| (key.secret.clone(), (Arc::new(key.clone()), usage(key))))
                .collect(),
        )
    }

    pub(crate) fn usage(&self) -> impl Iterator<Item = &Arc<KeyUsage>> {
        self.0.values().map(|(_, usage)| usage)
    }

    /// Returns the use of the key that a request has, also if one of its limits is reached.
    pub(crate) fn usage_of(&self, headers: &HeaderMap) -> Option<&Arc<KeyUsage>> {
        self.find(headers).map(|(_, usage)| usage)
    }

    fn find(&self, headers: &HeaderMap) -> Option<&(Arc<ApiKey>, Arc<KeyUsage>)> {
        self.0.get(&Secret::new(presented(headers)?))
    }

    /// Returns the guard of a request, or `None` if no key is configured.
    ///
    /// # Errors
    /// [`Fault::InvalidKey`] if the request has no valid key, [`Fault::KeyLimit`] if a limit of the key is reached.
    pub(crate) fn enter(&self, headers: &HeaderMap) -> Result<Option<KeyGuard>, Fault> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let (key, usage) = self.find(headers).ok_or(Fault::InvalidKey)?;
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
