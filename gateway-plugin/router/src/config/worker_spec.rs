//! [`WorkerSpec`] holds one worker's settings. Only the URL is required, because the rest can be discovered.

use covey_crdt::id::{ModelName, WorkerId, ZoneName};
use http::{HeaderValue, Uri};
use serde::{Deserialize, Serialize};
use url::{Host, Url};

use crate::engine::KvEventSource;

/// Default of SGLang's `--disaggregation-bootstrap-port`.
const BOOTSTRAP_PORT: u16 = 8_998;

/// A worker in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerSpec {
    /// The worker's ID in the mesh. Defaults to the canonical URL.
    pub id: WorkerId,
    /// The base URL, without a trailing slash. Empty if only other gateways list the worker.
    pub url: String,
    /// Whether the ID was set explicitly.
    pub named: bool,
    /// Whether the URL is a loopback address.
    pub loopback: bool,
    /// Number of data-parallel ranks at the URL. This worker is one of them.
    pub ranks: u16,
    /// The worker's zone. Without one, the worker is local to every gateway that lists it.
    pub zone: Option<ZoneName>,
    /// The worker's role in prefill/decode (P/D) disaggregation.
    pub role: Role,
    /// The port on which an SGLang prefill worker offers KV blocks.
    pub bootstrap_port: u16,
    /// Whether the worker gets no requests, for example because it is not ready. Its cached prefixes are remembered.
    pub is_drained: bool,
    /// Overrides the models that the worker reports, unless empty.
    pub models: Vec<ModelName>,
    /// Overrides the LoRA adapters of the worker's first model, unless empty.
    pub adapters: Vec<ModelName>,
    /// Overrides the reported context length, in tokens.
    pub context_tokens: Option<u64>,
    /// Overrides the reported size of the cache in host memory or on disk, in tokens.
    pub offload_tokens: Option<u64>,
    /// Overrides the reported or estimated number of requests that the worker runs concurrently.
    pub slots: Option<u32>,
    /// Overrides [`Config::worker_authorization`](crate::Config::worker_authorization). The value is never replicated,
    /// so other gateways do not get it when a worker is added at run time.
    pub authorization: Option<HeaderValue>,
    /// Overrides the KV event endpoints that the worker advertises.
    pub events: Option<KvEventSource>,
    /// Whether an embedding gateway reports on the worker, so that Covey must not contact it.
    #[doc(hidden)]
    pub is_hosted: bool,
}

impl WorkerSpec {
    /// Creates a worker without an address, for gateways that contact their workers themselves.
    #[must_use]
    pub const fn new(id: WorkerId) -> Self {
        Self {
            id,
            url: String::new(),
            named: true,
            loopback: false,
            ranks: 1,
            zone: None,
            role: Role::Both,
            bootstrap_port: BOOTSTRAP_PORT,
            is_drained: false,
            models: Vec::new(),
            adapters: Vec::new(),
            context_tokens: None,
            offload_tokens: None,
            slots: None,
            authorization: None,
            events: None,
            is_hosted: false,
        }
    }

    /// Parses `[ID=]URL`. A trailing `/v1` is removed from the URL.
    ///
    /// # Errors
    /// Returns [`InvalidWorker`] if the URL or the ID is invalid.
    pub fn parse(given: &str) -> Result<Self, InvalidWorker> {
        let invalid = |reason: String| InvalidWorker {
            given: given.to_owned(),
            reason,
        };

        // An `=` after the scheme belongs to the URL.
        let (id, url_text) = match given.split_once('=') {
            Some((id, url_text)) if !id.contains("://") => (Some(id.trim()), url_text.trim()),
            Some(_) | None => (None, given.trim()),
        };
        let mut url = Url::parse(url_text)
            .map_err(|error| invalid(format!("{error}; expected http://HOST:PORT")))?;
        validate_url(&url).map_err(|reason| invalid(reason.to_owned()))?;

        // Operators often copy the base URL of an OpenAI client, which ends in `/v1`. Request paths already include it.
        let without_v1 = url.path().trim_end_matches('/').strip_suffix("/v1");
        if let Some(prefix) = without_v1.map(str::to_owned) {
            url.set_path(&prefix);
        }

        let canonical = url.as_str().trim_end_matches('/').to_owned();
        if canonical.parse::<Uri>().is_err() {
            return Err(invalid("the host name is invalid".to_owned()));
        }

        let named = id.is_some();
        let id = WorkerId::new(id.unwrap_or(&canonical), 0)
            .map_err(|error| invalid(format!("id: {error}")))?;

        Ok(Self {
            named,
            loopback: is_loopback(&url),
            url: canonical,
            ..Self::new(id)
        })
    }

