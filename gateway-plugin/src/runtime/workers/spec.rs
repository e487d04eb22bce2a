//! [`WorkerSpec`]: id and address of a worker, written as `[ID=]URL`.

use std::fmt;

use covey_crdt::id::WorkerId;
use url::{Host, Url};

use crate::fleet::Role;

/// Default port on which a prefill worker of SGLang offers KV blocks.
const BOOTSTRAP_PORT: u16 = 8_998;

/// A text that does not describe a worker. Fault: the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidWorker {
    /// The text.
    pub given: String,
    /// Reason for rejecting it.
    pub why: String,
}

impl fmt::Display for InvalidWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is not a worker: {}", self.given, self.why)
    }
}

impl std::error::Error for InvalidWorker {}

/// A worker in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerSpec {
    /// ID in the mesh: the given one, or the canonical URL.
    pub id: WorkerId,
    /// Scheme, host, port and path prefix, without a slash at the end.
    pub url: String,
    /// Whether the ID was given.
    pub named: bool,
    /// Whether the URL is a loopback address.
    pub loopback: bool,
    /// Number of data-parallel ranks at the URL. This worker is one of them.
    pub ranks: u16,
    /// The part of a request that it processes.
    pub role: Role,
    /// Port on which a prefill worker of SGLang offers KV blocks.
    pub bootstrap_port: u16,
    /// Whether it gets no requests, for example because it is not ready. Its coverage stays.
    pub is_drained: bool,
}

impl WorkerSpec {
    /// Reads `[ID=]URL`.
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
        let url =
            Url::parse(text).map_err(|error| fault(format!("{error}; write http://HOST:PORT")))?;
        check(&url).map_err(|why| fault(why.to_owned()))?;
        let canonical = url.as_str().trim_end_matches('/').to_owned();
        if canonical.parse::<http::Uri>().is_err() {
            return Err(fault("the host name is invalid".to_owned()));
        }
        let named = id.is_some();
        let id = WorkerId::new(id.unwrap_or(&canonical), 0)
            .map_err(|error| fault(format!("id: {error}")))?;
        Ok(Self {
            id,
            named,
            loopback: is_loopback(&url),
            url: canonical,
            ranks: 1,
            role: Role::Both,
            bootstrap_port: BOOTSTRAP_PORT,
            is_drained: false,
        })
    }

    /// Returns the rank that requests have to contain; `None` if there is only one.
    #[must_use]
    pub fn sent_rank(&self) -> Option<u16> {
        (self.ranks > 1).then_some(self.id.rank())
    }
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

/// Returns whether a host name refers to this host.
#[must_use]
pub fn is_localhost(name: &str) -> bool {
    let name = name.trim_end_matches('.');
    name.eq_ignore_ascii_case("localhost") || name.to_ascii_lowercase().ends_with(".localhost")
}
