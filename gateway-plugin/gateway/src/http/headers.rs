//! Decides which headers the gateway forwards, in both directions.
//!
//! End-to-end headers are forwarded. Hop-by-hop headers (RFC 9110, 7.6.1), headers that the HTTP library sets, and
//! `x-covey-*` headers are removed. `Authorization` is forwarded unless the gateway authenticates clients itself or has
//! an API key for the workers.

use axum::http::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, HOST,
    HeaderMap, HeaderName, HeaderValue, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRAILER,
    TRANSFER_ENCODING, UPGRADE,
};

/// The API key header of Anthropic's API.
pub(crate) const API_KEY: HeaderName = HeaderName::from_static("x-api-key");
/// Worker that responded.
pub(crate) const WORKER: HeaderName = HeaderName::from_static("x-covey-worker");
/// Zone of the worker that responded, if it has one.
pub(crate) const ZONE: HeaderName = HeaderName::from_static("x-covey-zone");
/// Outcome of the prefix cache lookup.
pub(crate) const OUTCOME: HeaderName = HeaderName::from_static("x-covey-outcome");
/// Number of prompt tokens that the worker was predicted to have cached.
pub(crate) const PREDICTED: HeaderName = HeaderName::from_static("x-covey-predicted-tokens");
/// Time for hashing, lookup and selection, in microseconds.
pub(crate) const LOOKUP_US: HeaderName = HeaderName::from_static("x-covey-lookup-us");
/// Why the worker was selected.
pub(crate) const REASON: HeaderName = HeaderName::from_static("x-covey-reason");
/// Tells the engine which data-parallel rank should serve the request.
pub(crate) const DATA_PARALLEL_RANK: HeaderName = HeaderName::from_static("x-data-parallel-rank");
/// An SGLang header that can overrule the selected rank.
pub(crate) const RANK_OVERRIDE: HeaderName = HeaderName::from_static("x-override-routed-dp-rank");
/// ID of a request, where Anthropic's SDKs look for it.
pub(crate) const ANTHROPIC_REQUEST_ID: HeaderName = HeaderName::from_static("request-id");
/// ID of a request.
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// When `false`, the OpenAI and Anthropic SDKs do not retry, regardless of the status.
pub(crate) const SHOULD_RETRY: HeaderName = HeaderName::from_static("x-should-retry");

/// vLLM's request priority header. Lower numbers go first.
pub(crate) const PRIORITY: HeaderName = HeaderName::from_static("x-vllm-priority");

const HOP_BY_HOP: [HeaderName; 9] = [
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    TE,
    TRAILER,
    TRANSFER_ENCODING,
    UPGRADE,
];

