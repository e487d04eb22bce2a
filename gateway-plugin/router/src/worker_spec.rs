//! [`WorkerSpec`]: the settings of one worker. Only its URL is required, because workers describe themselves.

use covey_crdt::id::{ModelName, WorkerId};
use http::{HeaderValue, Uri};
use serde::Deserialize;
use url::{Host, Url};

use crate::event_source::Source;

/// Default of SGLang's `--disaggregation-bootstrap-port`.
const BOOTSTRAP_PORT: u16 = 8_998;

/// A worker in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerSpec {
    /// ID in the mesh: the given one, or the canonical URL.
    pub id: WorkerId,
    /// Scheme, host, port and path prefix, without a slash at the end. Empty if only other gateways list the worker.
    pub url: String,
    /// Whether the ID was given.
    pub named: bool,
    /// Whether the URL is a loopback address.
    pub loopback: bool,
    /// Number of data-parallel ranks at the URL. This worker is one of them.
    pub ranks: u16,
    /// The part of a request that it computes.
    pub role: Role,
    /// Port on which a prefill worker of SGLang offers KV blocks.
    pub bootstrap_port: u16,
    /// Whether it gets no requests, for example because it is not ready. Its coverage stays.
    pub is_drained: bool,
    /// Its models, instead of those that it reports. Empty: no override.
    pub models: Vec<ModelName>,
    /// LoRA adapters of its first model, instead of those that it reports. Empty: no override.
    pub adapters: Vec<ModelName>,
    /// Its context length in tokens, instead of the one that it reports.
    pub context_tokens: Option<u64>,
    /// Tokens that it caches in host memory or on disk, instead of those that it reports.
    pub offload_tokens: Option<u64>,
    /// Number of requests that it runs at the same time, instead of the reported or estimated one.
    pub slots: Option<u32>,
    /// Its `Authorization` header, instead of [`Config::worker_authorization`](crate::Config::worker_authorization).
    /// It never leaves this gateway, so other gateways lack it for a worker that is added at run time.
    pub authorization: Option<HeaderValue>,
    /// Endpoints of its KV events, instead of those that it reports.
    pub events: Option<Source>,
}

impl WorkerSpec {
    /// Creates the settings of a worker without an address, for drivers that send no requests, such as the simulator.
    #[must_use]
    pub const fn new(id: WorkerId) -> Self {
        Self {
            id,
            url: String::new(),
            named: true,
            loopback: false,
            ranks: 1,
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
        }
    }

    /// Reads `[ID=]URL`. A path that ends in `/v1` is shortened by it.
    ///
    /// # Errors
    /// [`InvalidWorker`] with the reason.
    pub fn parse(given: &str) -> Result<Self, InvalidWorker> {
        let fault = |why: String| InvalidWorker {
            given: given.to_owned(),
            why,
        };
        let (id, text) = match given.split_once('=') {
            Some((id, text)) if !id.contains("://") => (Some(id.trim()), text.trim()),
            Some(_) | None => (None, given.trim()),
        };
        let mut url =
            Url::parse(text).map_err(|error| fault(format!("{error}; write http://HOST:PORT")))?;
        check(&url).map_err(|why| fault(why.to_owned()))?;
        // OpenAI's clients take a base URL with `/v1`, so operators copy it. The paths of requests contain it already.
        if let Some(prefix) = url
            .path()
            .trim_end_matches('/')
            .strip_suffix("/v1")
            .map(str::to_owned)
        {
            url.set_path(&prefix);
        }
        let canonical = url.as_str().trim_end_matches('/').to_owned();
        if canonical.parse::<Uri>().is_err() {
            return Err(fault("the host name is invalid".to_owned()));
        }
        let named = id.is_some();
        let id = WorkerId::new(id.unwrap_or(&canonical), 0)
            .map_err(|error| fault(format!("id: {error}")))?;
        Ok(Self {
            named,
            loopback: is_loopback(&url),
            url: canonical,
            ..Self::new(id)
        })
    }

    /// Returns the data-parallel rank that requests have to name; `None` if the engine has only one.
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

/// The part of a request that a worker computes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// The prompt and the response.
    #[default]
    Both,
    /// The prompt. A decode worker receives the KV blocks and generates the response.
    Prefill,
    /// The response, and prompts that are too short for a transfer.
    Decode,
    /// Images, audio and video, for a prefill worker.
    Encode,
}

impl Role {
    /// Returns whether the worker generates responses. The client's request is sent to such a worker.
    #[must_use]
    pub const fn generates(self) -> bool {
        matches!(self, Self::Both | Self::Decode)
    }

    /// Returns the name in settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A text that does not describe a worker. Fault: the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{given:?} is not a worker: {why}")]
pub struct InvalidWorker {
    /// The text.
    pub given: String,
    /// Reason for rejecting it.
    pub why: String,
}

fn check(url: &Url) -> Result<(), &'static str> {
    if !matches!(url.scheme(), "http" | "https") {
        return Err("the scheme must be http or https");
    }
    if !url.has_host() {
        return Err("the host is missing");
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(
            "it must not contain a user name or password; clients' Authorization headers are passed through",
        );
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err("it must not contain a query or fragment");
    }
    if matches!(url.host(), Some(Host::Ipv4(ip)) if ip.is_unspecified())
        || matches!(url.host(), Some(Host::Ipv6(ip)) if ip.is_unspecified())
    {
        return Err("a wildcard address cannot be connected to");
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
