//! API key authentication and per-tenant rate limiting.
//!
//! Each key identifies one tenant. The router keeps the rate limit state, and issues a [`Permit`] for each request that
//! it allows. Keys can be replaced at run time, so long-lived requests check theirs again after a reload.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use covey::{LimitReached, Permit, RateLimits, Request, Tenant};
use covey_router::Router;
use covey_status::NO_KEYS;
use tokio::sync::Notify;

use super::fault::Fault;
use super::headers::{API_KEY, value};
use crate::config::{ApiKey, Secret};
use crate::telemetry::counters::KeyCounters;

/// A tenant's usage counters since the gateway started.
#[derive(Debug)]
pub(crate) struct KeyUsage {
    pub(crate) name: Arc<str>,
    pub(crate) counters: KeyCounters,
}

/// Who sent a request.
pub(crate) struct Identity {
    pub(crate) tenant: Tenant,
    /// The name in logs and on the dashboard. A named tenant appears as `KEY/NAME`.
    pub(crate) name: Option<Arc<str>>,
    /// The API key's counters. Named tenants have none of their own, which bounds the number of metric series.
    pub(crate) usage: Option<Arc<KeyUsage>>,
}

impl Identity {
    pub(crate) const ANONYMOUS: Self = Self {
        tenant: Tenant::ANONYMOUS,
        name: None,
        usage: None,
    };
}

/// Counts a request as in flight for its tenant until dropped.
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

    /// Charges the request's estimated tokens to the tenant's rate limit, and returns the permit to dispatch it with.
    pub(crate) fn reserve(&self, request: &Request) -> Result<Option<Arc<Permit>>, LimitReached> {
        if let Some(permit) = &self.permit
            && let Err(limit) = permit.reserve(request)
        {
            self.key.usage.counters.rejected.inc();
            return Err(limit);
        }
        Ok(self.permit.clone())
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        self.key.usage.counters.in_flight.dec();
    }
}

/// The currently configured API keys.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    table: ArcSwap<KeyTable>,
    replaced: Notify,
    fingerprint: AtomicU64,
    /// Whether all requests are refused, because the zone may require keys that this gateway lacks.
    is_locked: AtomicBool,
}

#[derive(Debug, Default)]
struct KeyTable {
    /// The settings of each entry list only the secret under which it is stored.
    by_secret: HashMap<Secret, Key>,
    /// Every tenant's usage by name, even if all its keys have been revoked. Without tenants, authentication is off.
    tenants: BTreeMap<Arc<str>, Arc<KeyUsage>>,
}

/// An API key with its usage counters.
#[derive(Clone, Debug)]
pub(crate) struct Key {
    settings: Arc<ApiKey>,
    pub(crate) usage: Arc<KeyUsage>,
}

impl Key {
    pub(crate) fn identity(&self) -> Identity {
        Identity {
            tenant: self.settings.tenant(),
            name: Some(Arc::clone(&self.usage.name)),
            usage: Some(Arc::clone(&self.usage)),
        }
    }

    pub(crate) fn is_trusted_proxy(&self) -> bool {
        self.settings.is_trusted_proxy
    }

    /// Admits a request and counts it as in flight, unless the tenant has reached a rate or concurrency limit.
    pub(crate) fn enter(
        &self,
        router: &Arc<Router>,
        tenant: Tenant,
    ) -> Result<KeyGuard, LimitReached> {
        let limits = self.settings.limits;
        let counters = &self.usage.counters;

        let is_unlimited = limits == RateLimits::default();
        let permit = if is_unlimited {
            None
        } else {
            let result = router.rate_limiter().permit(tenant, limits);
            if result.is_err() {
                counters.rejected.inc();
            }
            Some(result?)
        };

        counters.requests.inc();
        counters.in_flight.inc();
        Ok(KeyGuard {
            key: self.clone(),
            permit: permit.map(Arc::new),
        })
    }

    /// Adds [OpenAI's rate limit headers](https://platform.openai.com/docs/guides/rate-limits) to a response.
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

        // The allowances are for requests and tokens, in that order, and are `None` where there is no limit.
        let allowances = router
            .rate_limiter()
            .allowances(self.settings.tenant(), self.settings.limits);
        for ([limit, remaining, reset], allowance) in NAMES.into_iter().zip(allowances) {
            let Some(allowance) = allowance else { continue };
            headers.insert(limit, allowance.limit.get().into());
            headers.insert(remaining, allowance.remaining.into());
            headers.insert(reset, value(&go_duration(allowance.reset)));
        }
    }
}

/// Formats a duration in Go's style, as OpenAI does: `20ms`, `1.5s` or `6m0s`.
fn go_duration(duration: Duration) -> String {
    match duration.as_millis() {
        ms @ 1..1_000 => format!("{ms}ms"),
        ms @ (0 | 1_000..60_000) => format!("{}s", ms as f64 / 1e3),
        ms => format!("{}m{}s", ms / 60_000, (ms % 60_000) as f64 / 1e3),
    }
}

