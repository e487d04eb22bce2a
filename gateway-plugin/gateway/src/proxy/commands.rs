//! Sends a command to all workers of a pool. After a reset of the prefix cache, it also removes their coverage.
//!
//! A worker that is left out would keep blocks of old weights, or go on generating while the others pause.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::http::{HeaderMap, Method, Response, StatusCode};
use bytes::Bytes;
use covey::WorkerSpec;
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

/// Timeout for one engine, and the number of engines that get a command at the same time. An engine can wait for its
/// requests to end, or load weights.
const TIMEOUT: Duration = Duration::from_secs(600);
const RESET_TIMEOUT: Duration = Duration::from_secs(30);
const CONCURRENCY: usize = 64;
/// Maximum size of an engine's response.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Sends a command to the workers of the model that the query or the body names, or else to all workers. If all succeed,
/// the result is the response of one of them. `path` contains the query.
pub(crate) async fn broadcast<B: From<String>>(
    frontend: &Frontend,
    command: Command,
    method: Method,
    path: String,
    headers: HeaderMap,
    body: Bytes,
) -> Response<B> {
    let (router, config) = (&frontend.router, frontend.config.load_full());
    let query = path.split_once('?').map_or("", |(_, query)| query);
    let in_query = url::form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == "model");
    let model = in_query
        .map(|(_, name)| name.into_owned())
        .or_else(|| covey_prompt::model_name(&body))
        .map(|name| alias::target(&name, &config.aliases).unwrap_or(name));
    if command.needs_model && model.is_none() && router.roster().models().pools().len() > 1 {
        let message = "The gateway has several models, and this command fits only one. Add `?model=NAME` to the URL.";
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
        has_clients_key: false,
        is_administrative: true,
        upgrade: None,
        isolation: None,
    };
    // One request reaches all data-parallel ranks of an engine.
    let mut urls = BTreeSet::new();
    let engines: Vec<_> = workers
        .iter()
        .map(|worker| worker.spec())
        .filter(|spec| urls.insert(spec.url.clone()))
        .collect();
    // An engine may load weights for minutes, but resets its cache at once.
    let is_quick = command.is_reset && !command.needs_model;
    let limit = if is_quick { RESET_TIMEOUT } else { TIMEOUT };
    let (outgoing, workers) = (&outgoing, &workers);
    let sends = engines.iter().map(|engine| async move {
        let response = send(&frontend.upstream, outgoing, engine, limit).await?;
        let is_reset = command.is_reset && response.status().is_success();
        let ranks = workers
            .iter()
            .filter(|it| is_reset && it.spec().url == engine.url);
        ranks.for_each(|rank| router.probes().record_cache_reset(rank));
        Some(response)
    });
    let responses = stream::iter(sends.collect::<Vec<_>>()).buffer_unordered(CONCURRENCY);
    combined(responses.collect().await, is_quick)
}

/// Returns the response of one engine if all have succeeded, or if all have rejected the command as invalid.
fn combined<B: From<String>>(
    mut responses: Vec<Option<Response<String>>>,
    is_reset: bool,
) -> Response<B> {
    let engines = responses.len();
    let count = |holds: fn(&StatusCode) -> bool| {
        let statuses = responses.iter().flatten().map(Response::status);
        statuses.filter(holds).count()
    };
    let failed = engines - count(StatusCode::is_success);
    // SGLang answers 400 to a reset while requests are running.
    let is_invalid = count(StatusCode::is_client_error) == engines && !is_reset;
    match responses.pop().flatten() {
        Some(response) if failed == 0 || is_invalid => response.map(B::from),
        Some(_) | None => {
            let (task, code) = if is_reset {
                ("reset their cache", "reset_incomplete")
            } else {
                ("execute the command", "command_incomplete")
            };
            let message = format!(
                "{failed} of {engines} engines did not {task}. The gateway's log names them. Send the request again."
            );
            error(StatusCode::BAD_GATEWAY, &message, "upstream_error", code)
        }
    }
}

/// Sends the command to one engine. Returns its response, if that is a success or an error status.
async fn send(
    upstream: &Upstream,
    outgoing: &Outgoing,
    engine: &WorkerSpec,
    limit: Duration,
) -> Option<Response<String>> {
    let exchange = async {
        let request = outgoing
            .request(engine, None)
            .map_err(|fault| fault.name().to_owned())?;
        let response = upstream.send(request).await;
        let (head, body) = response.map_err(|failure| failure.detail)?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| error.to_string())?.to_bytes();
        // While blocks are in use, vLLM 0.32 responds with status 200 and `{"success": false}`.
        let has_refused =
            serde_json::from_slice::<Value>(&body).is_ok_and(|body| body["success"] == false);
        if head.status.is_success() && has_refused {
            return Err("it refused, perhaps because requests are running".to_owned());
        }
        let mut response = Response::new(String::from_utf8_lossy(&body).into_owned());
        (*response.status_mut(), *response.headers_mut()) =
            (head.status, headers::downstream(&head.headers));
        response
            .headers_mut()
            .remove(axum::http::header::CONTENT_LENGTH);
        Ok(response)
    };
    let result = timeout(limit, exchange)
        .await
        .unwrap_or_else(|_| Err("it did not respond in time".to_owned()));
    let path = outgoing.path.split('?').next().unwrap_or_default();
    let why = match &result {
        Ok(response) if response.status().is_success() => return result.ok(),
        Ok(response) => &format!("it refused with status {}", response.status()),
        Err(why) => why,
    };
    warn!(worker = %engine.id, path, "a worker did not execute a command: {why}");
    result.ok()
}
