//! `GET /v1/models`: the models and adapters of all workers, and their aliases, in
//! [OpenAI's format](https://platform.openai.com/docs/api-reference/models) with the additional fields of vLLM.

use std::sync::Arc;

use axum::http::{Response, StatusCode};
use covey_router::fleet::Model;
use serde_json::{Value, json};

use super::alias;
use super::frontend::Frontend;
use crate::config::ApiKey;
use crate::http::fault::json_response;

/// Returns the list, or the card of the model `id`. `None` if the gateway does not know the answer: the request is then
/// routed like any other.
pub(crate) fn answer<B: From<String>>(
    frontend: &Frontend,
    key: Option<&Arc<ApiKey>>,
    id: Option<&str>,
) -> Option<Response<B>> {
    let (roster, config) = (frontend.router.roster(), frontend.config.load());
    let (models, created) = (roster.models(), frontend.lifecycle.started_unix);
    let key = key.filter(|key| key.models.is_some());
    let is_allowed = |name: &str| {
        key.is_none_or(|key| {
            key.allows_model(
                alias::target(name, &config.aliases)
                    .as_deref()
                    .unwrap_or(name),
                &config.aliases,
            )
        })
    };
    let is_wanted = |name: &str| id.is_none_or(|id| id == name) && is_allowed(name);
    // An alias hides a model with the same name.
    let is_listed = |name: String| is_wanted(&name) && !config.aliases.contains_key(&name);
    let listed = models.iter().filter(|model| is_listed(model.card().id()));
    let aliases = config.aliases.iter().filter(|(alias, _)| is_wanted(alias));
    let aliases = aliases.filter_map(|(alias, name)| {
        let mut card = card(models.iter().find(|it| it.card().name == *name)?, created);
        card["id"] = alias.as_str().into();
        Some(card)
    });
    let mut cards = listed
        .map(|model| card(model, created))
        .chain(aliases)
        .peekable();
    // A worker would list all its models.
    if key.is_none() {
        cards.peek()?;
    }
    let body = match id {
        Some(_) => cards.next()?,
        None => json!({"object": "list", "data": cards.collect::<Vec<_>>()}),
    };
    Some(json_response(StatusCode::OK, body.to_string()))
}

/// `created` is a time in seconds since 1970.
fn card(model: &Model, created: u64) -> Value {
    let card = model.card();
    if let Some(mut entry) = card.entry.as_deref().cloned() {
        // The entry is that of one worker. Requests that need a longer context go to another.
        if entry["max_model_len"].is_number() {
            entry["max_model_len"] = model.context_tokens().into();
        }
        return entry;
    }
    let base = covey_router::fleet::ModelCard::base(&card.base).id();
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
