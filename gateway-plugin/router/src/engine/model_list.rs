//! [`ModelList`] parses an engine's `/v1/models` response, which is untrusted input. Each model name becomes a
//! [`ModelCard`] that points to the base model whose KV cache it uses.
//!
//! The fields follow
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/openai/models/serving.py) and
//! `available_models` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/entrypoints/http_server.py). Other
//! servers need to provide only `id`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::id::ModelName;
use serde_json::Value;

use super::model_card::{ANY_MODEL, ModelCard};
use super::server_info::positive;
use super::{EngineKind, OTHER, llama_cpp};

/// The most base models, and the most model aliases, that are read. The rest are ignored.
const BASES_MAX: usize = 256;
/// The most LoRA adapters that are read. The rest are ignored.
const ADAPTERS_MAX: usize = 4_096;
/// The largest entry that is kept for the gateway's `/v1/models` response.
const ENTRY_BYTES_MAX: usize = 2 << 10;

/// The models of an engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelList {
    /// The base models and their aliases, followed by the adapters.
    pub cards: Vec<ModelCard>,
    /// The longest context length among the base models, or `None` if any is unknown.
    pub context_tokens: Option<u64>,
    /// The engine kind, if an `owned_by` field reveals it.
    pub engine: Option<&'static EngineKind>,
    /// The `status.value` of each model that has one, such as `unloaded`.
    states: BTreeMap<ModelName, String>,
}

/// One entry of the response.
struct ModelListEntry<'a> {
    value: &'a Value,
    name: ModelName,
    /// Path or repository of the weights.
    root: Option<&'a str>,
    parent: Option<ModelName>,
    context_tokens: Option<u64>,
}

impl ModelList {
    /// Parses a response body. Returns `None` if it lists no usable model, unless it is clearly an empty list.
    pub fn parse(body: &[u8]) -> Option<Self> {
        let document: Value = serde_json::from_slice(body).ok()?;
        let data = &document["data"];
        // Ollama 0.24 writes an empty list as `null`.
        if document["object"] == "list"
            && document["models"].is_null()
            && (data.is_null() || data.as_array().is_some_and(Vec::is_empty))
        {
            return Some(Self::default());
        }

        let list = [data, &document["models"], &document]
            .into_iter()
            .find_map(Value::as_array)?;

        // Drop duplicates. Entries with a parent are LoRA adapters.
        let mut seen = BTreeSet::new();
        let entries = list
            .iter()
            .filter_map(ModelListEntry::parse)
            .filter(|entry| seen.insert(entry.name.clone()));
        let (mut adapters, mut bases): (Vec<_>, Vec<_>) =
            entries.partition(|entry| entry.parent.is_some());
        if bases.is_empty() {
            // The server uses `parent` for something else, such as the origin of a fine-tuned model.
            bases = std::mem::take(&mut adapters);
        }
        bases.truncate(BASES_MAX);

        let mut cards = base_cards(&bases);
        let first = cards.first()?.base.clone();
        for entry in adapters.iter().take(ADAPTERS_MAX) {
            // vLLM does not validate an adapter's `base_model_name`, so fall back to the first base model.
            let parent = cards[..bases.len()]
                .iter()
                .find(|card| Some(&card.name) == entry.parent.as_ref());
            cards.push(ModelCard {
                entry: entry.forwarded_json(),
                ..ModelCard::adapter(&entry.name, parent.map_or(&first, |card| &card.base))
            });
        }

        // A worker has a single context length. Use the longest, so that no request is rejected that a model would accept.
        let context_tokens = bases.iter().try_fold(0_u64, |longest, entry| {
            Some(longest.max(entry.context_tokens?))
        });

        Some(Self {
            cards,
            context_tokens,
            engine: bases.iter().find_map(ModelListEntry::engine),
            states: bases
                .iter()
                .filter_map(|entry| Some((entry.name.clone(), entry.state()?.to_owned())))
                .collect(),
        })
    }

    /// Returns the cards of the listed models that `engine` serves now, followed by cards for the model aliases that it
    /// accepts but does not list.
    #[must_use]
    pub fn served_cards(&self, engine: &EngineKind) -> Vec<ModelCard> {
        let served = self.cards.iter().filter(|card| {
            let state = self.states.get(&card.name);
            state.is_none_or(|state| !engine.models.unserved_states.contains(&state.as_str()))
        });

        let mut seen: BTreeSet<_> = self.cards.iter().map(|card| card.name.clone()).collect();
        let aliases = served
            .clone()
            .filter(|card| !card.is_adapter)
            .flat_map(|card| alias_cards(card, engine))
            .filter(|alias| seen.insert(alias.name.clone()))
            .take(BASES_MAX);

        served.cloned().chain(aliases).collect()
    }
}

impl<'a> ModelListEntry<'a> {
    /// Returns the JSON to pass on in the gateway's `/v1/models`, unless it is too large or not in OpenAI's format.
    fn forwarded_json(&self) -> Option<Arc<Value>> {
        self.value["id"].as_str()?;

        // The status is true of one worker only, and contains the engine's command line.
        let mut entry = self.value.clone();
        if self.state().is_some() {
            entry.as_object_mut()?.remove("status");
        }
        (entry.to_string().len() <= ENTRY_BYTES_MAX).then(|| Arc::new(entry))
    }

    /// Returns the state of the model, which llama.cpp lists in router mode.
    fn state(&self) -> Option<&str> {
        self.value["status"]["value"].as_str()
    }

    fn engine(&self) -> Option<&'static EngineKind> {
        let mut known = EngineKind::KNOWN.into_iter();
        let owner = self.value["owned_by"].as_str()?;
        let kind = known.find(|kind| kind.models.owners.contains(&owner))?;

