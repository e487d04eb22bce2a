//! Loads credentials from files: tenant and worker API keys, the admin token, and TLS certificates.
//!
//! Each API key identifies one tenant, and carries that tenant's rate limits and permissions.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;

use axum::http::HeaderValue;
use covey::{RateLimits, Tenant};
use covey_crdt::id::ModelName;
use covey_router::workers::ModelCard;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use ring::hmac;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use xxhash_rust::xxh3::xxh3_64;

use super::error::ConfigError;
use super::settings::{KeySettings, TlsSettings};

/// Minimum length of keys and tokens, in bytes.
const BYTES_MIN: usize = 16;

/// A credential, stored only as its SHA-256 hash so that comparisons are safe from timing attacks.
#[derive(Clone, PartialEq, Eq, Hash)]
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
    /// The key.
    pub secret: Secret,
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

    /// Hashes the secret and settings, so that gateways can check that their keys match.
    pub(crate) fn fingerprint(&self) -> u64 {
        // Destructuring makes a newly added field a compile error here.
        let Self {
            name,
            secret,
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

        // Gateways of the previous release compare this hash, and know only whether isolation is required. The keys
        // that share the cache are reported as a separate setting.
        let requires_isolation = *isolate == Isolate::Required;

        xxh3_64(
            serde_json::json!([
                name,
                secret.0,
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
    /// can be absent. The HMAC is keyed by the secret, so all gateways agree on the result and no tenant can guess it.
    pub(crate) fn cache_salt(&self, tenant_name: &[u8], request_salt: Option<&[u8]>) -> String {
        let mut key = hmac::Key::new(hmac::HMAC_SHA256, self.secret.0.as_ref());
        if !tenant_name.is_empty() {
            // Each name gets its own HMAC key, so that no request salt can imitate a name.
            let material = [self.secret.0.as_ref(), tenant_name].concat();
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

/// Reads a key or token from a file, and checks that it is long enough and consists of printable ASCII.
fn read_credential(setting: &str, path: &Path) -> Result<String, ConfigError> {
    let text = std::fs::read_to_string(path);
    let text =
        text.map_err(|error| ConfigError::new(setting, format!("cannot read {path:?}: {error}")))?;
    let text = text.trim().to_owned();

    let is_valid = text.len() >= BYTES_MIN && text.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid {
        let problem = format!(
            "{path:?} must contain one line of at least {BYTES_MIN} letters, digits or symbols: openssl rand -hex 24"
        );
        return Err(ConfigError::new(setting, problem));
    }
    Ok(text)
}

/// Validates the `[[keys]]` entries and loads their secrets. Names and secrets must be unique.
pub(super) fn api_keys(entries: &[KeySettings]) -> Result<Vec<ApiKey>, ConfigError> {
    let mut keys = Vec::new();
    let mut names = HashSet::new();
    let mut names_by_secret = HashMap::new();

    for key in entries {
        let error = |problem: &str| ConfigError::new("keys", format!("{:?}: {problem}", key.name));
        if covey_crdt::id::GatewayName::new(&key.name).is_err() {
            return Err(error("the name must not be empty or contain white space"));
        }
        if !names.insert(&key.name) {
            return Err(error("two keys have this name"));
        }
        check_key_limits(key).map_err(error)?;

        let secret = Secret::new(read_credential("keys", &key.file)?);
        if let Some(other) = names_by_secret.insert(secret.clone(), &key.name) {
            return Err(error(&format!(
                "the file contains the same key as {other:?}"
            )));
        }

        keys.push(ApiKey {
            name: key.name.clone(),
            secret,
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

pub(super) fn admin_token(path: &Path) -> Result<Secret, ConfigError> {
    read_credential("admin.token_file", path).map(|text| Secret::new(&text))
}

/// Returns the `Authorization` header for workers.
pub(super) fn authorization(setting: &str, path: &Path) -> Result<HeaderValue, ConfigError> {
    let key = read_credential(setting, path)?;
    let mut value = HeaderValue::try_from(format!("Bearer {key}"))
        .expect("the key should contain only printable ASCII characters");
    value.set_sensitive(true);
    Ok(value)
}

/// Loads the certificate chain and private key for the client port.
pub(super) fn certificate(settings: &TlsSettings) -> Result<Arc<ServerConfig>, ConfigError> {
    let chain = CertificateDer::pem_file_iter(&settings.cert_file)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(|cause| pem_error("tls.cert_file", &settings.cert_file, &cause))?;
    let key = PrivateKeyDer::from_pem_file(&settings.key_file)
        .map_err(|cause| pem_error("tls.key_file", &settings.key_file, &cause))?;
    server_config(chain, key)
}

fn pem_error(setting: &str, path: &Path, cause: &dyn fmt::Display) -> ConfigError {
    let problem = format!("{path:?} is not a PEM file with the expected content: {cause}");
    ConfigError::new(setting, problem)
}

/// Builds a TLS server configuration that offers HTTP/2 and HTTP/1.1 through ALPN.
fn server_config(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, ConfigError> {
    #[expect(deprecated, reason = "see rustls in the workspace's Cargo.toml")]
    let provider = rustls::crypto::ring::default_provider();
    let builder = ServerConfig::builder_with_provider(Arc::new(provider));
    let builder = builder
        .with_safe_default_protocol_versions()
        .expect("the crypto provider should support these TLS versions");

    let config = builder.with_no_client_auth().with_single_cert(chain, key);
    let mut config = config.map_err(|cause| {
        ConfigError::new("tls", format!("the certificate cannot be used: {cause}"))
    })?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Returns a TLS configuration with a new self-signed certificate.
pub(super) fn self_signed() -> Result<Arc<ServerConfig>, ConfigError> {
    let generated =
        rcgen::generate_simple_self_signed(["covey-picker".to_owned()]).map_err(|cause| {
            ConfigError::new("tls", format!("cannot create a certificate: {cause}"))
        })?;
    let key = PrivateKeyDer::try_from(generated.signing_key.serialize_der())
        .map_err(|cause| ConfigError::new("tls", format!("cannot create a key: {cause}")))?;
    server_config(vec![generated.cert.der().clone()], key)
}

/// Returns a copy of a TLS configuration that only offers HTTP/2, as gRPC requires.
pub(super) fn grpc(config: &ServerConfig) -> Arc<ServerConfig> {
    let mut config = config.clone();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config)
}
