//! [`ModelList`]: the response of `/v1/models`. It is untrusted input.
//!
//! The fields are those of
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/openai/models/serving.py)
//! and `available_models` in
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/entrypoints/http_server.py).
//! Other servers need only the field `id`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::id::ModelName;
use serde_json::Value;

use super::server_info::positive;
use super::{EngineKind, OTHER};
use crate::config::ANY_MODEL;
use crate::fleet::ModelCard;

/// Maximum number of base models with their second names, and of adapters. Further ones are ignored.
const BASES_MAX: usize = 256;
const ADAPTERS_MAX: usize = 4_096;
/// Maximum size of an entry that is kept.
const ENTRY_BYTES_MAX: usize = 2 << 10;

/// The models of an engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelList {
    /// Base models and their second names, then adapters.
    pub cards: Vec<ModelCard>,
    /// The longest context of its models; `None` if that of one is unknown.
    pub context_tokens: Option<u64>,
    /// The kind that the owner of a model shows.
    pub engine: Option<&'static EngineKind>,
}

struct ListedModel<'a> {
    value: &'a Value,
    name: ModelName,
    /// Path or repository of the weights.
    root: Option<&'a str>,
    parent: Option<ModelName>,
    context_tokens: Option<u64>,
}

impl ModelList {
    /// Reads a response. Returns `None` if it lists no usable model.
    pub fn parse(body: &[u8]) -> Option<Self> {
        let document: Value = serde_json::from_slice(body).ok()?;
        let list = [&document["data"], &document["models"], &document]
            .into_iter()
            .find_map(Value::as_array)?;
        let mut seen = BTreeSet::new();
        let entries = list
            .iter()
            .filter_map(ListedModel::parse)
            .filter(|entry| seen.insert(entry.name.clone()));
        let (mut adapters, mut bases): (Vec<_>, Vec<_>) =
            entries.partition(|entry| entry.parent.is_some());
        if bases.is_empty() {
            // The server uses `parent` for something else, such as the origin of a fine-tuned model.
            bases = std::mem::take(&mut adapters);
        }
        bases.truncate(BASES_MAX);
        let mut by_root = BTreeMap::new();
        let mut cards = Vec::new();
        for entry in &bases {
            // `--served-model-name a b` gives two entries with one root, and one cache.
            let base = entry.root.map_or(&entry.name, |root| {
                *by_root.entry(root).or_insert(&entry.name)
            });
            cards.push(ModelCard {
                base: base.clone(),
                entry: entry.kept(),
                ..ModelCard::base(&entry.name)
            });
        }
        let first = cards.first()?.base.clone();
        for entry in adapters.iter().take(ADAPTERS_MAX) {
            // vLLM does not check the `base_model_name` of an adapter, so it can be any text.
            let parent = cards[..bases.len()]
                .iter()
                .find(|card| Some(&card.name) == entry.parent.as_ref());
            cards.push(ModelCard {
                entry: entry.kept(),
                ..ModelCard::adapter(&entry.name, parent.map_or(&first, |card| &card.base))
            });
        }
        // A worker has one length. The longest never rejects a request that one of its models accepts.
        let longest =
            |longest: u64, entry: &ListedModel<'_>| Some(longest.max(entry.context_tokens?));
        Some(Self {
            cards,
            context_tokens: bases.iter().try_fold(0, longest),
            engine: bases.iter().find_map(ListedModel::engine),
        })
    }

    /// Returns the cards, and the further names that an engine of this kind accepts for them.
    #[must_use]
    pub fn cards_at(&self, engine: &EngineKind) -> Vec<ModelCard> {
        let mut seen: BTreeSet<_> = self.cards.iter().map(|card| card.name.clone()).collect();
        let bases = self.cards.iter().filter(|card| !card.is_adapter);
        let further = bases.flat_map(|card| {
            let names = card.entry.as_deref().map(engine.second_names);
            (names.into_iter().flatten().filter_map(listed_name)).map(|name| ModelCard {
                base: card.base.clone(),
                ..ModelCard::base(&name)
            })
        });
        let further = further.filter(|card| seen.insert(card.name.clone()));
        (self.cards.iter().cloned().chain(further.take(BASES_MAX))).collect()
    }
}

impl<'a> ListedModel<'a> {
    /// Returns the entry for the gateway's own list, unless it is large or has another format.
    fn kept(&self) -> Option<Arc<Value>> {
        let is_kept =
            self.value["id"].is_string() && self.value.to_string().len() <= ENTRY_BYTES_MAX;
        is_kept.then(|| Arc::new(self.value.clone()))
    }

    fn engine(&self) -> Option<&'static EngineKind> {
        let mut known = EngineKind::KNOWN.into_iter();
        known.find(|kind| self.value["owned_by"] == kind.owner)
    }

    fn parse(value: &'a Value) -> Option<Self> {
        let id = [&value["id"], &value["name"], value]
            .into_iter()
            .find_map(Value::as_str)?;
        let name = listed_name(id)?;
        let parent = value["parent"].as_str().and_then(ModelCard::name_of);
        let kinds = EngineKind::KNOWN.into_iter().chain([&OTHER]);
        let mut fields = kinds.flat_map(|kind| kind.context_fields);
        Some(Self {
            root: value["root"].as_str().filter(|root| !root.is_empty()),
            parent: parent.filter(|parent| *parent != name),
            context_tokens: fields.find_map(|field| positive(value.pointer(field)?)),
            name,
            value,
        })
    }
}

fn listed_name(id: &str) -> Option<ModelName> {
    // A worker must not claim the name that stands for all models.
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
