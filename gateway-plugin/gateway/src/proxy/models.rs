//! `GET /v1/models`: the models and adapters of all workers, and their aliases, in
//! [OpenAI's format](https://platform.openai.com/docs/api-reference/models) with the additional fields of vLLM.

use std::sync::Arc;

use axum::http::{Response, StatusCode};
use covey_router::workers::Model;
use serde_json::{Value, json};

use super::alias;
use super::frontend::Frontend;
use crate::config::{ApiKey, Config};
use crate::http::fault::json_response;

/// Responds with the models and aliases that `key` may use, or only with the model `id`. Returns `None` if the gateway
/// knows no such model, in which case the request is routed like any other.
pub(crate) fn respond<B: From<String>>(
    frontend: &Frontend,
    key: Option<&Arc<ApiKey>>,
    id: Option<&str>,
) -> Option<Response<B>> {
    let fleet = frontend.router.fleet_snapshot();
    let config = frontend.config.load();
    let models = fleet.models();
    let created = frontend.lifecycle.started_unix;

    let restricted_key = key.filter(|key| key.models.is_some());
    let is_included = |name: &str| {
        id.is_none_or(|id| id == name)
            && restricted_key.is_none_or(|key| is_allowed(key, name, &config))
    };

    let mut cards = Vec::new();
    for model in models.iter() {
        let name = model.card().id();
        // An alias shadows a model with the same name.
        if is_included(&name) && !config.aliases.contains_key(&name) {
            cards.push(card(model, created));
        }
    }
    for (alias, target) in &config.aliases {
        if is_included(alias)
            && let Some(model) = models.iter().find(|model| model.card().name == *target)
        {
            let mut card = card(model, created);
            card["id"] = alias.as_str().into();
            cards.push(card);
        }
    }

    // A tenant with a model allowlist gets an empty list instead, because a worker would reveal all its models.
    if cards.is_empty() && restricted_key.is_none() && !fleet.serves_nothing() {
        return None;
    }
    let body = match id {
        Some(_) => cards.into_iter().next()?,
        None => json!({"object": "list", "data": cards}),
    };
    Some(json_response(StatusCode::OK, body.to_string()))
}

/// Returns whether `key` may use the model or alias `name`.
fn is_allowed(key: &ApiKey, name: &str, config: &Config) -> bool {
    let target = alias::target(name, &config.aliases);
    key.allows_model(target.as_deref().unwrap_or(name), &config.aliases)
}

/// Returns a model's list entry: the one that a worker reported, or else a generated one. `created` is in Unix seconds.
fn card(model: &Model, created: u64) -> Value {
    let card = model.card();
    if let Some(mut entry) = card.entry.as_deref().cloned() {
        // The entry came from a single worker, but longer prompts can be routed to workers with a larger context.
        if entry["max_model_len"].is_number() {
            entry["max_model_len"] = model.context_tokens().into();
        }
        return entry;
    }

    let base = covey_router::workers::ModelCard::base(&card.base).id();
    json!({
        "id": card.id(),
        "object": "model",
        "created": created,
        "owned_by": "covey",
        "parent": card.is_adapter.then_some(&base),
        "root": base,
        "max_model_len": model.context_tokens(),
    })
}
