//! Broadcasts engine admin commands, such as a cache reset or a weight update, to a pool (all workers of a model).
//!
//! A worker that missed the command would keep KV blocks from the old weights, or keep generating while the others
//! pause. After a cache reset, the router also forgets what the worker had cached.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::http::{HeaderMap, Method, Response, StatusCode};
use bytes::Bytes;
use covey::WorkerSpec;
use covey_router::engine::OTHER;
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Limited};
use serde_json::Value;
use tokio::time::timeout;
use tracing::warn;

use super::alias;
use super::frontend::Frontend;
use super::outgoing::Outgoing;
use super::upstream::Upstream;
use crate::http::fault::{error, rejected};
use crate::http::headers;
use crate::http::routes::Command;
use crate::http::upload::Upload;

/// Per-engine timeout. An engine may need to wait for its requests to finish, or to load weights.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Per-engine timeout for a plain cache reset, which is quick.
const RESET_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of engines contacted concurrently.
const CONCURRENCY: usize = 64;
/// Maximum size of an engine's response.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Sends a command to the workers of the requested model, or to all workers if no model is given. `path` includes the
/// query. If all engines succeed, returns one of their responses.
pub(crate) async fn broadcast<B: From<String>>(
    frontend: &Frontend,
    command: Command,
    method: Method,
    path: String,
    headers: HeaderMap,
    body: Bytes,
) -> Response<B> {
    let router = &frontend.router;
    let config = frontend.config.load_full();

    let model = requested_model(&path, &body)
        .map(|name| alias::target(&name, &config.aliases).unwrap_or(name));
    if command.needs_model && model.is_none() && router.fleet_snapshot().models().pools().len() > 1
    {
        let message = "The gateway has several models, and this command applies to only one. Add `?model=NAME` to the URL.";
        return error(
            StatusCode::BAD_REQUEST,
            message,
            "invalid_request_error",
            "model_required",
        );
    }
    let workers = match router.workers_of_pool(model.as_deref()) {
        Ok(workers) => workers,
        Err(rejection) => return rejected(&rejection),
    };

    let outgoing = Outgoing {
        method,
        path,
        headers,
        body: Upload::Whole(body),
        forwards_client_key: false,
        is_administrative: true,
        upgrade: None,
        unchecked_key: None,
        isolation: None,
        usage_edit: None,
        protection: Default::default(),
    };

    // An engine's data-parallel ranks are separate workers with the same URL, and one request reaches all of them.
    let mut urls = BTreeSet::new();
    let engines: Vec<_> = workers
        .iter()
        .map(|worker| worker.spec())
        .filter(|spec| urls.insert(spec.url.clone()))
        .collect();
    let is_plain_reset = command.is_reset && !command.needs_model;
    let time_limit = if is_plain_reset {
        RESET_TIMEOUT
    } else {
        TIMEOUT
    };

    let outgoing = &outgoing;
    let workers = &workers;
    let sends = engines.iter().map(|engine| async move {
        let response = send(&frontend.upstream, outgoing, engine, time_limit).await?;
        if command.is_reset && response.status().is_success() {
            for worker in workers {
                if worker.spec().url == engine.url {
                    router.probes().record_cache_reset(worker);
                }
            }
        }
        Some(response)
    });
    let responses = stream::iter(sends.collect::<Vec<_>>()).buffer_unordered(CONCURRENCY);
    combine_responses(responses.collect().await, is_plain_reset)
}

/// Returns the `model` query parameter, or else the model in the body.
fn requested_model(path_and_query: &str, body: &[u8]) -> Option<String> {
    let query = path_and_query
        .split_once('?')
        .map_or("", |(_, query)| query);
    url::form_urlencoded::parse(query.as_bytes())
        .find(|(key, _)| key == "model")
        .map(|(_, name)| name.into_owned())
        .or_else(|| covey_prompt::model_name(body))
}

/// Returns one engine's response if all succeeded or all rejected the command as invalid, and a 502 otherwise. `None`
/// stands for an engine that gave no usable response.
fn combine_responses<B: From<String>>(
    mut responses: Vec<Option<Response<String>>>,
    is_reset: bool,
) -> Response<B> {
    let engines = responses.len();
    let statuses = responses.iter().flatten().map(Response::status);
    let failed = engines - statuses.clone().filter(StatusCode::is_success).count();
    let client_errors = statuses.filter(StatusCode::is_client_error).count();

    // SGLang rejects a reset with 400 while requests are running, which does not make the command invalid.
    let is_invalid = client_errors == engines && !is_reset;
    if (failed == 0 || is_invalid)
        && let Some(response) = responses.pop().flatten()
    {
        return response.map(B::from);
    }

    let (task, code) = if is_reset {
        ("reset their cache", "reset_incomplete")
    } else {
        ("execute the command", "command_incomplete")
    };
    let message = format!(
        "{failed} of {engines} engines did not {task}. The gateway's log lists them. Send the request again."
    );
    error(StatusCode::BAD_GATEWAY, &message, "upstream_error", code)
}

/// Sends the command to one engine and logs any failure. Returns `None` if there is no usable response in time.
async fn send(
    upstream: &Upstream,
    outgoing: &Outgoing,
    engine: &WorkerSpec,
    time_limit: Duration,
) -> Option<Response<String>> {
    let result = timeout(time_limit, round_trip(upstream, outgoing, engine))
        .await
        .unwrap_or_else(|_| Err("the worker did not respond in time".to_owned()));

    let reason = match &result {
        Ok(response) if response.status().is_success() => return result.ok(),
        Ok(response) => &format!("the worker refused with status {}", response.status()),
        Err(reason) => reason,
    };
    let path = outgoing.path.split('?').next().unwrap_or_default();
    warn!(worker = %engine.id, path, "a worker did not execute a command: {reason}");
    result.ok()
}

/// Sends the command and reads the engine's whole response. The error is a message for the log.
async fn round_trip(
    upstream: &Upstream,
    outgoing: &Outgoing,
    engine: &WorkerSpec,
) -> Result<Response<String>, String> {
    // A command is the same for every kind of engine.
    let request = outgoing
        .request(engine, &OTHER, None)
        .map_err(|fault| fault.name().to_owned())?;
    let response = upstream.send(request).await;
    let (head, body) = response.map_err(|failure| failure.detail)?.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| error.to_string())?.to_bytes();

    // While blocks are in use, vLLM 0.32 responds with status 200 and `{"success": false}`.
    let has_refused =
        serde_json::from_slice::<Value>(&body).is_ok_and(|body| body["success"] == false);
    if head.status.is_success() && has_refused {
        return Err("the worker refused, perhaps because requests are running".to_owned());
    }

    let mut response = Response::new(String::from_utf8_lossy(&body).into_owned());
    *response.status_mut() = head.status;
    *response.headers_mut() = headers::downstream(&head.headers);
    // Lossy decoding may have changed the length.
    response
        .headers_mut()
        .remove(axum::http::header::CONTENT_LENGTH);
    Ok(response)
}
