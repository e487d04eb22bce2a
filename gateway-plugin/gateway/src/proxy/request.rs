//! Creates the router's [`Request`] from an HTTP request, for the proxy and the picker.
//!
//! It first applies aliases and [`Rules`], so the router reads the body that the worker gets.

use std::sync::Arc;

use axum::http::header::CONTENT_ENCODING;
use axum::http::{HeaderMap, HeaderName, Method};
use bytes::Bytes;
use covey::{Request, Work};
use covey_prompt::Object;
use covey_router::{Router, session};

use super::alias;
use super::context::RequestContext;
use super::rules::{Checked, Rules, has_foreign_charset};
use crate::config::ApiKey;
use crate::http::fault::Fault;
use crate::http::upload::Buffer;
use crate::http::{headers, routes};

/// The head of a request.
pub(crate) struct Head<'a> {
    pub(crate) method: &'a Method,
    /// Without the query.
    pub(crate) path: &'a str,
    pub(crate) headers: &'a HeaderMap,
    /// The operator's header for sessions. It has precedence over those of agents.
    pub(crate) session_header: Option<&'a HeaderName>,
}

/// A request whose whole body has arrived.
pub(crate) struct Prepared {
    pub(crate) request: Request,
    /// The body for the worker.
    pub(crate) body: Bytes,
    /// The length of the body before the rules were applied, if they have changed it.
    pub(crate) edited_from: Option<usize>,
}

/// Edits and reads a whole body.
///
/// # Errors
/// The [`Fault`] of a rule that cannot be applied.
pub(crate) async fn prepare(
    context: &RequestContext,
    rules: &Rules,
    head: &Head<'_>,
    mut buffer: Buffer,
) -> Result<Prepared, Fault> {
    let mut encodings = head.headers.get_all(CONTENT_ENCODING).iter();
    if encodings.any(|encoding| encoding != "identity")
        && rules.needs_body(&buffer.bytes[..buffer.bytes.len().min(64)])
    {
        return Err(Fault::BodyUnreadable);
    }
    if rules.needs_form() && has_foreign_charset(head.headers) {
        return Err(Fault::BodyUnreadable);
    }
    let (frontend, own_rules, api) = (
        Arc::clone(&context.frontend),
        rules.clone(),
        rules.endpoint.api,
    );
    let (body_bytes, record) = (buffer.bytes.len(), Arc::clone(&context.record));
    let work = move || {
        alias::resolve(&mut buffer.bytes, &frontend.config.load().aliases);
        let object = Object::parse(&buffer.bytes);
        let mut checked = own_rules.check(&buffer.bytes, object.as_ref())?;
        let edited_from = checked.edit.is_some().then_some(buffer.bytes.len());
        let router = &frontend.router;
        let read = |body: &[u8], object: Option<Object<'_>>| {
            if let Some(api) = api {
                record.sample_body(api, body, router.clock().now_us());
            }
            router.read_parsed(api, body, object.as_ref())
        };
        let request = if let Some(edit) = checked.edit.take() {
            drop(object);
            edit.apply(&mut buffer.bytes);
            read(&buffer.bytes, None)
        } else {
            read(&buffer.bytes, object)
        };
        let body = buffer.freeze();
        Ok::<_, Fault>((
            Prepared {
                request,
                body,
                edited_from,
            },
            checked,
        ))
    };
    let (mut prepared, checked) = context.read_body(api, body_bytes, work).await?;
    complete(&mut prepared.request, context, rules, head, checked)?;
    Ok(prepared)
}

/// Reads the start of a body for which there is no memory.
///
/// # Errors
/// [`Fault::Overloaded`] if a rule needs the whole body, or if there are several keys.
pub(crate) fn of_start(
    context: &RequestContext,
    rules: &Rules,
    head: &Head<'_>,
    start: &[u8],
) -> Result<Request, Fault> {
    // While its body arrives, a request is load of a worker. With other keys, slow uploads must not take their slots.
    if rules.has_several_keys || rules.needs_form() || rules.needs_body(start) {
        return Err(Fault::Overloaded);
    }
    let mut request = context.frontend.router.read(rules.endpoint.api, start);
    complete(&mut request, context, rules, head, Checked::default())?;
    Ok(request)
}

