//! [`ApiKey`] is one tenant: its valid keys, its cache salt, its rate limits and its permissions.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::num::NonZeroU64;

use covey::{RateLimits, Tenant};
use covey_crdt::id::ModelName;
use covey_router::workers::ModelCard;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use ring::hmac;
use xxhash_rust::xxh3::xxh3_64;

use super::error::ConfigError;
use super::settings::KeySettings;

/// A credential, stored only as its SHA-256 hash so that comparisons are safe from timing attacks.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Secret([u8; SHA256_OUTPUT_LEN]);

impl Secret {
    pub(crate) fn new(text: impl AsRef<[u8]>) -> Self {
        let hash = digest(&SHA256, text.as_ref());
        Self(
            hash.as_ref()
                .try_into()
                .expect("a SHA-256 digest should have 32 bytes"),
        )
    }

    /// Returns whether the text is the secret.
    #[must_use]
    pub fn matches(&self, text: &[u8]) -> bool {
        *self == Self::new(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// How strictly a key's cached prompts are kept apart from those of other tenants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolate {
    /// `isolate = false`: the tenant shares the cache.
    Never,
    /// The default: if there are other tenants, the tenant is isolated as far as the engine allows, and always served.
    WherePossible,
    /// `isolate = true`: a request is refused unless its engine honors the cache salt.
    Required,
}

/// A tenant's API key, rate limits and permissions.
#[derive(Clone, Debug)]
pub struct ApiKey {
    /// Name in metrics and logs.
    pub name: String,
    /// The valid keys, of which there are several during a rotation.
    pub secrets: Vec<Secret>,
    /// The first key in the tenant's file, even if it is revoked. All gateways derive the tenant's cache salts from it.
    pub(crate) salt_key: Secret,
    /// Rate and concurrency limits, across all gateways.
    pub limits: RateLimits,
    /// The tenant's weight in fair queueing.
    pub weight: f64,
    /// The models, adapters and aliases that the tenant may use, or `None` for all.
    pub models: Option<BTreeSet<String>>,
    /// The tenant's default priority, and the most urgent one it may request.
    pub priority: i32,
    /// Whether the tenant shares cached KV blocks with other tenants.
    pub isolate: Isolate,
    /// Whether the tenant may send the engine commands in `allow_paths`.
    pub allows_commands: bool,
    /// Whether the key may name tenants.
    pub is_trusted_proxy: bool,
    /// Whether this is the gateway's only key.
    pub is_only_key: bool,
}

impl ApiKey {
    /// Returns the tenant as the router sees it. Its ID is derived from the name, so the tenant keeps access to its
    /// stored responses when the secret is rotated.
    #[must_use]
    pub fn tenant(&self) -> Tenant {
        let mut tenant = Tenant::new(xxh3_64(self.name.as_bytes()));
        tenant.priority_min = self.priority;
        tenant.is_single_tenant = self.is_only_key;
        tenant.weight = self.weight;
        tenant
    }

    /// Returns whether the tenant may use a model or adapter. Allowing an alias allows the model it points to.
    pub(crate) fn allows_model(&self, id: &str, aliases: &BTreeMap<String, ModelName>) -> bool {
        let Some(allowed) = &self.models else {
            return true;
        };

        allowed.iter().any(|name| match aliases.get(name) {
            Some(model) => ModelCard::base(model).id() == id,
            None => name == id,
        })
    }

    /// Returns whether the key's requests are isolated. `names_tenants` says that several named tenants use the key.
    pub(crate) const fn is_isolated(&self, names_tenants: bool) -> bool {
        match self.isolate {
            Isolate::Never => false,
            Isolate::WherePossible => !self.is_only_key || names_tenants,
            Isolate::Required => true,
        }
    }

    /// Returns whether the tenant may open WebSockets. The gateway does not inspect their messages, so it could not
    /// enforce isolation, a model allowlist or a token rate limit.
    pub(crate) fn allows_websockets(&self) -> bool {
        self.isolate != Isolate::Required
            && self.models.is_none()
            && self.limits.tokens_per_minute.is_none()
    }

    /// Hashes the keys and settings, so that gateways can check that their keys match.
    pub(crate) fn fingerprint(&self) -> u64 {
        // Destructuring makes a newly added field a compile error here.
        let Self {
            name,
            secrets,
            salt_key,
            limits,
            weight,
            models,
            priority,
            isolate,
            allows_commands,
            is_trusted_proxy,
            is_only_key: _,
        } = self;
        let limits = [
            limits.requests_max,
            limits.requests_per_minute,
            limits.tokens_per_minute,
        ];

        // Gateways of the previous release compare this hash, and know only whether isolation is required. The settings
        // report has `keys.isolate` in full.
        let requires_isolation = *isolate == Isolate::Required;

        let sorted: BTreeSet<_> = secrets.iter().map(|secret| secret.0).collect();
        let mut secret_bytes = Vec::from_iter(sorted.into_iter().flatten());
        if secrets != std::slice::from_ref(salt_key) {
            secret_bytes.extend(salt_key.0);
        }

        xxh3_64(
            serde_json::json!([
                name,
                secret_bytes,
                limits,
                weight,
                models,
                priority,
                requires_isolation,
                allows_commands,
                is_trusted_proxy
            ])
            .to_string()
            .as_bytes(),
        )
    }

    /// Derives a tenant's cache salt as an HMAC of its name within the key and of the JSON salt in the request. Both
    /// can be absent. All gateways agree on the result, and no other tenant can guess it.
    pub(crate) fn cache_salt(&self, tenant_name: &[u8], request_salt: Option<&[u8]>) -> String {
        let mut key = hmac::Key::new(hmac::HMAC_SHA256, self.salt_key.0.as_ref());
        if !tenant_name.is_empty() {
            // Each name gets its own HMAC key, so that no request salt can imitate a name.
            let material = [self.salt_key.0.as_ref(), tenant_name].concat();
            key = hmac::Key::new(hmac::HMAC_SHA256, &material);
        }
        let tag = hmac::sign(&key, request_salt.unwrap_or_default());

        let mut salt = String::with_capacity(2 * SHA256_OUTPUT_LEN);
        for byte in tag.as_ref() {
            let digits = [byte >> 4, byte & 0xf].map(|digit| char::from_digit(digit.into(), 16));
            salt.extend(digits.into_iter().flatten());
        }
        salt
    }
}

/// Validates the `[[keys]]` entries. The tenants have no valid keys until their files are read.
pub(super) fn api_keys(entries: &[KeySettings]) -> Result<Vec<ApiKey>, ConfigError> {
    let mut keys = Vec::new();
    let mut names = HashSet::new();

    for key in entries {
        let error = |problem: &str| ConfigError::new("keys", format!("{:?}: {problem}", key.name));
        if covey_crdt::id::GatewayName::new(&key.name).is_err() {
            return Err(error("the name must not be empty or contain white space"));
        }
        if !names.insert(&key.name) {
            return Err(error(
                "two keys have this name; to give a tenant several keys, put one on each line of its file",
            ));
        }
        check_key_limits(key).map_err(error)?;

        keys.push(ApiKey {
            name: key.name.clone(),
            secrets: Vec::new(),
            salt_key: Secret::default(),
            limits: RateLimits {
                requests_max: key.max_requests.and_then(NonZeroU64::new),
                requests_per_minute: key.requests_per_minute.and_then(NonZeroU64::new),
                tokens_per_minute: key.tokens_per_minute.and_then(NonZeroU64::new),
            },
            weight: key.weight.unwrap_or(1.0),
            models: key.models.clone().map(BTreeSet::from_iter),
            priority: key.priority,
            isolate: match key.isolate {
                Some(false) => Isolate::Never,
                None => Isolate::WherePossible,
                Some(true) => Isolate::Required,
            },
            allows_commands: key.allow_commands,
            is_trusted_proxy: key.trusted_proxy,
            is_only_key: entries.len() == 1,
        });
    }
    Ok(keys)
}

/// Validates a key's rate limits, weight and model allowlist.
fn check_key_limits(key: &KeySettings) -> Result<(), &'static str> {
    let limits = [
        key.max_requests,
        key.requests_per_minute,
        key.tokens_per_minute,
    ];
    if limits.contains(&Some(0)) {
        return Err(
            "max_requests, requests_per_minute and tokens_per_minute must be at least 1; omit one for no limit",
        );
    }

    if let Some(weight) = key.weight
        && !(0.01..=100.0).contains(&weight)
    {
        return Err("the weight must be between 0.01 and 100; the default is 1");
    }

    if let Some(models) = &key.models
        && (models.is_empty() || models.iter().any(|name| name.contains('*')))
    {
        return Err(
            "`models` must list at least one name, without wildcards; remove it to allow all models",
        );
    }
    Ok(())
}
