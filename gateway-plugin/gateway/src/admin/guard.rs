//! Protects the admin port against other users of the network and against web pages of other sites.
//!
//! Changes need the token. Reading needs only a known host name: the admin port belongs into a private network.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::{HeaderMap, HeaderName, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::config::Config;
use crate::gateway::Gateway;

/// Rejects a request that is not allowed, with the reason.
pub(super) async fn protect(
    State(gateway): State<Arc<Gateway>>,
    request: Request,
    next: Next,
) -> Response {
    let is_reading = matches!(*request.method(), Method::GET | Method::HEAD);
    match check(&gateway.config(), request.headers(), is_reading) {
        Err(refusal) => refusal.into_response(),
        Ok(()) => next.run(request).await,
    }
}

fn check(
    config: &Config,
    headers: &HeaderMap,
    is_reading: bool,
) -> Result<(), (StatusCode, &'static str)> {
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let host = text(HOST).unwrap_or_default();
    // Browsers always send the header, but the probes of some load balancers do not.
    let is_probe = is_reading && !headers.contains_key(HOST);
    if !is_probe && !is_known(host, &config.admin_hosts) {
        return Err((
            StatusCode::FORBIDDEN,
            "unknown host name: add it to the setting admin.hosts, or use an IP address\n",
        ));
    }
    if is_reading {
        return Ok(());
    }
    if text(ORIGIN)
        .is_some_and(|origin| origin.split_once("://").map(|(_, from)| from) != Some(host))
    {
        return Err((
            StatusCode::FORBIDDEN,
            "a page of another site must not change this gateway\n",
        ));
    }
    if config.admin_token.is_none() && config.admin_listen.ip().is_loopback() {
        return Ok(());
    }
    let Some(token) = &config.admin_token else {
        return Err((
            StatusCode::FORBIDDEN,
            "set admin.token_file to allow requests that change the gateway\n",
        ));
    };
    match text(AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer ")) {
        Some(given) if token.matches(given.as_bytes()) => Ok(()),
        _ => Err((
            StatusCode::UNAUTHORIZED,
            "the token is missing or wrong: use --token-file, or -H \"Authorization: Bearer TOKEN\"\n",
        )),
    }
}

/// A page can give its own host name any address, but it cannot send another name.
fn is_known(host: &str, names: &[String]) -> bool {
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
            assert!(is_known(host, &names), "{host}");
        }
        for host in [
            "",
            "evil.example:9080",
            "localhost.evil.example",
            "127.0.0.1.evil.example",
        ] {
            assert!(!is_known(host, &names), "{host}");
        }
    }
}
