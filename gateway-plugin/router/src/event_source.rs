//! [`Source`]: the endpoints at which an engine offers its KV events.

use std::fmt;

/// Endpoints of the KV events of one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// Endpoint that publishes events.
    pub events: Endpoint,
    /// Endpoint that replays events, if there is one.
    pub replay: Option<Endpoint>,
    /// Prefix of the topics that are read; empty for all.
    pub topic: String,
}

impl Source {
    /// Returns the source with the same ports at the host of `url`.
    pub(crate) fn at_host_of(&self, url: &str) -> Option<Self> {
        let url = url::Url::parse(url).ok()?;
        let moved = |endpoint: &Endpoint| {
            let (_, port) = endpoint.authority.rsplit_once(':')?;
            Endpoint::parse(&format!("tcp://{}:{port}", url.host_str()?)).ok()
        };
        Some(Self {
            events: moved(&self.events)?,
            replay: self.replay.as_ref().and_then(moved),
            topic: self.topic.clone(),
        })
    }
}

/// Address of an engine's socket: `tcp://HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    authority: String,
}

impl Endpoint {
    /// Parses `tcp://HOST:PORT`.
    ///
    /// # Errors
    /// [`EndpointError`] for other schemes, invalid ports, and wildcards, which only engines can
    /// use.
    pub fn parse(text: &str) -> Result<Self, EndpointError> {
        let is_valid = |authority: &&str| {
            let Some((host, port)) = authority.rsplit_once(':') else {
                return false;
            };
            let is_host = !host.is_empty()
                && host != "*"
                && host.chars().all(|c| c.is_ascii_graphic() && c != '/');
            let is_bare_v6 = host.contains(':') && !(host.starts_with('[') && host.ends_with(']'));
            port.parse::<u16>().is_ok_and(|port| port > 0) && is_host && !is_bare_v6
        };
        let authority = text.strip_prefix("tcp://").filter(is_valid);
        let authority = authority.ok_or_else(|| EndpointError(text.chars().take(256).collect()))?;
        Ok(Self {
            authority: authority.to_owned(),
        })
    }

    /// Returns `HOST:PORT`.
    #[must_use]
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// Returns the endpoint of a data-parallel rank: the same host with a port that is higher by
    /// `rank`. `None` if there is no such port.
    ///
    /// Mirrors `offset_endpoint_port` in
    /// [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_events.py).
    #[must_use]
    pub fn of_rank(&self, rank: u16) -> Option<Self> {
        let (host, port) = self.authority.rsplit_once(':')?;
        let port = port.parse::<u16>().ok()?.checked_add(rank)?;
        Some(Self {
            authority: format!("{host}:{port}"),
        })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tcp://{}", self.authority)
    }
}

/// A text that is not an endpoint. Fault: the operator or the engine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an endpoint: use tcp://HOST:PORT, for example tcp://10.0.0.7:5557")]
pub struct EndpointError(String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_checked() {
        let wrong = [
            "10.0.0.7:5557",
            "tcp://*:5557",
            "tcp://host",
            "tcp://host:0",
            "tcp://host:70000",
            "ipc:///x",
            "tcp://::1:5",
        ];
        for wrong in wrong.into_iter().chain(["tcp://:5"]) {
            assert!(
                Endpoint::parse(wrong)
                    .expect_err(wrong)
                    .to_string()
                    .contains("tcp://HOST:PORT")
            );
        }
        let first = Endpoint::parse("tcp://[::1]:5557").expect("an endpoint");
        assert_eq!(
            first.of_rank(3).map(|at| at.to_string()).as_deref(),
            Some("tcp://[::1]:5560")
        );
        assert_eq!(
            Endpoint::parse("tcp://h:65535")
                .expect("an endpoint")
                .of_rank(1),
            None
        );
    }
}
