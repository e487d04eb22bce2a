//! The two registers that an owner publishes about a worker: its [`ProbeResults`], and the worker's [`Description`].
//!
//! The registers for an idle worker do not change, so they cause no traffic. They count while their writer is live.

use std::sync::Arc;

use covey_crdt::id::{ModelName, ReplicaId};
use serde::{Deserialize, Serialize};

use super::probe::Probe;
use super::reads::Reads;
use crate::engine::{Endpoint, EngineKind, KvEventSource, Report};
use crate::load::Control;
use crate::registers::{VALUE_BYTES_MAX, encode};
use crate::workers::{Description, ModelCard};

/// Another gateway that probes a worker. Versions count arrivals at this gateway, so they compare across owners.
#[derive(Debug)]
pub(crate) struct Owner {
    pub(crate) id: ReplicaId,
    pub(crate) results: Arc<ProbeResults>,
    pub(crate) measurement_version: u64,
    /// The encoded description, which is empty if the owner publishes none.
    pub(crate) description: Arc<[u8]>,
    pub(crate) description_version: u64,
}

/// One owner's results. By publishing them, a gateway claims to be an owner.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ProbeResults {
    /// The rendezvous hash of the gateway and the engine. Gateways with higher values are preferred as owners.
    pub(crate) priority: u64,
    /// Whether the owner's health checks pass. `None` before its first check as an owner.
    pub(crate) is_up: Option<bool>,
    /// The latest scrape. `None` while the owner cannot read the metrics.
    pub(crate) measurement: Option<Measurement>,
    /// How many of the reported requests were not sent by a connected gateway.
    pub(crate) external: u32,
    pub(crate) reads: Reads,
    pub(crate) cache_sizes: CacheSizes,
}

impl ProbeResults {
    pub(crate) fn is_failing(&self) -> bool {
        self.is_up == Some(false)
    }

    /// Returns the reads that still count as evidence. While its health checks fail, an owner sends no other probes.
    pub(crate) fn current_reads(&self) -> Reads {
        if !self.is_failing() {
            return self.reads;
        }

        let mut reads = Reads::default();
        reads.set(Probe::Health, self.reads.get(Probe::Health));
        reads
    }
}

/// The sizes in an engine's server info. They are shared apart from the metrics, which the engine may lack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CacheSizes {
    pub(crate) capacity_tokens: Option<u64>,
    pub(crate) block_tokens: Option<u32>,
    /// See [`Report::engine_ranks`].
    pub(crate) engine_ranks: Option<u16>,
}

impl CacheSizes {
    pub(crate) fn or(self, fallback: Self) -> Self {
        Self {
            capacity_tokens: self.capacity_tokens.or(fallback.capacity_tokens),
            block_tokens: self.block_tokens.or(fallback.block_tokens),
            engine_ranks: self.engine_ranks.or(fallback.engine_ranks),
        }
    }
}

/// A read of the metrics, with what the reader knew then. So all gateways derive the same limits from it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) report: Report,
    /// Requests of all connected gateways at the worker, and how many of them should wait there at most.
    pub(crate) sent: u32,
    pub(crate) tolerated: u32,
    /// Whether the reader was connected to all gateways, so that `sent` includes all their requests.
    pub(crate) sees_all_gateways: bool,
    /// Number of requests up to which heavy keys can fill it, if it is reserved for light ones.
    pub(crate) heavy_limit: Option<f64>,
    /// The state of the worker's KV budget.
    pub(crate) kv_control: Control,
    /// How long the scrape took. It may have missed the requests that started in this time.
    pub(crate) scrape_us: u64,
    /// Time on the reader's clock, if the worker has requests. Equal reports can then show a stall.
    pub(crate) busy_us: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct SharedDescription {
    /// `None` if the owner can read only the server info.
    models: Option<Vec<SharedCard>>,
    context_tokens: Option<u64>,
    events: Option<SharedSource>,
    slots: Option<u32>,
    engine: String,
    /// Whether the owner has yet to read the server info. If so, a missing value is unknown rather than absent.
    #[serde(default)]
    is_partial: bool,
    /// Omitted if it is false. A gateway that cannot decode this field then still gets the other descriptions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    serves_nothing: bool,
}