/// Returns the request for a WebSocket handshake. It has no prompt, whatever its path.
///
/// # Errors
/// [`Fault::NotIsolated`] if its messages could evade a rule.
pub(super) fn of_websocket(
    context: &RequestContext,
    rules: &Rules,
    head: &Head<'_>,
    model: Option<String>,
) -> Result<Request, Fault> {
    if rules.forbids_websockets() {
        return Err(Fault::NotIsolated);
    }
    let mut request = context.frontend.router.read(None, b"");
    complete(&mut request, context, rules, head, Checked::default())?;
    request.model = model;
    // Unlike other GET requests, a session loads an engine.
    if request.work != Work::Administration {
        request.work = Work::Generation;
    }
    Ok(request)
}

/// Adds the properties of the key, the path and the headers.
fn complete(
    request: &mut Request,
    context: &RequestContext,
    rules: &Rules,
    head: &Head<'_>,
    checked: Checked,
) -> Result<(), Fault> {
    request.client = context.in_flight.client;
    if let Some(key) = rules.key.as_ref().filter(|_| !checked.has_priority) {
        request.priority = key.priority;
    }
    request.stored_response = request.stored_response.take().or(checked.previous_response);
    apply_head(request, head, rules.endpoint.work);
    if rules.ignores_salt(|| engine(&context.frontend.router, request)) {
        return Err(Fault::NotIsolated);
    }
    let key = rules.key.as_ref().filter(|key| key.models.is_some());
    // A worker would describe all its models.
    if key.is_some_and(|key| head.path.contains("/models") || !allows_model(key, context, request))
    {
        return Err(Fault::ModelNotFound);
    }
    Ok(())
}

/// Checks a request that has already been accepted against the current API keys.
///
/// # Errors
/// [`Fault::InvalidKey`] if its key has been revoked, and [`Fault::ModelNotFound`] if the key has lost the model.
pub(super) fn check_access_again(context: &RequestContext, request: &Request) -> Result<(), Fault> {
    let original = context.in_flight.key().map(Arc::as_ref);
    let current = context.frontend.keys.current(original)?;

    if let (Some(original), Some(current)) = (original, current)
        && current.models.is_some()
        && current.models != original.models
        && !allows_model(&current, context, request)
    {
        return Err(Fault::ModelNotFound);
    }
    Ok(())
}

/// Returns whether a key can use the model that a request names, or else the default one.
fn allows_model(key: &ApiKey, context: &RequestContext, request: &Request) -> bool {
    let (roster, config) = (
        context.frontend.router.roster(),
        context.frontend.config.load(),
    );
    let allows = |id: &str| key.allows_model(id, &config.aliases);
    let model = roster.models().find(request.model.as_deref());
    // A stored response belongs to its key, and is read without a model.
    (request.model.is_none()
        && request.work == Work::Information
        && request.stored_response.is_some())
        || request.model.as_deref().is_some_and(allows)
        || model.is_some_and(|model| allows(&model.card().id()))
}

/// Returns the kind of the engines of a request's model, if it has workers.
fn engine(router: &Router, request: &Request) -> Option<&'static covey_router::engine::EngineKind> {
    let roster = router.roster();
    let model = roster.models().find(request.model.as_deref())?;
    // In a mixed pool, any worker can get the request.
    let mut kinds = roster.of(model.workers()).map(|it| it.description().engine);
    let unsalted = kinds.find(|kind| !kind.reads_cache_salt);
    (!model.workers().is_empty()).then(|| unsalted.unwrap_or(model.pool().engine()))
}

/// Adds the properties of the path and the headers. They have precedence over those of the body.
fn apply_head(request: &mut Request, head: &Head<'_>, work: Work) {
    request.session = session(head.headers, head.session_header).or(request.session);
    request.priority = headers::priority(head.headers).unwrap_or(request.priority);
    if request.api.is_none() {
        request.stored_response = routes::response_id(head.path).or(request.stored_response.take());
        request.model = request.model.take().or_else(|| routes::model_id(head.path));
        // The body of `/invocations` can be that of the responses API, with tools that the server runs.
        request.is_repeatable =
            !(work == Work::Generation && routes::Endpoint::of(head.path).can_continue);
    }
    // SGLang also accepts PUT for its native APIs.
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
    use covey_router::Clock;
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
        let router = Router::new(Config::new(Vec::new()), 1, Clock::new(|| 0)).expect("a router");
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