        let is_router = kind.is_version_of(&llama_cpp::ROUTER) && self.state().is_some();
        Some(if is_router { &llama_cpp::ROUTER } else { kind })
    }

    /// Parses an entry, which is an object with an `id` or `name`, or a plain string.
    fn parse(value: &'a Value) -> Option<Self> {
        let id = [&value["id"], &value["name"], value]
            .into_iter()
            .find_map(Value::as_str)?;
        let name = listed_name(id)?;
        let parent = value["parent"].as_str().and_then(ModelCard::name_of);

        // The engine kind is not known yet, so try the context length fields of all kinds.
        let kinds = EngineKind::KNOWN.into_iter().chain([&OTHER]);
        let mut context_fields = kinds.flat_map(|kind| kind.models.context_fields);

        Some(Self {
            root: value["root"].as_str().filter(|root| !root.is_empty()),
            parent: parent.filter(|parent| *parent != name),
            context_tokens: context_fields.find_map(|field| positive(value.pointer(field)?)),
            name,
            value,
        })
    }
}

/// Creates the cards for base models. Entries with the same `root` become aliases of the first one, because
/// `--served-model-name a b` lists two names for a single model and cache.
fn base_cards(bases: &[ModelListEntry<'_>]) -> Vec<ModelCard> {
    let mut first_name_by_root = BTreeMap::new();
    let mut cards = Vec::new();

    for entry in bases {
        let base = match entry.root {
            Some(root) => *first_name_by_root.entry(root).or_insert(&entry.name),
            None => &entry.name,
        };
        cards.push(ModelCard {
            base: base.clone(),
            entry: entry.forwarded_json(),
            ..ModelCard::base(&entry.name)
        });
    }

    cards
}

/// Creates a card for each alias that `engine` accepts for `card`.
fn alias_cards(card: &ModelCard, engine: &EngineKind) -> impl Iterator<Item = ModelCard> {
    let aliases = card
        .entry
        .as_deref()
        .map(engine.models.aliases)
        .unwrap_or_default();

    aliases
        .into_iter()
        .filter_map(listed_name)
        .map(|name| ModelCard {
            base: card.base.clone(),
            ..ModelCard::base(&name)
        })
}

fn listed_name(id: &str) -> Option<ModelName> {
    // A worker must not claim the wildcard that matches all models.
    ModelCard::name_of(id).filter(|name| name.as_str() != ANY_MODEL)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the cards as `name>base`, with `+` for adapters, and the context length.
    fn read(document: &Value) -> Option<(String, Option<u64>)> {
        let list = ModelList::parse(document.to_string().as_bytes())?;
        let show = |card: &ModelCard| {
            format!(
                "{}{}{}",
                card.name,
                if card.is_adapter { '+' } else { '>' },
                card.base
            )
        };
        Some((
            list.cards.iter().map(show).collect::<Vec<_>>().join(" "),
            list.context_tokens,
        ))
    }

    #[test]
    fn second_names_and_adapters_belong_to_their_base_model() {
        let vllm = json!({"object": "list", "data": [
            {"id": "early", "root": "/adapters/early", "parent": "not-served", "max_model_len": null},
            {"id": "a", "root": "/models/x", "parent": null, "max_model_len": 32_768},
            {"id": "my a", "root": "/models/x", "parent": null, "max_model_len": 32_768},
            {"id": "sql", "root": "/adapters/sql", "parent": "my a", "max_model_len": null},
        ]});
        assert_eq!(
            read(&vllm),
            Some(("a>a my%20a>a early+a sql+a".to_owned(), Some(32_768)))
        );
    }

    #[test]
    fn other_servers_need_only_names() {
        for document in [
            json!({"data": [{"id": "a"}, {"id": "b", "context_length": 9}, {"id": "a"}]}),
            json!({"models": [{"name": "a", "root": ""}, {"name": "b", "root": ""}]}),
            json!([{"id": "a", "parent": "x"}, {"id": "b", "parent": "x"}]),
            json!({"object": "list", "models": ["a", "b"]}),
            json!(["a", "*", "", 7, "b"]),
        ] {
            assert_eq!(
                read(&document),
                Some(("a>a b>b".to_owned(), None)),
                "{document}"
            );
        }
        let lengths = json!([{"id": "a", "context_window": 9}, {"id": "b", "max_model_len": 4}]);
        assert_eq!(read(&lengths).and_then(|(_, tokens)| tokens), Some(9));
    }

    #[test]
    fn the_owner_of_a_model_names_the_engine() {
        let engine = |owner: &str| {
            let body = json!({"data": [{"id": "a", "owned_by": owner}]}).to_string();
            let list = ModelList::parse(body.as_bytes()).expect("a list");
            list.engine.map(|kind| kind.name)
        };
        assert_eq!(
            ["vllm", "sglang", "acme"].map(engine),
            [Some("vLLM"), Some("SGLang"), None]
        );
    }

    #[test]
    fn a_response_without_models_is_no_list() {
        for body in [
            "",
            "<html>",
            "{}",
            "null",
            r#"{"data":[]}"#,
            r#"{"data":[{"id":1}]}"#,
        ] {
            assert_eq!(ModelList::parse(body.as_bytes()), None, "{body}");
        }
    }

    #[test]
    fn the_number_of_models_is_bounded() {
        let entry =
            |n: usize| json!({"id": format!("m{n}"), "parent": (n % 2 == 1).then_some("m0")});
        let body = Value::from_iter((0..10_000).map(entry)).to_string();
        let list = ModelList::parse(body.as_bytes()).expect("a list");
        assert_eq!(list.cards.len(), BASES_MAX + ADAPTERS_MAX);
    }
}