#[derive(Serialize, Deserialize)]
struct SharedCard {
    name: String,
    base: String,
    is_adapter: bool,
    json: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct SharedSource {
    events: String,
    replay: Option<String>,
    topic: String,
}

impl SharedCard {
    fn new(card: &ModelCard) -> Self {
        Self {
            name: card.name.to_string(),
            base: card.base.to_string(),
            is_adapter: card.is_adapter,
            json: card.entry.as_ref().map(ToString::to_string),
        }
    }

    fn parse(self) -> Option<ModelCard> {
        let entry = self
            .json
            .and_then(|json| serde_json::from_str(&json).ok())
            .filter(serde_json::Value::is_object);
        Some(ModelCard {
            name: ModelName::new(&self.name).ok()?,
            base: ModelName::new(&self.base).ok()?,
            is_adapter: self.is_adapter,
            entry: entry.map(Arc::new),
        })
    }
}

impl SharedSource {
    fn new(source: &KvEventSource) -> Self {
        Self {
            events: source.events.to_string(),
            replay: source.replay.as_ref().map(ToString::to_string),
            topic: source.topic.clone(),
        }
    }

    fn parse(self) -> Option<KvEventSource> {
        Some(KvEventSource {
            events: Endpoint::parse(&self.events).ok()?,
            replay: self.replay.and_then(|text| Endpoint::parse(&text).ok()),
            topic: self.topic,
        })
    }
}

/// Encodes a description, leaving out a model list that could not be read. Returns `None` if nothing could be read, or
/// if there are too many models for a register. Each gateway then reads the models itself.
pub(crate) fn encode_description(description: &Description, reads: Reads) -> Option<Arc<[u8]>> {
    let has_models = !reads.has_failed(Probe::Models);
    if !has_models && !reads.has_succeeded(Probe::ServerInfo) {
        return None;
    }

    let mut shared = SharedDescription {
        models: has_models.then(|| description.models.iter().map(SharedCard::new).collect()),
        context_tokens: description.context_tokens,
        events: description.events.as_ref().map(SharedSource::new),
        slots: description.slots,
        engine: description.engine.name.to_owned(),
        is_partial: reads.get(Probe::ServerInfo).is_none(),
        serves_nothing: has_models && description.serves_nothing,
    };

    let mut register = encode(&shared);
    if register.len() > VALUE_BYTES_MAX {
        // Gateways can generate the `/v1/models` entries for adapters themselves.
        for card in shared.models.iter_mut().flatten().skip(1) {
            card.json = None;
        }
        register = encode(&shared);
    }
    (register.len() <= VALUE_BYTES_MAX).then_some(register)
}

/// Decodes a description. If the register has no model list, the `current` one is kept. Returns `None` if the register
/// is invalid, or if the models remain unknown.
pub(crate) fn decode_description(
    register: &[u8],
    current: Option<&Description>,
) -> Option<Description> {
    let shared: SharedDescription = rmp_serde::from_slice(register).ok()?;
    let mut description = Description {
        models: Vec::new(),
        serves_nothing: shared.serves_nothing,
        context_tokens: shared.context_tokens,
        events: shared.events.and_then(SharedSource::parse),
        slots: shared.slots,
        engine: EngineKind::ALL
            .into_iter()
            .find(|kind| kind.name == shared.engine)
            .unwrap_or_default(),
    };

    if shared.is_partial
        && let Some(current) = current
    {
        description.context_tokens = description.context_tokens.or(current.context_tokens);
        description.slots = description.slots.or(current.slots);
        description.events = description.events.or_else(|| current.events.clone());
        if description.engine == <&EngineKind>::default() {
            description.engine = current.engine;
        }
    }

    if let Some(cards) = shared.models {
        description.models = cards
            .into_iter()
            .map(SharedCard::parse)
            .collect::<Option<_>>()?;
    } else {
        let current = current?;
        description.models.clone_from(&current.models);
        description.serves_nothing = current.serves_nothing;
        description.context_tokens = description.context_tokens.or(current.context_tokens);
    }
    Some(description)
}
