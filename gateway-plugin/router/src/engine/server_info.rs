//! [`ServerInfo`] holds what an engine reports about itself, such as its KV event endpoints and cache size. The routes
//! that provide it depend on the [`EngineKind`].
//!
//! Only port numbers are taken from the response. The host always comes from the worker's URL, so a worker cannot make
//! the gateway connect to another host.

use std::collections::BTreeMap;

use serde_json::Value;
use url::Url;

use super::EngineKind;
use super::capacity::Offload;
use super::event_source::{Endpoint, KvEventSource};

/// Maximum number of data-parallel ranks.
pub(super) const RANKS_MAX: u16 = 1_024;
/// The longest accepted KV event topic, in bytes.
const TOPIC_BYTES_MAX: usize = 256;

/// What an engine reports about its events, its cache and its limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerInfo {
    /// The engine kind, if the response reveals it.
    pub engine: Option<&'static EngineKind>,
    /// The KV event endpoints per data-parallel rank, or `None` for a rank without a usable endpoint.
    pub(super) sources: BTreeMap<u16, Option<KvEventSource>>,
    /// Cache size of one rank, and the number of ranks.
    pub(super) capacity: Option<(u64, u16)>,
    /// The block size of the KV events, in tokens.
    pub block_tokens: Option<u32>,
    /// The offloading tier.
    pub offload: Offload,
    /// The number of requests that the engine runs concurrently.
    pub slots: Option<u32>,
    /// The context length in tokens, which covers both prompt and output.
    pub context_tokens: Option<u64>,
}

/// A route at which engines of one kind describe themselves.
#[derive(Debug)]
pub struct InfoRoute {
    /// The path of a GET request.
    pub path: &'static str,
    /// What the route provides. Some routes are expensive, so they are requested only when this is needed.
    pub purpose: Purpose,
    /// Parses the response, given the worker's URL. Returns `None` if the format is not recognized.
    pub read: fn(&Value, &str) -> Option<ServerInfo>,
}

/// What the response of an [`InfoRoute`] is needed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The endpoints of KV events.
    Events,
    /// The KV event endpoints, the version that matching the events needs, and the cache size if the metrics lack it.
    EventsAndCapacity,
    /// The kind, the slots or the context length.
    Description,
}

impl ServerInfo {
    /// Returns the number of ranks that publish events.
    pub fn ranks(&self) -> usize {
        self.sources.len()
    }

    /// Returns the number of data-parallel ranks, if the engine states more than one.
    pub(crate) fn engine_ranks(&self) -> Option<u16> {
        let with_capacity = self.capacity.map_or(0, |(_, ranks)| ranks.into());
        several_ranks(self.ranks().max(with_capacity))
    }

    /// Returns the KV event endpoints of a data-parallel rank. Pass `None` if the gateway does not choose the rank.
    pub fn events(&self, rank: Option<u16>) -> Option<KvEventSource> {
        match rank {
            Some(rank) => self.sources.get(&rank)?.clone(),
            // Behind an external load balancer, a server lists only its own rank, with any number.
            None if self.ranks() == 1 => self.sources.values().next()?.clone(),
            // The engine chooses the rank itself, so no single rank's events describe the worker's cache.
            None => None,
        }
    }

    /// Returns the cache size of one rank, or that of all ranks together for `None`.
    pub fn capacity_tokens(&self, rank: Option<u16>) -> Option<u64> {
        let (tokens, ranks) = self.capacity?;
        Some(if rank.is_some() {
            tokens
        } else {
            tokens.saturating_mul(ranks.into())
        })
    }
}

/// Returns `ranks` if it means that the engine is data-parallel.
pub(super) fn several_ranks(ranks: usize) -> Option<u16> {
    u16::try_from(ranks).ok().filter(|ranks| *ranks > 1)
}

pub(super) fn positive(value: &Value) -> Option<u64> {
    value.as_u64().filter(|number| *number > 0)
}

