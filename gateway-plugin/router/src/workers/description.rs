//! [`Description`]: what a worker serves. Workers report it, and settings override it.

use covey_crdt::id::ModelName;

use super::spec::WorkerSpec;
use crate::config::{Config, any_model};
use crate::engine::{EngineKind, KvEventSource, ModelCard};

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
    use crate::engine::Endpoint;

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
