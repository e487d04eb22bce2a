//! [`Description`] says what a worker serves. Workers describe themselves, and settings can override each part.

use covey_crdt::id::ModelName;

use crate::config::{Config, WorkerSpec};
use crate::engine::{EngineKind, KvEventSource, ModelCard, any_model};

/// What a worker serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Description {
    /// The model names that the worker accepts. The first is the base model to which its KV events belong.
    pub models: Vec<ModelCard>,
    /// Whether `models` is empty because the engine has no model at the moment. Otherwise, an empty list is unknown.
    pub serves_nothing: bool,
    /// The context length: the most tokens that a prompt and its output can have together.
    pub context_tokens: Option<u64>,
    /// The endpoints at which the worker publishes KV events.
    pub events: Option<KvEventSource>,
    /// The number of requests that the worker runs concurrently. If `None`, the router estimates it.
    pub slots: Option<u32>,
    /// The kind of inference engine.
    pub engine: &'static EngineKind,
}

impl Description {
    /// Returns the model to which the worker's KV events belong, or `None` while its models are unknown.
    #[must_use]
    pub fn base(&self) -> Option<&ModelName> {
        self.models.first().map(|card| &card.base)
    }

    /// Returns whether it is known which models the worker serves, even if there are none.
    #[must_use]
    pub const fn has_known_models(&self) -> bool {
        !self.models.is_empty() || self.serves_nothing
    }

    /// Applies the settings to the `reported` description, which is `None` until the worker has answered a probe.
    pub(super) fn effective(spec: &WorkerSpec, reported: Option<&Self>, config: &Config) -> Self {
        // The report can come from a peer, which must not make this gateway connect to other hosts.
        let reported_events = if config.discovers_events {
            reported.and_then(|reported| reported.events.as_ref()?.at_host_of(&spec.url))
        } else {
            None
        };

        let serves_nothing =
            spec.models.is_empty() && reported.is_some_and(|reported| reported.serves_nothing);
        let models = if serves_nothing {
            Vec::new()
        } else {
            models(spec, reported.map(|reported| &reported.models[..]), config)
        };

        Self {
            models,
            serves_nothing,
            context_tokens: spec
                .context_tokens
                .or(reported.and_then(|reported| reported.context_tokens)),
            events: spec.events.clone().or(reported_events),
            slots: spec.slots.or(reported.and_then(|reported| reported.slots)),
            engine: reported.map(|reported| reported.engine).unwrap_or_default(),
        }
    }
}

/// Returns a worker's models and adapters. Its own settings take precedence over its report, and its report over the
/// gateway-wide settings.
fn models(spec: &WorkerSpec, reported: Option<&[ModelCard]>, config: &Config) -> Vec<ModelCard> {
    let mut cards = if spec.models.is_empty() {
        match reported {
            // A guess would send requests to a worker that answers them with 404.
            None => return Vec::new(),
            // Nothing says what the worker serves, so it gets the requests for models that no other worker has.
            Some([]) if config.models.is_empty() => vec![ModelCard::base(&any_model())],
            Some([]) => model_cards(&config.models, config.adapters.iter()),
            Some(reported) => reported.to_vec(),
        }
    } else {
        let reported_adapters = reported
            .unwrap_or_default()
            .iter()
            .filter(|card| card.is_adapter)
            .map(|card| &card.name);
        model_cards(&spec.models, reported_adapters)
    };

    if !spec.adapters.is_empty() {
        let base = cards[0].base.clone();
        cards.retain(|card| !card.is_adapter);
        for name in &spec.adapters {
            cards.push(ModelCard::adapter(name, &base));
        }
    }
    cards
}

/// Returns cards for `bases`, which must not be empty, and for `adapters` of the first base model.
fn model_cards<'a>(
    bases: &[ModelName],
    adapters: impl Iterator<Item = &'a ModelName>,
) -> Vec<ModelCard> {
    let adapters = adapters.map(|name| ModelCard::adapter(name, &bases[0]));
    bases.iter().map(ModelCard::base).chain(adapters).collect()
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
