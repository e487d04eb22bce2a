//! [`Models`]: the model of a worker, its context length and its LoRA adapters.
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

/// The names that a worker serves.
pub(super) struct Models {
    pub(super) base: String,
    pub(super) context_tokens: u64,
    adapters: Mutex<BTreeSet<String>>,
}

/// Body of the requests that load and unload an adapter.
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

    /// Returns the body of `/v1/models`.
    pub(super) fn list(&self) -> Value {
        // SMG 1.13 identifies the engine by `owned_by`. It reads no metrics of an unknown engine.
        let card = |id: &str, parent: Option<&str>, context_tokens: Option<u64>| {
            json!({
                "id": id, "object": "model", "created": 0, "owned_by": "vllm",
                "root": id, "parent": parent, "max_model_len": context_tokens,
            })
        };
        let mut cards = vec![card(&self.base, None, Some(self.context_tokens))];
        cards.extend(
            self.adapters
                .lock()
                .iter()
                .map(|name| card(name, Some(&self.base), None)),
        );
        json!({"object": "list", "data": cards})
    }

    /// Checks a request. Returns the name of its adapter, if it has one.
    ///
    /// # Errors
    /// Status 404 for another model, and 400 if the request does not fit into the context.
    pub(super) fn admit(&self, request: &Completion) -> Result<Option<String>, ApiError> {
        let adapter = request.model.clone().filter(|name| *name != self.base);
        if let Some(name) = adapter
            .as_ref()
            .filter(|name| !self.adapters.lock().contains(*name))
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
        // SGLang and older versions of vLLM count `max_tokens`. vLLM 0.32 shortens the response
        // instead.
        let output_tokens = request
            .tokens_max
            .unwrap_or_else(|| request.job.output_tokens());
        let tokens = u64::from(request.job.prompt_tokens()) + u64::from(output_tokens);
        if tokens > self.context_tokens {
            let message = format!(
                "this model's maximum context length is {} tokens, but prompt and response have {tokens}",
                self.context_tokens
            );
            return Err(ApiError::bad("max_tokens", &message));
        }
        Ok(adapter)
    }

    /// Loads an adapter.
    ///
    /// # Errors
    /// If its name is in use.
    pub(super) fn load(&self, Adapter { lora_name }: Adapter) -> Result<(), ApiError> {
        if lora_name == self.base || !self.adapters.lock().insert(lora_name) {
            return Err(ApiError::bad("lora_name", "the name is in use"));
        }
        Ok(())
    }

    /// Unloads an adapter.
    ///
    /// # Errors
    /// If it is not loaded.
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
