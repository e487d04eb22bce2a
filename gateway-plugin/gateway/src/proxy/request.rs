//! Builds the router's [`Request`] from an HTTP request, for both the proxy and the picker.
//!
//! Model aliases and the security [`Rules`] are applied first, so the router sees the body that the worker will
//! receive, except for the cache salt that [`Isolation`] adds to each attempt. A *stored response* is one that an
//! engine keeps for the Responses API. Requests that refer to one must be routed to that engine.

use std::sync::Arc;

use axum::http::header::CONTENT_ENCODING;
use axum::http::{HeaderMap, HeaderName, Method};
use bytes::Bytes;
use covey::{Api, Request, Work};
use covey_prompt::{Edit, Object, Preparation};
use covey_router::session;

use super::alias;
use super::context::RequestContext;
use super::frontend::Frontend;
use super::isolation::Isolation;
use super::rules::{Checked, Rules, has_foreign_charset};
use super::stream_usage;
use crate::config::ApiKey;
use crate::http::fault::Fault;
use crate::http::upload::Buffer;
use crate::http::{headers, routes};
use crate::telemetry::record::RequestRecord;

/// How much of a compressed body is inspected to decide whether an engine might still parse it as JSON.
const SNIFF_BYTES: usize = 64;

/// A request's method, path and headers.
pub(crate) struct Head<'a> {
    pub(crate) method: &'a Method,
    /// The path without the query.
    pub(crate) path: &'a str,
    pub(crate) headers: &'a HeaderMap,
    /// The configured session ID header, which takes precedence over the ones that common agents send.
    pub(crate) session_header: Option<&'a HeaderName>,
}

/// A request whose whole body has arrived.
pub(crate) struct Prepared {
    pub(crate) request: Request,
    /// The body for the worker.
    pub(crate) body: Bytes,
    /// The body's length before the rules edited it, or `None` if they left it unchanged.
    pub(crate) original_len: Option<usize>,
    /// The request's isolation, with the edits that it has planned for `body`.
    pub(crate) isolation: Option<Isolation>,
    /// The edit of `body` that asks for a stream's usage, if a token quota needs that.
    pub(crate) usage_edit: Option<Edit>,
}

/// Sanitizes and parses a fully buffered body, on another thread if that is expensive.
///
/// # Errors
/// A [`Fault`] if the request violates a rule, or is encoded in a way that the rules cannot inspect.
pub(crate) async fn prepare(
    context: &RequestContext,
    rules: &Rules,
    head: &Head<'_>,
    buffer: Buffer,
) -> Result<Prepared, Fault> {
    let mut encodings = head.headers.get_all(CONTENT_ENCODING).iter();
    let is_compressed = encodings.any(|encoding| encoding != "identity");
    if is_compressed && rules.needs_body(&buffer.bytes[..buffer.bytes.len().min(SNIFF_BYTES)]) {
        return Err(Fault::BodyUnreadable);
    }
    if rules.needs_form() && has_foreign_charset(head.headers) {
        return Err(Fault::BodyUnreadable);
    }

    let body_bytes = buffer.bytes.len();
    let work = {
        let frontend = Arc::clone(&context.frontend);
        let rules = rules.clone();
        let record = Arc::clone(&context.record);
        move || edit_and_parse(&frontend, rules, &record, buffer)
    };
    let (mut prepared, checked) = context
        .read_body(rules.endpoint.api, body_bytes, work)
        .await?;

    finish_and_authorize(&mut prepared.request, context, rules, head, checked)?;
    Ok(prepared)
}

