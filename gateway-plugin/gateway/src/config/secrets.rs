//! Files with secrets: API keys of clients and workers, the token of operators, and certificates.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;

use axum::http::HeaderValue;
use covey::{Client, KeyLimits};
use covey_crdt::id::ModelName;
use covey_router::fleet::ModelCard;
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

/// A text that clients must know. Only its hash is kept, so that the time of a comparison reveals nothing.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Secret([u8; SHA256_OUTPUT_LEN]);

impl Secret {
    pub(crate) fn new(text: impl AsRef<[u8]>) -> Self {
        let hash = digest(&SHA256, text.as_ref());
        Self(hash.as_ref().try_into().expect("the length of SHA-256"))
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

/// An API key of clients, and its limits.
#[derive(Clone, Debug)]
pub struct ApiKey {
    /// Name in metrics and logs.
    pub name: String,
    /// The key.
    pub secret: Secret,
    /// Its limits for all gateways together.
    pub limits: KeyLimits,
    /// Its share of an overloaded pool.
    pub weight: f64,
    /// The models, adapters and aliases that it can use; `None` for all.
    pub models: Option<BTreeSet<String>>,
    /// The most urgent priority that its requests can claim, and their default.
    pub priority: i32,
    /// Whether its requests use no cached blocks of other keys, and others none of its blocks.
    pub is_isolated: bool,
    /// Whether it can send the commands in `allow_paths`.
    pub allows_commands: bool,
    /// Whether the gateway has no other key.
    pub is_alone: bool,
}

impl ApiKey {
    /// Returns the client for the router. The name identifies it, so a new secret keeps its stored responses.
    #[must_use]
    pub fn client(&self) -> Client {
        let mut client = Client::new(xxh3_64(self.name.as_bytes()));
        client.priority_min = self.priority;
        client.is_alone = self.is_alone;
        client.weight = self.weight;
        client
    }

    /// Returns whether it can use a model or an adapter. An alias in its list stands for its model.
    pub(crate) fn allows_model(&self, id: &str, aliases: &BTreeMap<String, ModelName>) -> bool {
        let is_it = |name: &String| {
            aliases
                .get(name)
                .map_or(name == id, |model| ModelCard::base(model).id() == id)
        };
        self.models
            .as_ref()
            .is_none_or(|models| models.iter().any(is_it))
    }

    /// Returns `false` if it has a rule that the messages of a WebSocket would evade, because the gateway does not read them.
    pub(crate) const fn allows_websockets(&self) -> bool {
        !self.is_isolated && self.models.is_none() && self.limits.tokens_per_minute.is_none()
    }

    /// Returns a hash of its secret and its settings, by which gateways compare their keys.
    pub(crate) fn fingerprint(&self) -> u64 {
        let Self {
            name,
            secret,
            limits,
            weight,
            models,
            priority,
            is_isolated,
            allows_commands,
            is_alone: _,
        } = self;
        let limits = [
            limits.requests_max,
            limits.requests_per_minute,
            limits.tokens_per_minute,
        ];
        xxh3_64(
            serde_json::json!([
                name,
                secret.0,
                limits,
                weight,
                models,
                priority,
                is_isolated,
                allows_commands
            ])
            .to_string()
            .as_bytes(),
        )
    }

    /// Returns the cache salt of a request with the salt `own`. It is derived from the secret, so all gateways have the
    /// same one, and other clients cannot guess it.
    pub(crate) fn cache_salt(&self, own: Option<&[u8]>) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.secret.0.as_ref());
        let tag = hmac::sign(&key, own.unwrap_or_default());
        tag.as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }
}

fn read(setting: &str, path: &Path) -> Result<String, ConfigError> {
    let text = std::fs::read_to_string(path);
    let text =
        text.map_err(|error| ConfigError::new(setting, format!("cannot read {path:?}: {error}")))?;
    let text = text.trim().to_owned();
    let is_valid = text.len() >= BYTES_MIN && text.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid {
        let problem = format!(
            "{path:?} must contain one line of at least {BYTES_MIN} letters, digits or signs: openssl rand -hex 24"
        );
        return Err(ConfigError::new(setting, problem));
    }
    Ok(text)
}

