//! [`ServerInfo`]: the event endpoints of an engine, from vLLM's `/kv_event_sources` or SGLang's
//! `/server_info`.
//!
//! Only ports are taken from the response. The host is always that of the worker's URL, so a worker
//! cannot make the gateway connect to another host. SGLang's response contains its API keys: never
//! log it.

use std::collections::BTreeMap;

use covey_prompt::EngineKind;
use covey_router::{Endpoint, Source};
use serde_json::Value;
use url::Url;

use super::capacity::Offload;

/// Maximum number of data-parallel ranks.
const RANKS_MAX: u16 = 1_024;
/// Maximum size of a topic.
const TOPIC_BYTES_MAX: usize = 256;

/// What an engine reports about its events and its cache.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::runtime) struct ServerInfo {
    /// By data-parallel rank. `None`: the rank has no endpoint that can be used.
    sources: BTreeMap<u16, Option<Source>>,
    /// Cache size of one rank, and the number of ranks.
    capacity: Option<(u64, u16)>,
    pub(super) block_tokens: Option<u32>,
    pub(super) offload: Offload,
}

impl ServerInfo {
    /// Reads [vLLM's
    /// response](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/serve/instrumentator/basic.py).
    /// Returns `None` if it has another format.
    pub(in crate::runtime) fn of_vllm(body: &[u8], url: &str) -> Option<Self> {
        let document: Value = serde_json::from_slice(body).ok()?;
        // Other transports, such as `ipc://`, cannot be reached from here.
        let port = |endpoint: &Value| {
            endpoint
                .as_str()?
                .strip_prefix("tcp://")?
                .rsplit_once(':')?
                .1
                .parse()
                .ok()
        };
        let of_rank = |(rank, config): (&String, &Value)| {
            let is_on = config["enable_kv_cache_events"] != false && config["publisher"] != "null";
            // The ports already include the offset of the rank.
            let ports = port(&config["endpoint"])
                .filter(|_| is_on)
                .map(|events| (events, port(&config["replay_endpoint"])));
            Some((
                rank.parse().ok()?,
                ports.and_then(|ports| source(url, ports, &config["topic"])),
            ))
        };
        let ranks = document.as_object()?.iter().take(RANKS_MAX.into());
        Some(Self {
            sources: ranks.map(of_rank).collect::<Option<_>>()?,
            ..Self::default()
        })
    }

    /// Reads SGLang's response, with the field `kv_events` of
    /// [`describe_kv_events_publisher`](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/runtime_context.py).
    /// Returns `None` if it has another format.
    pub(in crate::runtime) fn of_sglang(body: &[u8], url: &str) -> Option<Self> {
        let document: Value = serde_json::from_slice(body).ok()?;
        let events = &document["kv_events"];
        let positive = |value: &Value| value.as_u64().filter(|number| *number > 0);
        let ranks =
            |value: &Value| positive(value).map_or(1, |ranks| ranks.min(RANKS_MAX.into()) as u16);
        let of_rank = |rank: u16| {
            let port = |field: &str| {
                u16::try_from(positive(&events[field])?)
                    .ok()?
                    .checked_add(rank)
            };
            source(
                url,
                (
                    port("endpoint_port_base")?,
                    port("replay_endpoint_port_base"),
                ),
                &events["topic"],
            )
        };
        let publishers = if events.is_object() {
            ranks(&events["dp_size"])
        } else {
            0
        };
        let block_tokens = positive(&events["block_size"]).or(positive(&document["page_size"]));
        let info = Self {
            sources: (0..publishers).map(|rank| (rank, of_rank(rank))).collect(),
            capacity: positive(&document["max_total_num_tokens"])
                .map(|tokens| (tokens, ranks(&document["dp_size"]))),
            block_tokens: block_tokens.and_then(|tokens| u32::try_from(tokens).ok()),
            // Only the metrics have its size in tokens.
            offload: if document["enable_hierarchical_cache"] == true {
                Offload::UnknownSize
            } else {
                Offload::Absent
            },
        };
        (info != Self::default()).then_some(info)
    }

    /// Returns the engine if the response shows it. Only SGLang reports its cache size here.
    pub(super) fn engine(&self) -> Option<EngineKind> {
        self.capacity.map(|_| EngineKind::Sglang)
    }

    /// Returns the number of ranks that publish events.
    pub(super) fn ranks(&self) -> usize {
        self.sources.len()
    }

    /// Returns the endpoints of a rank. `None` for `rank` means that requests cannot name one.
    pub(in crate::runtime) fn events(&self, rank: Option<u16>) -> Option<Source> {
        match rank {
            Some(rank) => self.sources.get(&rank)?.clone(),
            // Behind an external load balancer, a server lists only its own rank, with any number.
            None if self.ranks() == 1 => self.sources.values().next()?.clone(),
            // The engine selects the rank, so the events of one do not describe the worker's cache.
            None => None,
        }
    }

    /// Returns the cache size of one rank, or that of all ranks together for `None`.
    pub(super) fn capacity_tokens(&self, rank: Option<u16>) -> Option<u64> {
        let (tokens, ranks) = self.capacity?;
        Some(if rank.is_some() {
            tokens
        } else {
            tokens.saturating_mul(ranks.into())
        })
    }
}

/// Returns the source with these ports for events and replays, at the host of `url`.
fn source(url: &str, (events, replay): (u16, Option<u16>), topic: &Value) -> Option<Source> {
    let url = Url::parse(url).ok()?;
    let endpoint = |port: u16| Endpoint::parse(&format!("tcp://{}:{port}", url.host_str()?)).ok();
    let topic = topic.as_str().unwrap_or_default();
    if topic.len() > TOPIC_BYTES_MAX {
        return None;
    }
    Some(Source {
        events: endpoint(events)?,
        replay: replay.and_then(endpoint),
        topic: topic.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
        ServerInfo::of_vllm(document.to_string().as_bytes(), URL)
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
    fn the_ports_of_sglang_grow_with_the_rank() {
        let read = |document: Value| ServerInfo::of_sglang(document.to_string().as_bytes(), URL);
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
