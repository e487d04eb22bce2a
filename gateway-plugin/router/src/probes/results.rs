//! [`ProbeResults`]: what an owner of a worker publishes about it, and the register with the worker's [`Description`].
//!
//! The findings about an idle worker do not change, so they cause no traffic. They count while their writer is live.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::ModelName;
use serde::{Deserialize, Serialize};

use super::optional_probe::OptionalProbe;
use crate::engine::{Endpoint, EngineKind, KvEventSource, Report};
use crate::mesh::{VALUE_BYTES_MAX, encode};
use crate::workers::{Description, ModelCard};

/// The register of one owner. Its existence is the claim to be an owner.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ProbeResults {
    /// A random number of the gateway and the engine. The highest ones are the owners.
    pub(crate) rank: u64,
    /// Whether its health checks pass; `None` before its first one as an owner.
    pub(crate) is_up: Option<bool>,
    pub(crate) measurement: Option<Measurement>,
    /// The reported requests that no connected gateway has sent.
    pub(crate) external: u32,
    /// The optional probes that it has sent, each with the reason of its failure.
    pub(crate) results: BTreeMap<OptionalProbe, Option<String>>,
}

impl ProbeResults {
    pub(crate) fn is_failing(&self) -> bool {
        self.is_up == Some(false)
    }
}

/// A read of the metrics, with what the reader knew then. So all gateways derive the same limits from it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) report: Report,
    /// Requests of all connected gateways at the worker, and how many of them should wait there at most.
    pub(crate) sent: u32,
    pub(crate) tolerated: u32,
    /// Number of requests up to which heavy keys can fill it, if it is reserved for light ones.
    pub(crate) heavy_limit: Option<f64>,
    /// How long the scrape took. It may have missed the requests that started in this time.
    pub(crate) scrape_us: u64,
    /// Time on the reader's clock, if the worker has requests. Equal reports can then show a stall.
    pub(crate) busy_us: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct SharedDescription {
    models: Vec<SharedCard>,
    context_tokens: Option<u64>,
    events: Option<SharedSource>,
    slots: Option<u32>,
    engine: String,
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

/// Returns the register of a description; `None` if it has too many models. Each gateway then reads them itself.
pub(crate) fn encode_description(it: &Description) -> Option<Arc<[u8]>> {
    let card = |card: &ModelCard| SharedCard {
        name: card.name.to_string(),
        base: card.base.to_string(),
        is_adapter: card.is_adapter,
        json: card.entry.as_ref().map(ToString::to_string),
    };
    let source = |it: &KvEventSource| SharedSource {
        events: it.events.to_string(),
        replay: it.replay.as_ref().map(ToString::to_string),
        topic: it.topic.clone(),
    };
    let mut shared = SharedDescription {
        models: it.models.iter().map(card).collect(),
        context_tokens: it.context_tokens,
        events: it.events.as_ref().map(source),
        slots: it.slots,
        engine: it.engine.name.to_owned(),
    };
    let fitting = |shared: &SharedDescription| {
        Some(encode(shared)).filter(|bytes| bytes.len() <= VALUE_BYTES_MAX)
    };
    fitting(&shared).or_else(|| {
        // Gateways can write the entries of adapters themselves.
        shared
            .models
            .iter_mut()
            .skip(1)
            .for_each(|card| card.json = None);
        fitting(&shared)
    })
}

pub(crate) fn decode_description(register: &[u8]) -> Option<Description> {
    let it: SharedDescription = rmp_serde::from_slice(register).ok()?;
    let card = |card: SharedCard| {
        let entry = card
            .json
            .and_then(|json| serde_json::from_str(&json).ok())
            .filter(serde_json::Value::is_object);
        Some(ModelCard {
            name: ModelName::new(&card.name).ok()?,
            base: ModelName::new(&card.base).ok()?,
            is_adapter: card.is_adapter,
            entry: entry.map(Arc::new),
        })
    };
    let endpoint = |text: String| Endpoint::parse(&text).ok();
    let source = |it: SharedSource| {
        Some(KvEventSource {
            events: endpoint(it.events)?,
            replay: it.replay.and_then(endpoint),
            topic: it.topic,
        })
    };
    Some(Description {
        models: it.models.into_iter().map(card).collect::<Option<_>>()?,
        context_tokens: it.context_tokens,
        events: it.events.and_then(source),
        slots: it.slots,
        engine: EngineKind::KNOWN
            .into_iter()
            .find(|kind| kind.name == it.engine)
            .unwrap_or_default(),
    })
}