impl Keys {
    /// Replaces all keys and wakes the requests that need to recheck theirs. Usage counters carry over by name.
    pub(crate) fn replace(&self, keys: &[ApiKey]) {
        let previous = self.table.load();
        let mut table = KeyTable::default();
        for key in keys {
            let usage = previous.tenants.get(key.name.as_str()).cloned();
            let usage = usage.unwrap_or_else(|| Arc::new(new_usage(key)));

            let mut settings = key.clone();
            for secret in std::mem::take(&mut settings.secrets) {
                settings.secrets = vec![secret.clone()];
                let entry = Key {
                    settings: Arc::new(settings.clone()),
                    usage: Arc::clone(&usage),
                };
                table.by_secret.insert(secret, entry);
            }
            table.tenants.insert(Arc::clone(&usage.name), usage);
        }
        self.table.store(Arc::new(table));

        // A sum makes the fingerprint independent of the key order.
        let fingerprint = keys
            .iter()
            .map(ApiKey::fingerprint)
            .fold(0, u64::wrapping_add);
        self.fingerprint.store(fingerprint, Ordering::Relaxed);
        self.replaced.notify_waiters();
    }

    /// Refuses all requests, including queued ones and open WebSocket sessions, or stops doing so.
    pub(crate) fn set_locked(&self, is_locked: bool) {
        self.is_locked.store(is_locked, Ordering::Release);
        self.replaced.notify_waiters();
    }

    /// Returns whether all requests are refused. Call this before loading the keys: a reload stores new keys before it
    /// unlocks, so the opposite order could see neither the lock nor the keys.
    pub(crate) fn is_locked(&self) -> bool {
        self.is_locked.load(Ordering::Acquire)
    }

    /// Summarizes the keys for comparison between gateways. The 16-bit hash is too short to confirm a guessed secret.
    pub(crate) fn summary(&self) -> String {
        let hash = self.fingerprint.load(Ordering::Relaxed) >> 48;
        let table = self.table.load();
        match table.by_secret.len() {
            _ if table.tenants.is_empty() => NO_KEYS.to_owned(),
            1 => format!("1 key (#{hash:04x})"),
            count => format!("{count} keys (#{hash:04x})"),
        }
    }

    /// Returns every tenant's usage, sorted by name.
    pub(crate) fn usage(&self) -> Vec<Arc<KeyUsage>> {
        self.table.load().tenants.values().cloned().collect()
    }

    /// Completes at the first reload after this call.
    pub(crate) fn replaced(&self) -> impl Future<Output = ()> {
        self.replaced.notified()
    }

    /// Returns the current settings of the key that a request arrived with, or `None` if it still needs no key.
    /// `unchecked` is the key that the request presented while authentication was off.
    ///
    /// # Errors
    /// [`Fault::InvalidKey`] if the key has been revoked, or if the request has none and keys are now required.
    /// [`Fault::KeysMissing`] while the keys are locked.
    pub(crate) fn current(
        &self,
        original: Option<&ApiKey>,
        unchecked: Option<&[u8]>,
    ) -> Result<Option<Arc<ApiKey>>, Fault> {
        if self.is_locked() {
            return Err(Fault::KeysMissing);
        }

        let table = self.table.load();
        if original.is_none() && table.tenants.is_empty() {
            return Ok(None);
        }

        let key = match original {
            Some(original) => table.by_secret.get(&original.secrets[0]),
            None => unchecked.and_then(|text| table.by_secret.get(&Secret::new(text))),
        };
        let key = key.ok_or(Fault::InvalidKey)?;
        Ok(Some(Arc::clone(&key.settings)))
    }

    /// Completes when a WebSocket session that was opened with this key, or without one, would be refused.
    pub(crate) async fn revoked(&self, opened_with: Option<&ApiKey>) {
        loop {
            // Subscribing before the check ensures that no reload is missed.
            let replaced = self.replaced();

            match self.current(opened_with, None) {
                Ok(Some(key)) if !key.allows_websockets() => return,
                Ok(_) => replaced.await,
                Err(_) => return,
            }
        }
    }

    /// Authenticates a request. Returns its key, `None` if authentication is off, or why it is refused.
    pub(crate) fn find(&self, headers: &HeaderMap) -> Result<Option<Key>, Fault> {
        if self.is_locked() {
            return Err(Fault::KeysMissing);
        }

        let table = self.table.load();
        if table.tenants.is_empty() {
            return Ok(None);
        }
        let key = presented_key(headers).and_then(|text| table.by_secret.get(&Secret::new(text)));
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
pub(crate) fn presented_key(headers: &HeaderMap) -> Option<&[u8]> {
    let bearer = headers.get(AUTHORIZATION).and_then(|value| {
        let (scheme, key) = value.as_bytes().split_at_checked("bearer ".len())?;
        scheme
            .eq_ignore_ascii_case(b"bearer ")
            .then(|| key.trim_ascii())
    });
    bearer.or_else(|| headers.get(API_KEY).map(|value| value.as_bytes()))
}
