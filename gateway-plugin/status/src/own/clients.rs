//! [`ServedClients`] remembers who was recently served, to tell a locked-out client from a scanner.
//!
//! Both get status 401 or 404, but only the client's failures are an outage. The table holds hashes, never keys or
//! addresses, and evicts the least recently served entries (I9: memory is bounded).

use lru::LruCache;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// How long a client counts as recently served. A mistake made in a quiet night must still be noticed in the morning.
pub(crate) const SERVED_RETENTION_MS: u64 = 24 * 3_600_000;
/// The maximum number of entries. A client with one key, path and model takes five.
const ENTRIES_MAX: usize = 32_768;

/// Hashes that identify who sent a request, and what it asked for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Caller {
    /// The client's network address. It is also the `source` of a connection that fails before its first request.
    pub address: u64,
    /// Where the request came from, such as the client's address and user agent.
    pub source: u64,
    /// The API key that the request presented, whether or not it is valid.
    pub key: Option<u64>,
    /// The request's path.
    pub path: u64,
    /// The requested model, or `None` if the request was rejected before its body was parsed.
    pub model: Option<u64>,
}

impl Caller {
    /// Returns the table entry for this path and `model`, when requested by `client`.
    fn request_hash(&self, client: u64, model: Option<u64>) -> u64 {
        let combine = |seed, value: u64| xxh3_64_with_seed(&value.to_le_bytes(), seed);
        let on_path = combine(client, self.path);
        model.map_or(on_path, |model| combine(on_path, model))
    }
}

/// How closely a failed request resembles one that recently succeeded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Familiarity {
    /// Neither the request's key nor its source was recently served.
    #[default]
    Stranger,
    /// The source was recently served, but with another key, path or model.
    KnownSource,
    /// The tenant was recently served. Without authentication, the source was, on the same path and model.
    KnownClient,
}

/// A client's latest successful request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LastServed {
    /// A Unix time, so that another gateway can interpret it.
    pub(super) at_ms: u64,
    pub(super) pool: SmolStr,
    pub(super) tenant: Option<SmolStr>,
}

/// The clients that this gateway has recently served.
#[derive(Debug)]
pub struct ServedClients {
    served: LruCache<u64, LastServed>,
    /// Finds the tenant of a key that has been revoked. These hashes could confirm a guessed key, so peers never get them.
    tenants_by_key: LruCache<u64, u64>,
}

impl ServedClients {
    /// Records a successful request.
    pub(super) fn record(&mut self, caller: &Caller, served: &LastServed) {
        // Without authentication, clients send placeholder keys that do not identify them.
        let client = served.tenant.as_deref().map_or(caller.source, tenant_hash);
        if let Some(key) = caller.key
            && served.tenant.is_some()
        {
            put_bounded(&mut self.tenants_by_key, key, client);
        }

        self.insert(caller.request_hash(client, caller.model), served.clone());
        self.insert(caller.request_hash(client, None), served.clone());
        self.insert(client, served.clone());

        // Many tenants can share a source, so these entries name none.
        let anonymous = LastServed {
            tenant: None,
            ..served.clone()
        };
        self.insert(caller.address, anonymous.clone());
        self.insert(caller.source, anonymous);
    }

    /// Returns the recent success that resembles a request most closely, or `None` for a stranger.
    pub(super) fn find(
        &self,
        caller: &Caller,
        tenant: Option<&str>,
        now_ms: u64,
    ) -> Option<(Familiarity, &LastServed)> {
        if let Some(served) = self.find_same(caller, tenant, now_ms) {
            return Some((Familiarity::KnownClient, served));
        }
        // A scanner has no valid key, so a tenant's failures need no further proof.
        if let Some(served) = self
            .tenant_of(caller, tenant)
            .and_then(|tenant| self.lookup(tenant, now_ms))
        {
            return Some((Familiarity::KnownClient, served));
        }
        Some((
            Familiarity::KnownSource,
            self.lookup(caller.source, now_ms)?,
        ))
    }

    /// Returns whether the client was recently served on the same path and model.
    pub(super) fn has_served_same(
        &self,
        caller: &Caller,
        tenant: Option<&str>,
        now_ms: u64,
    ) -> bool {
        self.find_same(caller, tenant, now_ms).is_some()
    }

    fn find_same(&self, caller: &Caller, tenant: Option<&str>, now_ms: u64) -> Option<&LastServed> {
        let mut clients = self
            .tenant_of(caller, tenant)
            .into_iter()
            .chain([caller.source]);
        clients.find_map(|client| self.lookup(caller.request_hash(client, caller.model), now_ms))
    }

    /// Returns the hash of a request's tenant, or of the tenant that its key used to belong to.
    fn tenant_of(&self, caller: &Caller, tenant: Option<&str>) -> Option<u64> {
        let former_tenant = || self.tenants_by_key.peek(&caller.key?).copied();
        tenant.map(tenant_hash).or_else(former_tenant)
    }

    fn lookup(&self, hash: u64, now_ms: u64) -> Option<&LastServed> {
        let served = self.served.peek(&hash)?;
        (now_ms.saturating_sub(served.at_ms) < SERVED_RETENTION_MS).then_some(served)
    }

    /// Returns up to `count` entries for a peer that has just started, most recent first.
    #[must_use]
    pub fn export(&self, count: usize) -> Vec<(u64, LastServed)> {
        self.served
            .iter()
            .take(count)
            .map(|(hash, served)| (*hash, served.clone()))
            .collect()
    }

    /// Adds the entries that a peer has exported, unless this gateway knows of later successes.
    pub fn import(&mut self, entries: Vec<(u64, LastServed)>) {
        for (hash, served) in entries.into_iter().rev() {
            if self
                .served
                .peek(&hash)
                .is_none_or(|known| known.at_ms < served.at_ms)
            {
                self.insert(hash, served);
            }
        }
    }

    fn insert(&mut self, hash: u64, served: LastServed) {
        put_bounded(&mut self.served, hash, served);
    }
}

impl Default for ServedClients {
    fn default() -> Self {
        // A bounded `LruCache` would allocate its whole table at once.
        Self {
            served: LruCache::unbounded(),
            tenants_by_key: LruCache::unbounded(),
        }
    }
}

fn tenant_hash(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}

fn put_bounded<V>(table: &mut LruCache<u64, V>, hash: u64, value: V) {
    table.put(hash, value);
    if table.len() > ENTRIES_MAX {
        table.pop_lru();
    }
}