pub(super) fn api_keys(given: &[KeySettings]) -> Result<Vec<ApiKey>, ConfigError> {
    let (mut keys, mut names, mut secrets) = (Vec::new(), HashSet::new(), HashMap::new());
    for key in given {
        let error = |problem: &str| ConfigError::new("keys", format!("{:?}: {problem}", key.name));
        if covey_crdt::id::GatewayName::new(&key.name).is_err() {
            return Err(error("the name must not be empty or contain white space"));
        }
        if !names.insert(&key.name) {
            return Err(error("two keys have this name"));
        }
        if [
            key.max_requests,
            key.requests_per_minute,
            key.tokens_per_minute,
        ]
        .contains(&Some(0))
        {
            return Err(error(
                "max_requests, requests_per_minute and tokens_per_minute must be at least 1; omit one for no limit",
            ));
        }
        let weight = key.weight.unwrap_or(1.0);
        if !(0.01..=100.0).contains(&weight) {
            return Err(error(
                "the weight must be between 0.01 and 100; the default is 1",
            ));
        }
        if key
            .models
            .as_ref()
            .is_some_and(|it| it.is_empty() || it.iter().any(|name| name.contains('*')))
        {
            return Err(error(
                "`models` must list whole names, at least one; remove it to allow all models",
            ));
        }
        let secret = Secret::new(read("keys", &key.file)?);
        if let Some(other) = secrets.insert(secret.clone(), &key.name) {
            return Err(error(&format!("it is the same key as {other:?}")));
        }
        keys.push(ApiKey {
            name: key.name.clone(),
            secret,
            limits: KeyLimits {
                requests_max: key.max_requests.and_then(NonZeroU64::new),
                requests_per_minute: key.requests_per_minute.and_then(NonZeroU64::new),
                tokens_per_minute: key.tokens_per_minute.and_then(NonZeroU64::new),
            },
            weight,
            models: key.models.clone().map(BTreeSet::from_iter),
            priority: key.priority,
            is_isolated: key.isolate,
            allows_commands: key.allow_commands,
            is_alone: given.len() == 1,
        });
    }
    Ok(keys)
}

pub(super) fn admin_token(path: &Path) -> Result<Secret, ConfigError> {
    read("admin.token_file", path).map(|text| Secret::new(&text))
}

/// Returns the `Authorization` header for workers.
pub(super) fn authorization(setting: &str, path: &Path) -> Result<HeaderValue, ConfigError> {
    let key = read(setting, path)?;
    let mut value = HeaderValue::try_from(format!("Bearer {key}"))
        .expect("the key consists of graphic characters");
    value.set_sensitive(true);
    Ok(value)
}

/// Returns the TLS configuration of the port for clients.
pub(super) fn certificate(settings: &TlsSettings) -> Result<Arc<ServerConfig>, ConfigError> {
    let chain = CertificateDer::pem_file_iter(&settings.cert_file)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let error = |setting: &str, path: &Path, cause: &dyn fmt::Display| {
        ConfigError::new(
            setting,
            format!("{path:?} is not a PEM file with the needed content: {cause}"),
        )
    };
    let chain = chain.map_err(|cause| error("tls.cert_file", &settings.cert_file, &cause))?;
    let key = PrivateKeyDer::from_pem_file(&settings.key_file);
    let key = key.map_err(|cause| error("tls.key_file", &settings.key_file, &cause))?;
    server_config(chain, key)
}

fn server_config(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, ConfigError> {
    let builder =
        ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder
        .with_safe_default_protocol_versions()
        .expect("the provider supports these versions");
    let config = builder.with_no_client_auth().with_single_cert(chain, key);
    let mut config = config.map_err(|cause| {
        ConfigError::new("tls", format!("the certificate cannot be used: {cause}"))
    })?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Returns a TLS configuration with a new self-signed certificate.
pub(super) fn self_signed() -> Result<Arc<ServerConfig>, ConfigError> {
    let new = rcgen::generate_simple_self_signed(["covey-picker".to_owned()]);
    let new = new.map_err(|cause| {
        ConfigError::new("tls", format!("cannot create a certificate: {cause}"))
    })?;
    let key = PrivateKeyDer::try_from(new.signing_key.serialize_der());
    let key =
        key.map_err(|cause| ConfigError::new("tls", format!("cannot create a key: {cause}")))?;
    server_config(vec![new.cert.der().clone()], key)
}

/// Returns the TLS configuration for gRPC with the same certificate.
pub(super) fn grpc(config: &ServerConfig) -> Arc<ServerConfig> {
    let mut config = config.clone();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config)
}