/// Returns the additional hop-by-hop headers listed in `Connection`. They are sorted, because a client can list
/// thousands, and each of its headers is looked up among them.
fn named_by_connection(headers: &HeaderMap) -> Vec<String> {
    let values = headers
        .get_all(CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let mut names: Vec<_> = values
        .flat_map(|value| value.split(','))
        .map(|name| name.trim().to_ascii_lowercase())
        .collect();

    names.sort_unstable();
    names
}

/// Returns the headers to forward. `excluded` are removed in addition to those that are never forwarded.
fn forwarded(headers: &HeaderMap, excluded: &[HeaderName]) -> HeaderMap {
    let connection_headers = named_by_connection(headers);
    let mut out = HeaderMap::with_capacity(headers.len());

    for (name, value) in headers {
        let is_removed = HOP_BY_HOP.contains(name)
            || excluded.contains(name)
            || connection_headers
                .binary_search_by_key(&name.as_str(), String::as_str)
                .is_ok();
        if !is_removed && !name.as_str().starts_with("x-covey-") {
            out.append(name.clone(), value.clone());
        }
    }
    out
}

/// Which credentials the worker receives.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Authorization<'a> {
    /// Pass the client's credentials through.
    Client,
    /// Strip the client's credentials, and send the gateway's key if it has one.
    Gateway(Option<&'a HeaderValue>),
}

/// Returns the request headers for the worker. Disables compression if the gateway needs to parse the response.
pub(crate) fn upstream(
    client: &HeaderMap,
    authorization: Authorization<'_>,
    parses_response: bool,
) -> HeaderMap {
    let mut out = match authorization {
        Authorization::Client => forwarded(client, &[HOST, CONTENT_LENGTH, EXPECT]),
        Authorization::Gateway(key) => {
            let mut out = forwarded(
                client,
                &[HOST, CONTENT_LENGTH, EXPECT, AUTHORIZATION, API_KEY],
            );
            out.extend(key.map(|key| (AUTHORIZATION, key.clone())));
            out
        }
    };

    join_cookies(&mut out);
    if parses_response {
        out.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    }
    out
}

/// Joins the cookies that an HTTP/2 client has sent as separate headers. HTTP/1.1 allows only one
/// ([RFC 9113, 8.2.3](https://www.rfc-editor.org/rfc/rfc9113#section-8.2.3)).
fn join_cookies(headers: &mut HeaderMap) {
    let cookies = headers.get_all(COOKIE).into_iter();
    let cookies: Vec<&[u8]> = cookies.map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1 {
        let joined = HeaderValue::from_bytes(&cookies.join(&b"; "[..]));
        headers.insert(
            COOKIE,
            joined.expect("joining valid header values should produce a valid one"),
        );
    }
}

/// Returns the priority from the request headers, which takes precedence over one in the body.
pub(crate) fn priority(client: &HeaderMap) -> Option<i32> {
    client.get(PRIORITY)?.to_str().ok()?.trim().parse().ok()
}

/// Returns whether a response consists of server-sent events.
pub(crate) fn is_event_stream(headers: &HeaderMap) -> bool {
    const MEDIA_TYPE: &[u8] = b"text/event-stream";

    headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.as_bytes().get(..MEDIA_TYPE.len()))
        .is_some_and(|prefix| prefix.eq_ignore_ascii_case(MEDIA_TYPE))
}

/// Returns the response headers for the client.
pub(crate) fn downstream(worker: &HeaderMap) -> HeaderMap {
    forwarded(worker, &[])
}

/// Converts a string into a header value, dropping everything except printable ASCII.
pub(crate) fn value(text: &str) -> HeaderValue {
    // Fast path: this runs for every request ID, and those never need filtering.
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
        && let Ok(value) = HeaderValue::from_str(text)
    {
        return value;
    }

    let printable: String = text
        .chars()
        .filter(|c| c.is_ascii() && !c.is_ascii_control())
        .collect();
    HeaderValue::from_str(&printable).unwrap_or_else(|_| HeaderValue::from_static(""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hop_by_hop_headers_are_removed_and_others_are_forwarded() {
        let mut client = HeaderMap::new();
        for (name, text) in [
            ("authorization", "Bearer k"),
            ("connection", "close, X-Hop"),
            ("x-hop", "1"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("host", "gateway"),
            ("content-length", "3"),
            ("accept-encoding", "gzip"),
            ("x-covey-worker", "w0"),
            ("x-request-id", "r1"),
            ("x-request-id", "r2"),
        ] {
            client.append(
                HeaderName::from_static(name),
                HeaderValue::from_static(text),
            );
        }
        let hidden = upstream(&client, Authorization::Gateway(None), false);
        assert!(!hidden.contains_key(AUTHORIZATION) && hidden.contains_key(REQUEST_ID));
        let key = HeaderValue::from_static("Bearer own");
        assert_eq!(
            upstream(&client, Authorization::Gateway(Some(&key)), false)[AUTHORIZATION],
            key
        );
        let upstream = upstream(&client, Authorization::Client, true);
        let mut names: Vec<_> = upstream
            .iter()
            .map(|(n, v)| format!("{n}: {}", v.to_str().expect("text")))
            .collect();
        names.sort();
        assert_eq!(
            names,
            [
                "accept-encoding: identity",
                "authorization: Bearer k",
                "x-request-id: r1",
                "x-request-id: r2"
            ]
        );
    }

    #[test]
    fn any_text_becomes_a_header_value() {
        assert_eq!(value("w\u{e9}\n1"), "w1");
    }
}
