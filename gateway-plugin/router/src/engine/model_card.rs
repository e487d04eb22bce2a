//! [`ModelCard`] describes one entry of an engine's model list.

use std::sync::Arc;

use covey_crdt::id::ModelName;
use serde_json::Value;

/// The wildcard that matches all models in per-model settings. It is also the name of the pool for workers whose models
/// are unknown.
pub const ANY_MODEL: &str = "*";

/// Returns [`ANY_MODEL`] as a name.
pub(crate) fn any_model() -> ModelName {
    ModelName::new(ANY_MODEL).expect("the model name should be valid")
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
        let name = self.name.as_str();

        // This runs for every request, and few names have a space.
        if name.contains('%') {
            name.replace("%20", " ")
        } else {
            name.to_owned()
        }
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
