//! Headers that pass through the gateway, in both directions.
//!
//! End-to-end headers pass. Hop-by-hop headers (RFC 9110, 7.6.1), headers that the HTTP library writes, and the
//! gateway's own `x-covey-*` do not. `Authorization` passes unless the gateway itself checks keys or has a key for the
//! workers.

use axum::http::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, HOST,
    HeaderMap, HeaderName, HeaderValue, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRAILER,
    TRANSFER_ENCODING, UPGRADE,
};

/// API key of a client, as in Anthropic's API.
pub(crate) const API_KEY: HeaderName = HeaderName::from_static("x-api-key");
/// Worker that responded.
pub(crate) const WORKER: HeaderName = HeaderName::from_static("x-covey-worker");
/// Result of the lookup.
pub(crate) const OUTCOME: HeaderName = HeaderName::from_static("x-covey-outcome");
/// Number of prompt tokens that the worker was predicted to have cached.
pub(crate) const PREDICTED: HeaderName = HeaderName::from_static("x-covey-predicted-tokens");
/// Time for hashing, lookup and selection, in microseconds.
pub(crate) const LOOKUP_US: HeaderName = HeaderName::from_static("x-covey-lookup-us");
/// Reason for the selection of the worker.
pub(crate) const REASON: HeaderName = HeaderName::from_static("x-covey-reason");
/// Data-parallel rank that a request is for, as engines read it.
pub(crate) const DATA_PARALLEL_RANK: HeaderName = HeaderName::from_static("x-data-parallel-rank");
/// ID of a request.
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// With the value `false`, the SDKs of OpenAI and Anthropic do not retry, whatever the status is.
pub(crate) const SHOULD_RETRY: HeaderName = HeaderName::from_static("x-should-retry");

/// Priority of a request, as vLLM reads it: lower numbers first.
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

/// Returns the names that `Connection` contains. These headers apply only to the connection, and are not forwarded.
fn named_by_connection(headers: &HeaderMap) -> Vec<String> {
    let values = headers
        .get_all(CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .map(|name| name.trim().to_ascii_lowercase())
        .collect()
}

/// Returns the headers to forward. `excluded` are removed in addition to those that are never forwarded.
fn forwarded(headers: &HeaderMap, excluded: &[HeaderName]) -> HeaderMap {
    let named = named_by_connection(headers);
    let mut out = HeaderMap::with_capacity(headers.len());
    for (name, value) in headers {
        let is_removed = HOP_BY_HOP.contains(name)
            || excluded.contains(name)
            || named.iter().any(|n| n == name.as_str());
        if !is_removed && !name.as_str().starts_with("x-covey-") {
            out.append(name.clone(), value.clone());
        }
    }
    out
}

/// Authentication of a request at the worker.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Authorization<'a> {
    /// The client's.
    Client,
    /// The gateway's, if it has one.
    Gateway(Option<&'a HeaderValue>),
}

/// Returns the headers for the worker. If the gateway reads the response (`is_read`), it must not be compressed.
pub(crate) fn upstream(
    client: &HeaderMap,
    authorization: Authorization<'_>,
    is_read: bool,
) -> HeaderMap {
    let mut out = match authorization {
        Authorization::Client => forwarded(client, &[HOST, CONTENT_LENGTH, EXPECT]),
        Authorization::Gateway(own) => {
            let mut out = forwarded(
                client,
                &[HOST, CONTENT_LENGTH, EXPECT, AUTHORIZATION, API_KEY],
            );
            out.extend(own.map(|own| (AUTHORIZATION, own.clone())));
            out
        }
    };
    join_cookies(&mut out);
    if is_read {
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
        headers.insert(COOKIE, joined.expect("all parts are valid header values"));
    }
}

/// Returns the priority that a client set in a header. It has precedence over the one in the body.
pub(crate) fn priority(client: &HeaderMap) -> Option<i32> {
    client.get(PRIORITY)?.to_str().ok()?.trim().parse().ok()
}

/// Returns whether a response consists of server-sent events.
pub(crate) fn is_event_stream(headers: &HeaderMap) -> bool {
    const KIND: &[u8] = b"text/event-stream";
    let start = headers.get(CONTENT_TYPE);
    let start = start.and_then(|it| it.as_bytes().get(..KIND.len()));
    start.is_some_and(|start| start.eq_ignore_ascii_case(KIND))
}

/// Returns the headers for the client.
pub(crate) fn downstream(worker: &HeaderMap) -> HeaderMap {
    forwarded(worker, &[])
}

/// Returns a text as a header value, without characters that are not allowed there.
pub(crate) fn value(text: &str) -> HeaderValue {
    // Each request has an ID, which needs no filter.
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
        && let Ok(value) = HeaderValue::from_str(text)
    {
        return value;
    }
    let plain: String = text
        .chars()
        .filter(|c| c.is_ascii() && !c.is_ascii_control())
        .collect();
    HeaderValue::from_str(&plain).unwrap_or_else(|_| HeaderValue::from_static(""))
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
        let own = HeaderValue::from_static("Bearer own");
        assert_eq!(
            upstream(&client, Authorization::Gateway(Some(&own)), false)[AUTHORIZATION],
            own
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