    /// Returns the data-parallel rank that requests must specify, or `None` if the engine has only one.
    #[must_use]
    pub fn rank(&self) -> Option<u16> {
        (self.ranks > 1).then_some(self.id.rank())
    }

    /// Returns the URI of a path at the worker. `path` can contain a query.
    ///
    /// # Errors
    /// If the path is invalid, or the URI is longer than 64 KiB.
    pub fn uri(&self, path: &str) -> Result<Uri, http::uri::InvalidUri> {
        Uri::try_from([&self.url, path].concat())
    }
}

/// The phases of a request that a worker runs.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// Runs both prefill and decode.
    #[default]
    Both,
    /// Runs only the prefill. A decode worker receives the KV blocks and generates the response.
    Prefill,
    /// Generates the response, and prefills prompts that are too short to be worth a KV transfer.
    Decode,
    /// Encodes images, audio and video for a prefill worker.
    Encode,
}

impl Role {
    /// Returns whether the worker generates responses. The client's request is sent to such a worker.
    #[must_use]
    pub const fn generates(self) -> bool {
        matches!(self, Self::Both | Self::Decode)
    }

    /// Returns the name used in settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// An invalid worker specification, which the operator has to fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{given:?} is not a valid worker: {reason}")]
pub struct InvalidWorker {
    /// The rejected input.
    pub given: String,
    /// Why the input was rejected.
    pub reason: String,
}

/// Checks that `url` can serve as a worker's base URL, and returns a message for the operator if not.
fn validate_url(url: &Url) -> Result<(), &'static str> {
    if !matches!(url.scheme(), "http" | "https") {
        return Err("the scheme must be http or https");
    }
    if !url.has_host() {
        return Err("the host is missing");
    }

    if !url.username().is_empty() || url.password().is_some() {
        return Err(
            "the URL must not contain a user name or password; clients' Authorization headers are passed through",
        );
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err("the URL must not contain a query or fragment");
    }

    if matches!(url.host(), Some(Host::Ipv4(ip)) if ip.is_unspecified())
        || matches!(url.host(), Some(Host::Ipv6(ip)) if ip.is_unspecified())
    {
        return Err("the host must not be a wildcard address");
    }

    Ok(())
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(ip)) => ip.is_loopback(),
        Some(Host::Ipv6(ip)) => ip.is_loopback(),
        Some(Host::Domain(name)) => is_localhost(name),
        None => false,
    }
}

/// Returns whether a host name refers to this host ([RFC 6761](https://www.rfc-editor.org/rfc/rfc6761#section-6.3)).
#[must_use]
pub fn is_localhost(name: &str) -> bool {
    let name = name.trim_end_matches('.');
    name.eq_ignore_ascii_case("localhost") || name.to_ascii_lowercase().ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_url_of_an_openai_client_names_the_same_worker() {
        let url = |text| WorkerSpec::parse(text).expect("a worker").url;
        for text in [
            "http://h:1",
            "http://h:1/",
            "http://h:1/v1",
            "http://h:1/v1/",
        ] {
            assert_eq!(url(text), "http://h:1");
        }
        assert_eq!(url("http://h:1/llama/v1"), "http://h:1/llama");
        assert_eq!(url("http://v1"), "http://v1");
        assert_eq!(url("http://h:1/dev1"), "http://h:1/dev1");
    }
}