/// Builds a KV event source on the host of `url`. Returns `None` if the URL, event port or topic is invalid.
pub(super) fn event_source(
    url: &str,
    events_port: u16,
    replay_port: Option<u16>,
    topic: &Value,
) -> Option<KvEventSource> {
    let url = Url::parse(url).ok()?;
    let endpoint = |port: u16| Endpoint::parse(&format!("tcp://{}:{port}", url.host_str()?)).ok();

    let topic = topic.as_str().unwrap_or_default();
    if topic.len() > TOPIC_BYTES_MAX {
        return None;
    }

    Some(KvEventSource {
        events: endpoint(events_port)?,
        replay: replay_port.and_then(endpoint),
        topic: topic.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::{SGLANG, VLLM};

    const URL: &str = "http://[fd00::7]:8000/llama";

    fn shown(info: &ServerInfo, rank: Option<u16>) -> Option<String> {
        let source = info.events(rank)?;
        let replay = source
            .replay
            .map(|replay| replay.to_string())
            .unwrap_or_default();
        Some(format!("{} {replay} {}", source.events, source.topic))
    }

    fn vllm(document: &Value) -> Option<ServerInfo> {
        (VLLM.info_routes[0].read)(document, URL)
    }

    #[test]
    fn a_worker_cannot_name_another_host() {
        let info = vllm(&json!({
            "0": {"publisher": "zmq", "endpoint": "tcp://*:5557", "replay_endpoint": "tcp://*:5567", "topic": "kv"},
            "1": {"publisher": "zmq", "endpoint": "tcp://169.254.169.254:5558", "replay_endpoint": null},
            "2": {"publisher": "zmq", "endpoint": "ipc:///run/events:1"},
            "3": {"publisher": "zmq", "endpoint": "tcp://*:0"},
            "4": {"enable_kv_cache_events": false, "endpoint": "tcp://*:5561"},
        }))
        .expect("vLLM's format");
        assert_eq!(
            shown(&info, Some(0)).as_deref(),
            Some("tcp://[fd00::7]:5557 tcp://[fd00::7]:5567 kv")
        );
        assert_eq!(
            shown(&info, Some(1)).as_deref(),
            Some("tcp://[fd00::7]:5558  ")
        );
        assert!((2..6).all(|rank| info.events(Some(rank)).is_none()));
        assert_eq!(
            info.events(None),
            None,
            "one rank does not describe the engine"
        );
    }

    #[test]
    fn a_single_rank_can_have_any_number() {
        let info = vllm(&json!({"3": {"endpoint": "tcp://*:5560"}})).expect("vLLM's format");
        assert_eq!(
            shown(&info, None).as_deref(),
            Some("tcp://[fd00::7]:5560  ")
        );
        assert_eq!(
            vllm(&json!({})),
            Some(ServerInfo::default()),
            "events are off"
        );
        assert_eq!(vllm(&json!({"detail": "Not Found"})), None);
    }

    #[test]
    fn the_version_of_sglang_selects_its_dialect() {
        use covey_prompt::EngineDialect::{LegacySglang, Sglang};

        for (version, dialect) in [
            (json!("0.5.23"), LegacySglang),
            (json!("0.5.15.post1"), LegacySglang),
            (json!("1.0.1"), Sglang),
            (json!("0.0.0.dev1+g1a2b3c"), Sglang),
            (Value::Null, Sglang),
        ] {
            let document = json!({"max_total_num_tokens": 5_000, "version": version});
            let info = (SGLANG.info_routes[0].read)(&document, URL).expect("SGLang's format");
            let kind = info.engine.expect("a kind");
            assert_eq!(kind.dialect, dialect, "{version}");
            assert_eq!(kind.info_routes().count(), 2, "{version}");
        }
    }

    #[test]
    fn the_ports_of_sglang_grow_with_the_rank() {
        let read = |document: Value| (SGLANG.info_routes[0].read)(&document, URL);
        let info = read(json!({
            "page_size": 32, "dp_size": 2, "max_total_num_tokens": 5_000,
            "kv_events": {"endpoint_host": "*", "endpoint_port_base": 5_557, "topic": "", "block_size": 64,
                          "dp_size": 2, "replay_endpoint_port_base": 65_535},
        }))
        .expect("SGLang's format");
        assert_eq!(
            shown(&info, Some(0)).as_deref(),
            Some("tcp://[fd00::7]:5557 tcp://[fd00::7]:65535 ")
        );
        assert_eq!(
            shown(&info, Some(1)).as_deref(),
            Some("tcp://[fd00::7]:5558  ")
        );
        assert_eq!((info.events(Some(2)), info.block_tokens), (None, Some(64)));
        assert_eq!(
            [Some(1), None].map(|rank| info.capacity_tokens(rank)),
            [Some(5_000), Some(10_000)]
        );
        let plain = read(json!({"max_total_num_tokens": 5_000, "kv_events": null}))
            .expect("SGLang's format");
        assert_eq!(
            (plain.events(None), plain.capacity_tokens(None)),
            (None, Some(5_000))
        );
        assert_eq!(plain.offload, Offload::Absent);
        let tiered =
            read(json!({"max_total_num_tokens": 5_000, "enable_hierarchical_cache": true}));
        assert_eq!(tiered.map(|info| info.offload), Some(Offload::UnknownSize));
        assert_eq!(read(json!([])), None);
    }
}
