//! [`Description`]: what a worker serves. Workers report it, and settings override it.

use std::sync::Arc;

use covey_crdt::id::ModelName;
use serde_json::Value;

use crate::config::{Config, any_model};
use crate::engine::EngineKind;
use crate::event_source::KvEventSource;
use crate::worker_spec::WorkerSpec;

/// What a worker serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Description {
    /// The names that it accepts. The first is a base model: the one to which its KV events belong.
    pub models: Vec<ModelCard>,
    /// Maximum length of a prompt with its output, in tokens.
    pub context_tokens: Option<u64>,
    /// Endpoints of its KV events.
    pub events: Option<KvEventSource>,
    /// Number of requests that it runs at the same time. If it is `None`, the router estimates it.
    pub slots: Option<u32>,
    /// The program that it runs.
    pub engine: &'static EngineKind,
}

/// A name that a worker accepts in the field `model`.
#[derive(Clone, Debug, Eq)]
pub struct ModelCard {
    /// The name.
    pub name: ModelName,
    /// The model whose weights and KV cache the name uses, and thereby its pool. Equal to `name` for that model.
    pub base: ModelName,
    /// Whether it is a LoRA adapter. Otherwise, a name that differs from `base` is a second name of that model.
    pub is_adapter: bool,
    /// Its entry in the worker's `/v1/models`, which clients get with all fields of the engine.
    pub entry: Option<Arc<Value>>,
}

impl PartialEq for ModelCard {
    /// Ignores `entry`, because vLLM puts the time and a random ID into each response.
    fn eq(&self, other: &Self) -> bool {
        (&self.name, &self.base, self.is_adapter) == (&other.name, &other.base, other.is_adapter)
    }
}

impl ModelCard {
    /// Returns the name for the ID of a model; `None` if the ID is empty, too long or not printable. Engines allow
    /// spaces in IDs, and the mesh does not, so they are written as `%20`.
    #[must_use]
    pub fn name_of(id: &str) -> Option<ModelName> {
        ModelName::new(&id.replace(' ', "%20")).ok()
    }

    /// Returns the ID that clients use.
    #[must_use]
    pub fn id(&self) -> String {
        self.name.as_str().replace("%20", " ")
    }

    /// Creates the card of a base model.
    #[must_use]
    pub fn base(name: &ModelName) -> Self {
        Self {
            name: name.clone(),
            base: name.clone(),
            is_adapter: false,
            entry: None,
        }
    }

    /// Creates the card of an adapter.
    #[must_use]
    pub fn adapter(name: &ModelName, base: &ModelName) -> Self {
        Self {
            name: name.clone(),
            base: base.clone(),
            is_adapter: true,
            entry: None,
        }
    }
}

impl Description {
    /// Returns the model to which the worker's KV events belong; `None` while its models are unknown.
    #[must_use]
    pub fn base(&self) -> Option<&ModelName> {
        self.models.first().map(|card| &card.base)
    }

    /// Returns the description that routing uses. `reported` is `None` until the worker has answered.
    pub(super) fn effective(spec: &WorkerSpec, reported: Option<&Self>, config: &Config) -> Self {
        // The report can come from a peer, which must not make this gateway connect to other hosts.
        let reported_events = reported.and_then(|it| it.events.as_ref()?.at_host_of(&spec.url));
        Self {
            models: models(spec, reported.map(|reported| &reported.models[..]), config),
            context_tokens: spec
                .context_tokens
                .or(reported.and_then(|reported| reported.context_tokens)),
            events: spec
                .events
                .clone()
                .or(reported_events.filter(|_| config.discovers_events)),
            slots: spec.slots.or(reported.and_then(|reported| reported.slots)),
            engine: reported.map(|it| it.engine).unwrap_or_default(),
        }
    }
}

fn models(spec: &WorkerSpec, reported: Option<&[ModelCard]>, config: &Config) -> Vec<ModelCard> {
    let bases = |names: &[ModelName]| names.iter().map(ModelCard::base).collect::<Vec<_>>();
    let mut cards = match reported {
        _ if !spec.models.is_empty() => {
            let adapters = reported
                .unwrap_or_default()
                .iter()
                .filter(|card| card.is_adapter);
            let adapters = adapters.map(|card| ModelCard::adapter(&card.name, &spec.models[0]));
            bases(&spec.models).into_iter().chain(adapters).collect()
        }
        // A guess would send requests to a worker that answers them with 404.
        None => return Vec::new(),
        // Nothing says what it serves. It gets the requests for models that no other worker has.
        Some([]) if config.models.is_empty() => bases(&[any_model()]),
        Some([]) => {
            let adapters = config
                .adapters
                .iter()
                .map(|name| ModelCard::adapter(name, &config.models[0]));
            bases(&config.models).into_iter().chain(adapters).collect()
        }
        Some(reported) => reported.to_vec(),
    };
    if !spec.adapters.is_empty() {
        let base = cards[0].base.clone();
        cards.retain(|card| !card.is_adapter);
        cards.extend(
            spec.adapters
                .iter()
                .map(|name| ModelCard::adapter(name, &base)),
        );
    }
    cards
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event_source::Endpoint;

    #[test]
    fn a_reported_endpoint_of_events_stays_at_the_host_of_the_worker() {
        let source = |host: &str| KvEventSource {
            events: Endpoint::parse(&format!("tcp://{host}:5557")).expect("an endpoint"),
            replay: Endpoint::parse(&format!("tcp://{host}:6557")).ok(),
            topic: "kv".to_owned(),
        };
        let reported = Description {
            events: Some(source("169.254.169.254")),
            ..Description::default()
        };
        let spec = WorkerSpec::parse("http://[::1]:8000").expect("a URL");
        let effective = Description::effective(&spec, Some(&reported), &Config::new(Vec::new()));
        assert_eq!(effective.events, Some(source("[::1]")));
    }
}