/// The CPU-bound part of [`prepare`]: resolves the alias, applies the rules, and has the router hash the prompt.
fn edit_and_parse(
    frontend: &Frontend,
    rules: Rules,
    record: &RequestRecord,
    mut buffer: Buffer,
) -> Result<(Prepared, Checked), Fault> {
    if let Some(alias) = alias::resolve(&mut buffer.bytes, &frontend.config.load().aliases) {
        record.on_alias(alias);
    }
    let object = Object::parse(&buffer.bytes);
    let mut checked = rules.check(&buffer.bytes, object.as_ref())?;

    // The parsed object is reused below, so an edit must replace it.
    let mut original_len = None;
    let object = if let Some(edit) = checked.edit.take() {
        drop(object);
        original_len = Some(buffer.bytes.len());
        edit.apply(&mut buffer.bytes);
        Object::parse(&buffer.bytes)
    } else {
        object
    };

    let router = &frontend.router;
    let api = rules.endpoint.api;
    if let Some(api) = api {
        record.sample_body(api, &buffer.bytes, router.clock().now().as_micros());
    }
    let key_and_object = rules.key.as_deref().zip(object.as_ref());
    let usage = key_and_object.and_then(|(key, object)| stream_usage::plan(key, api, object));
    let mut isolation = rules.isolation;
    let request = read(
        frontend,
        api,
        &buffer.bytes,
        object.as_ref(),
        isolation.as_mut().zip(rules.key.as_deref()),
        usage.as_ref(),
    );
    let usage_edit = object
        .zip(usage)
        .filter(|_| request.is_stream)
        .map(|(object, usage)| object.edit(&[usage]));

    let prepared = Prepared {
        request,
        body: buffer.freeze(),
        original_len,
        isolation,
        usage_edit,
    };
    Ok((prepared, checked))
}

/// Has the router hash a prompt, with the cache salt of the tenant if that is isolated.
fn read(
    frontend: &Frontend,
    api: Option<Api>,
    body: &[u8],
    object: Option<&Object<'_>>,
    isolated: Option<(&mut Isolation, &ApiKey)>,
    usage: Option<&stream_usage::Change>,
) -> Request {
    let router = &frontend.router;
    let mut preparation = Preparation {
        object,
        cache_salt: None,
    };
    let Some((isolation, key)) = isolated else {
        return router.read_prepared(api, body, preparation);
    };

    let salt = isolation.plan(key, object, usage);
    preparation.cache_salt = Some(&salt);
    let mut request = router.read_prepared(api, body, preparation);
    isolation.adapt_lookup(router, &mut request);
    request
}

/// Builds a request from the first bytes of a body that could not be buffered.
///
/// # Errors
/// [`Fault::Overloaded`] if a rule needs the whole body, or if there are several tenants.
pub(crate) fn from_prefix(
    context: &RequestContext,
    rules: &Rules,
    head: &Head<'_>,
    prefix: &[u8],
) -> Result<Request, Fault> {
    // A streamed request occupies a worker during its upload, so slow uploads could starve other tenants.
    if rules.is_multi_tenant || rules.needs_form() || rules.needs_body(prefix) {
        return Err(Fault::Overloaded);
    }

    let mut isolation = rules.isolation.clone();
    let isolated = isolation.as_mut().zip(rules.key.as_deref());
    let mut request = read(
        &context.frontend,
        rules.endpoint.api,
        prefix,
        None,
        isolated,
        None,
    );
    finish_and_authorize(&mut request, context, rules, head, Checked::default())?;
    Ok(request)
}

/// Builds the request for a WebSocket handshake, which never has a prompt.
///
/// # Errors
/// [`Fault::NotIsolated`] if the session's messages could bypass a rule.
pub(super) fn for_websocket(
    context: &RequestContext,
    rules: &Rules,
    head: &Head<'_>,
    model: Option<String>,
) -> Result<Request, Fault> {
    if rules.forbids_websockets() {
        return Err(Fault::NotIsolated);
    }

    let mut request = context.frontend.router.read(None, b"");
    finish_and_authorize(&mut request, context, rules, head, Checked::default())?;
    request.model = model;

    // Unlike other GET requests, a WebSocket session puts load on the engine.
    if request.work != Work::Administration {
        request.work = Work::Generation;
    }
    Ok(request)
}

/// Adds the tenant, path and headers to a parsed request, then enforces the tenant's cache isolation and model
/// allowlist.
fn finish_and_authorize(
    request: &mut Request,
    context: &RequestContext,
    rules: &Rules,
    head: &Head<'_>,
    checked: Checked,
) -> Result<(), Fault> {
    request.tenant = context.in_flight.tenant;
    if !checked.has_priority
        && let Some(key) = &rules.key
    {
        request.priority = key.priority;
    }
    request.stored_response = request.stored_response.take().or(checked.previous_response);
    apply_head(request, head, rules.endpoint.work);

    if let Some(isolation) = &rules.isolation
        && isolation.is_refused(&context.frontend.router, request)
    {
        context.record.on_parsed(&context.frontend.router, request);
        return Err(Fault::NotIsolated);
    }

    // Model listing endpoints are denied as well, because a worker would reveal all its models.
    if let Some(key) = &rules.key
        && key.models.is_some()
        && (head.path.contains("/models") || !allows_model(key, context, request))
    {
        context.record.on_parsed(&context.frontend.router, request);
        return Err(Fault::ModelNotFound);
    }
    Ok(())
}

