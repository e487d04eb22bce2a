//! The opening handshake of a WebSocket ([RFC 6455, 4](https://www.rfc-editor.org/rfc/rfc6455#section-4)).
//! It is routed and retried like other requests. The worker checks its `Sec-WebSocket-*` headers.
//!
//! The query parameter `model` selects the pool, as in OpenAI's Realtime API. vLLM 0.32 ignores it and checks the model
//! of a later `session.update` event
//! ([connection.py](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/speech_to_text/realtime/connection.py)).
//! The gateway cannot wait for that event, because the worker speaks first.

use std::collections::BTreeMap;

use axum::http::header::{CONNECTION, UPGRADE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method};
use covey_crdt::id::ModelName;
use covey_router::workers::ModelCard;
use hyper::upgrade::OnUpgrade;
use url::form_urlencoded;

/// For a WebSocket handshake, returns the future that resolves to the client's upgraded connection. Other upgrades,
/// such as `h2c`, are ignored, because they would let a client reach any path on a worker.
pub(super) fn upgrade(request: &mut Parts) -> Option<OnUpgrade> {
    // hyper adds the extension only to requests that can be upgraded.
    let upgrade = request.extensions.remove::<OnUpgrade>()?;
    is_handshake(&request.method, &request.headers).then_some(upgrade)
}

pub(crate) fn is_handshake(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::GET
        && has_token(headers, UPGRADE, "websocket")
        && has_token(headers, CONNECTION, "upgrade")
}

/// Adds the hop-by-hop headers that request or confirm the upgrade.
pub(super) fn add_headers(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}

/// Returns the `model` query parameter in `path`. If it is an alias, rewrites it in place and returns the real model.
pub(crate) fn resolve_model(
    path: &mut String,
    aliases: &BTreeMap<String, ModelName>,
) -> Option<String> {
    let (_, query) = path.split_once('?')?;
    // If a parameter is repeated, the engines' framework (Starlette) uses the last one.
    let (pair, name) = query.rsplit('&').find_map(|pair| {
        let (key, value) = form_urlencoded::parse(pair.as_bytes()).next()?;
        (key == "model" && !value.is_empty()).then(|| (pair, value.into_owned()))
    })?;
    let Some(model) = aliases.get(&name) else {
        return Some(name);
    };

    let model = ModelCard::base(model).id();
    let encoded: String = form_urlencoded::byte_serialize(model.as_bytes()).collect();

    // `pair` borrows from `path`, so the pointer difference is its offset.
    let start = pair.as_ptr().addr() - path.as_ptr().addr();
    path.replace_range(start..start + pair.len(), &format!("model={encoded}"));
    Some(model)
}

/// Returns whether a comma-separated header contains `token`, ignoring case.
fn has_token(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).into_iter();
    values
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        .any(|part| part.trim_ascii().eq_ignore_ascii_case(token.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_model_is_decoded_and_only_an_alias_changes_the_query() {
        let model = ModelName::new("org/m").expect("a name");
        let aliases = BTreeMap::from([("gpt 4".to_owned(), model)]);
        for (given, model, sent) in [
            ("/r", None, "/r"),
            ("/r?model=&xmodel=a", None, "/r?model=&xmodel=a"),
            ("/r?model=a%2Fb&x=%7e", Some("a/b"), "/r?model=a%2Fb&x=%7e"),
            ("/r?model=a&model=b", Some("b"), "/r?model=a&model=b"),
            (
                "/r?x=%7e&model=gpt+4&y",
                Some("org/m"),
                "/r?x=%7e&model=org%2Fm&y",
            ),
        ] {
            let mut path = given.to_owned();
            assert_eq!(resolve_model(&mut path, &aliases).as_deref(), model);
            assert_eq!(path, sent);
        }
    }
}
