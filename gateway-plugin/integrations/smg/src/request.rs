//! Turns a client's generation request into a request for Covey.
//!
//! The prompt is hashed from the client's JSON, so HTTP and gRPC workers get the same placements as at `covey gateway`.

use std::sync::Arc;

use axum::body::{to_bytes, Body};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use covey::Api;
use covey_gateway::embedded::TrackedRequest;
use parking_lot::Mutex;
use smg::tenant::RouteRequestMeta;

use crate::response::observe;
use crate::routing::{Routing, CURRENT};
use crate::workers::Workers;

/// Runs SMG's handler for a request.
pub(crate) async fn handle(
    workers: &Workers,
    has_tenants: bool,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let Some(api) = Api::ALL.into_iter().find(|api| api.path() == path) else {
        return next.run(request).await;
    };

    // SMG's outer layers limit the size and the duration of the upload. Their errors must reach SMG's handler.
    let (parts, body) = request.into_parts();
    let body = match to_bytes(body, usize::MAX).await {
        Ok(body) => body,
        Err(error) => {
            return next
                .run(Request::from_parts(parts, failing_body(error)))
                .await
        }
    };

    let tenant = has_tenants.then(|| tenant_name(&parts).unwrap_or_default());
    let request = dispatch(workers, api, &parts, &body, tenant).await;
    let has_target = parts.headers.contains_key("x-smg-target-worker");
    let routing = Arc::new(Mutex::new(Routing::new(request, has_target)));

    let handler = next.run(Request::from_parts(parts, body.into()));
    let response = CURRENT.scope(Arc::clone(&routing), handler).await;
    observe(routing, response)
}

async fn dispatch(
    workers: &Workers,
    api: Api,
    parts: &Parts,
    body: &Bytes,
    tenant: Option<&str>,
) -> TrackedRequest {
    let mut request = workers
        .covey
        .member()
        .read(Some(api), &parts.headers, body)
        .await;

    let name = request.model.as_deref().unwrap_or_default();
    if let Some(canonical) = workers.registry.resolve_model_alias(name) {
        request.model = Some(canonical.to_string());
    }

    workers.covey.dispatch(request, &parts.headers, tenant)
}

/// Returns the tenant that SMG has authenticated or read from a trusted header. SMG's fallback, the client's address,
/// is ignored, because it usually belongs to a load balancer.
fn tenant_name(parts: &Parts) -> Option<&str> {
    let key = parts
        .extensions
        .get::<RouteRequestMeta>()?
        .tenant_key()
        .as_str();
    key.strip_prefix("auth:")
        .or_else(|| key.strip_prefix("header:"))
}

/// Returns a body that fails with the original cause of `error`.
fn failing_body(error: axum::Error) -> Body {
    match error.into_inner().downcast::<axum::Error>() {
        Ok(wrapped) => failing_body(*wrapped),
        Err(cause) => Body::from_stream(futures_util::stream::iter([Err::<Bytes, _>(cause)])),
    }
}
