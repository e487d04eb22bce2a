//! [`Models`]: a worker's base model, context length and LoRA adapters.
//!
//! The routes mirror vLLM 0.32:
//! <https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/openai/models/serving.py>.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::completion::Completion;
use super::error::ApiError;

/// The models that a worker serves.
pub(super) struct Models {
    pub(super) base: String,
    pub(super) context_tokens: u64,
    adapters: Mutex<BTreeSet<String>>,
}

/// The request body for loading or unloading an adapter.
#[derive(Deserialize)]
pub(super) struct Adapter {
    lora_name: String,
}

impl Models {
    pub(super) fn new(base: &str, context_tokens: u64) -> Self {
        Self {
            base: base.to_owned(),
            context_tokens,
            adapters: Mutex::default(),
        }
    }

    /// Returns the response body for `/v1/models`.
    pub(super) fn list(&self) -> Value {
        let mut cards = vec![model_card(&self.base, None, Some(self.context_tokens))];
        for adapter in self.adapters.lock().iter() {
            cards.push(model_card(adapter, Some(&self.base), None));
        }
        json!({"object": "list", "data": cards})
    }

    /// Checks a request's model name and length. Returns the adapter name, or `None` for the base model.
    ///
    /// # Errors
    /// Status 404 for an unknown model, or 400 if the request exceeds the context length.
    pub(super) fn validate(&self, request: &Completion) -> Result<Option<String>, ApiError> {
        let adapter = request.model.clone().filter(|name| *name != self.base);
        if let Some(name) = &adapter
            && !self.adapters.lock().contains(name)
        {
            let message = format!(
                "the model `{name}` does not exist: this worker serves `{}`",
                self.base
            );
            return Err(ApiError::new(
                StatusCode::NOT_FOUND,
                Some("model"),
                &message,
            ));
        }

        // Count the full `max_tokens`, like SGLang and older vLLM versions. vLLM 0.32 truncates the response instead.
        let output_tokens = request.tokens_max.unwrap_or(request.job.output_tokens());
        let tokens = u64::from(request.job.prompt_tokens()) + u64::from(output_tokens);
        if tokens > self.context_tokens {
            let message = format!(
                "this model's maximum context length is {} tokens, but the request needs {tokens}",
                self.context_tokens
            );
            return Err(ApiError::bad_request("max_tokens", &message));
        }

        Ok(adapter)
    }

    /// Loads an adapter. Fails with status 400 if its name is already in use.
    pub(super) fn load(&self, Adapter { lora_name }: Adapter) -> Result<(), ApiError> {
        if lora_name == self.base || !self.adapters.lock().insert(lora_name) {
            return Err(ApiError::bad_request(
                "lora_name",
                "the adapter name is already in use",
            ));
        }
        Ok(())
    }

    /// Unloads an adapter. Fails with status 404 if it is not loaded.
    pub(super) fn unload(&self, adapter: &Adapter) -> Result<(), ApiError> {
        if !self.adapters.lock().remove(&adapter.lora_name) {
            return Err(ApiError::new(
                StatusCode::NOT_FOUND,
                Some("lora_name"),
                "the adapter is not loaded",
            ));
        }
        Ok(())
    }
}

/// Returns one `/v1/models` entry. An adapter's `parent` is its base model.
fn model_card(id: &str, parent: Option<&str>, context_tokens: Option<u64>) -> Value {
    json!({
        "id": id,
        "object": "model",
        "created": 0,
        // The SMG router (1.13) identifies engines by this field, and does not scrape unknown engines.
        "owned_by": "vllm",
        "root": id,
        "parent": parent,
        "max_model_len": context_tokens,
    })
}