/// Checks a request that has already been accepted against the current API keys. `unchecked_key` is the key that it
/// presented while authentication was off.
///
/// # Errors
/// [`Fault::InvalidKey`] if its key has been revoked, and [`Fault::ModelNotFound`] if the key has lost the model.
pub(super) fn check_access_again(
    context: &RequestContext,
    request: &Request,
    unchecked_key: Option<&[u8]>,
) -> Result<(), Fault> {
    let original = context.in_flight.key().map(Arc::as_ref);
    let current = context.frontend.keys.current(original, unchecked_key)?;

    if let Some(current) = current
        && current.models.is_some()
        && original.is_none_or(|original| original.models != current.models)
        && !allows_model(&current, context, request)
    {
        return Err(Fault::ModelNotFound);
    }
    Ok(())
}

/// Returns whether a key may use the requested model, or the default model if the request has none.
fn allows_model(key: &ApiKey, context: &RequestContext, request: &Request) -> bool {
    // Fetching a stored response needs no model, and tenants can only access the ones they created.
    let fetches_stored_response = request.model.is_none()
        && request.work == Work::Information
        && request.stored_response.is_some();
    if fetches_stored_response {
        return true;
    }

    let fleet = context.frontend.router.fleet_snapshot();
    let config = context.frontend.config.load();
    let requested = request.model.as_deref();
    let resolved = fleet.models().find(requested);

    let allows = |id: &str| key.allows_model(id, &config.aliases);
    requested.is_some_and(allows) || resolved.is_some_and(|model| allows(&model.card().id()))
}

/// Fills in what the method, path and headers say about a request. Headers take precedence over the body.
fn apply_head(request: &mut Request, head: &Head<'_>, work: Work) {
    request.session = session(head.headers, head.session_header).or(request.session);
    request.is_client_retry = covey_router::is_client_retry(head.headers);
    request.priority = headers::priority(head.headers).unwrap_or(request.priority);

    if request.api.is_none() {
        request.stored_response = routes::response_id(head.path).or(request.stored_response.take());
        request.model = request.model.take().or_else(|| routes::model_id(head.path));
        // `/invocations` may carry a Responses API body with server-side tools, which are unsafe to run twice.
        request.is_repeatable =
            !(work == Work::Generation && routes::Endpoint::from_path(head.path).can_continue);
    }

    // Only POST requests carry a prompt, except that SGLang's native APIs also accept PUT.
    let has_prompt = [Method::POST, Method::PUT].contains(head.method);
    request.work = if has_prompt || work == Work::Administration {
        work
    } else {
        Work::Information
    };
}

#[cfg(test)]
mod tests {
    use covey::Config;
    use covey_router::{Clock, Router};
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    /// Returns the session of a request whose body has named the session 7.
    fn session_of(given: &[(&'static str, &str)], configured: Option<&HeaderName>) -> Option<u64> {
        let header = |(name, value): &(&'static str, &str)| {
            (HeaderName::from_static(name), headers::value(value))
        };
        let head = Head {
            method: &Method::POST,
            path: "/v1/responses",
            headers: &given.iter().map(header).collect(),
            session_header: configured,
        };
        let router = Router::new(
            Config::new(Vec::new()),
            1,
            Clock::new(|| covey_router::Instant::ZERO),
        )
        .expect("a router");
        let mut request = router.read(None, b"");
        request.session = Some(7);
        apply_head(&mut request, &head, Work::Generation);
        request.session
    }

    #[test]
    fn the_configured_header_comes_first_then_those_of_agents_then_the_body() {
        let (own, wanted) = (HeaderName::from_static("x-chat"), Some(xxh3_64(b"s")));
        for name in [
            "x-claude-code-session-id",
            "session-id",
            "session_id",
            "x-session-id",
            "x-session-affinity",
        ] {
            assert_eq!(session_of(&[(name, "s")], None), wanted, "{name}");
            let both = |known, chat| session_of(&[(name, known), ("x-chat", chat)], Some(&own));
            assert_eq!((both("other", "s"), both("s", "")), (wanted, wanted));
            assert_eq!(session_of(&[(name, "")], None), Some(7));
        }
        assert_eq!(session_of(&[("x-chat", "s")], None), Some(7));
    }
}
