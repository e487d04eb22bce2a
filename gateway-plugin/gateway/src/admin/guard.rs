//! Access control for the admin port, including protection against DNS rebinding and cross-site request forgery (CSRF).
//!
//! Requests that change the gateway need the admin token, which is optional on loopback. Read-only requests need only
//! an allowed `Host` header, so the admin port belongs on a private network.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::{HeaderMap, HeaderName, Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;

use crate::config::Config;
use crate::gateway::Gateway;
use crate::http::fault;

/// Middleware that rejects unauthorized requests with an explanation.
pub(super) async fn protect(
    State(gateway): State<Arc<Gateway>>,
    request: Request,
    next: Next,
) -> Response {
    let is_read_only = matches!(*request.method(), Method::GET | Method::HEAD);
    match authorize(&gateway.config(), request.headers(), is_read_only) {
        Err((status, reason)) => fault::text(status, reason.to_owned()),
        Ok(()) => next.run(request).await,
    }
}

/// Checks the host and, for requests that make changes, the origin and bearer token. The error is the response to send.
fn authorize(
    config: &Config,
    headers: &HeaderMap,
    is_read_only: bool,
) -> Result<(), (StatusCode, &'static str)> {
    let header = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let host = header(HOST).unwrap_or_default();

    // Some load balancer health checks omit `Host`. Allowing them is safe, because browsers always send it.
    let is_probe = is_read_only && !headers.contains_key(HOST);
    if !is_probe && !is_allowed_host(host, &config.admin_hosts) {
        return Err((
            StatusCode::FORBIDDEN,
            "unknown host name: add it to the admin.hosts setting, or use an IP address\n",
        ));
    }
    if is_read_only {
        return Ok(());
    }

    let is_cross_site = header(ORIGIN).is_some_and(|origin| {
        origin.split_once("://").map(|(_, origin_host)| origin_host) != Some(host)
    });
    if is_cross_site {
        return Err((
            StatusCode::FORBIDDEN,
            "cross-site requests are not allowed to modify this gateway\n",
        ));
    }

    if config.admin_tokens.is_none() && config.admin_listen.ip().is_loopback() {
        return Ok(());
    }
    let Some(tokens) = &config.admin_tokens else {
        return Err((
            StatusCode::FORBIDDEN,
            "set admin.token_file to allow requests that change the gateway\n",
        ));
    };
    match header(AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer ")) {
        Some(given) if tokens.iter().any(|token| token.matches(given.as_bytes())) => Ok(()),
        _ => Err((
            StatusCode::UNAUTHORIZED,
            "the token is missing or wrong: use --token-file, or -H \"Authorization: Bearer TOKEN\"\n",
        )),
    }
}

/// Returns whether a `Host` header holds an IP address, `localhost` or one of `names`.
///
/// This check defeats DNS rebinding: a malicious site can point its host name at the gateway, but the browser still
/// sends that name.
fn is_allowed_host(host: &str, names: &[String]) -> bool {
    let without_port = host
        .rsplit_once(':')
        .filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    let name = without_port.map_or(host, |(name, _)| name);

    let is_address = name
        .trim_start_matches('[')
        .trim_end_matches(']')
        .parse::<IpAddr>()
        .is_ok();
    is_address
        || name.eq_ignore_ascii_case("localhost")
        || names.iter().any(|known| known.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_other_sites_are_not_known() {
        let names = ["covey.internal".to_owned()];
        for host in [
            "127.0.0.1:9080",
            "[::1]:9080",
            "10.0.0.1",
            "localhost:9080",
            "Covey.Internal:9080",
        ] {
            assert!(is_allowed_host(host, &names), "{host}");
        }
        for host in [
            "",
            "evil.example:9080",
            "localhost.evil.example",
            "127.0.0.1.evil.example",
        ] {
            assert!(!is_allowed_host(host, &names), "{host}");
        }
    }
}
