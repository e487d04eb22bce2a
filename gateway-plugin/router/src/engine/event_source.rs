//! [`KvEventSource`] holds the ZeroMQ endpoints at which an engine publishes its KV events.

use std::fmt;

/// One worker's KV event endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvEventSource {
    /// Endpoint that publishes events.
    pub events: Endpoint,
    /// The endpoint that replays missed events, if there is one.
    pub replay: Option<Endpoint>,
    /// The topic prefix to subscribe to, or empty for all topics.
    pub topic: String,
}

impl KvEventSource {
    /// Returns a copy with the same ports, but on the host of `url`.
    pub(crate) fn at_host_of(&self, url: &str) -> Option<Self> {
        let url = url::Url::parse(url).ok()?;
        let with_new_host = |endpoint: &Endpoint| {
            let (_, port) = endpoint.authority.rsplit_once(':')?;
            Endpoint::parse(&format!("tcp://{}:{port}", url.host_str()?)).ok()
        };

        Some(Self {
            events: with_new_host(&self.events)?,
            replay: self.replay.as_ref().and_then(with_new_host),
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
    /// Rejects other schemes, invalid ports, and the wildcard host `*`, which is valid only for binding.
    pub fn parse(text: &str) -> Result<Self, EndpointError> {
        /// The input may come from an engine, so the error quotes only this much of it.
        const QUOTED_CHARS_MAX: usize = 256;

        match text.strip_prefix("tcp://") {
            Some(authority) if Self::is_valid_authority(authority) => Ok(Self {
                authority: authority.to_owned(),
            }),
            Some(_) | None => Err(EndpointError(text.chars().take(QUOTED_CHARS_MAX).collect())),
        }
    }

    /// Returns whether `authority` is a `HOST:PORT` that can be connected to.
    fn is_valid_authority(authority: &str) -> bool {
        let Some((host, port)) = authority.rsplit_once(':') else {
            return false;
        };

        let is_valid_port = port.parse::<u16>().is_ok_and(|port| port > 0);
        let is_valid_host = !host.is_empty()
            && host != "*"
            && host
                .bytes()
                .all(|byte| byte.is_ascii_graphic() && byte != b'/');
        let is_unbracketed_ipv6 =
            host.contains(':') && !(host.starts_with('[') && host.ends_with(']'));

        is_valid_port && is_valid_host && !is_unbracketed_ipv6
    }

    /// Returns `HOST:PORT`.
    #[must_use]
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// Returns the endpoint of a data-parallel rank, by adding `rank` to the port. Returns `None` on overflow.
    ///
    /// Mirrors `offset_endpoint_port` in
    /// [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_events.py).
    #[must_use]
    pub fn for_rank(&self, rank: u16) -> Option<Self> {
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

/// An invalid endpoint, supplied by the operator or by an engine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid endpoint: use tcp://HOST:PORT, for example tcp://10.0.0.7:5557")]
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
            first.for_rank(3).map(|at| at.to_string()).as_deref(),
            Some("tcp://[::1]:5560")
        );
        assert_eq!(
            Endpoint::parse("tcp://h:65535")
                .expect("an endpoint")
                .for_rank(1),
            None
        );
    }
}
