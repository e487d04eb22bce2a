//! `GET /v1/models`: the models and adapters of all workers, in
//! [OpenAI's format](https://platform.openai.com/docs/api-reference/models) with the additional fields of vLLM.

use axum::http::{Response, StatusCode};
use covey_router::fleet::{Model, Roster};
use serde_json::{Value, json};

use crate::http::fault::json_response;

/// Returns the list, or the card of the model `id`. `None` if the gateway does not know the answer: the request is then
/// routed like any other. `created` is a time in seconds since 1970.
pub(crate) fn answer<B: From<String>>(
    roster: &Roster,
    id: Option<&str>,
    created: u64,
) -> Option<Response<B>> {
    let mut models = roster.models().iter().peekable();
    let body = match id {
        Some(id) => card(models.find(|model| model.card().id() == id)?, created),
        None => {
            models.peek()?;
            json!({"object": "list", "data": models.map(|model| card(model, created)).collect::<Vec<_>>()})
        }
    };
    Some(json_response(StatusCode::OK, body.to_string()))
}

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
