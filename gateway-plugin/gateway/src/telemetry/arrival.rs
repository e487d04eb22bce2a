//! [`Arrival`] is what the gateway knows about a request before it reads the body.

use std::net::IpAddr;

use axum::http::header::USER_AGENT;
use axum::http::{HeaderMap, HeaderName, Method};
use covey::Work;
use covey_status::own::Caller;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::http::keys::presented_key;
use crate::http::routes::{Endpoint, Route};

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// A request's head, and where it came from.
pub(crate) struct Arrival<'a> {
    pub(crate) method: &'a Method,
    pub(crate) path: &'a str,
    pub(crate) route: Route,
    pub(crate) headers: &'a HeaderMap,
    /// The other end of the connection. `None` in endpoint picker mode.
    pub(crate) peer: Option<IpAddr>,
    /// Whether the gateway requires an API key, and the request has no valid one.
    pub(crate) failed_authentication: bool,
}

impl Arrival<'_> {
    /// Identifies the client for health reporting. Returns `None` if the request cannot be meant for inference, so that
    /// a monitor that lists the models can neither raise nor hide an outage.
    pub(super) fn caller(&self) -> Option<Caller> {
        let may_be_inference = match self.route {
            // An unknown path may come from a wrong base URL.
            Route::Forward(Some(_)) | Route::Rejected => true,
            Route::Forward(None) => matches!(
                Endpoint::from_path(self.path).work,
                Work::Generation | Work::Computation
            ),
            Route::Healthz | Route::Readyz | Route::Models | Route::Command(_) => false,
        };
        if !may_be_inference || ![Method::POST, Method::PUT].contains(self.method) {
            return None;
        }

        Some(Caller {
            address: address_hash(self.peer),
            source: self.source(),
            key: presented_key(self.headers).map(xxh3_64),
            path: xxh3_64(self.path.as_bytes()),
            model: None,
        })
    }

    /// Hashes the client's address and the product name in its user agent. Behind a load balancer, only the headers
    /// tell clients apart. They can be forged, but they grant nothing.
    fn source(&self) -> u64 {
        let header = |name| {
            self.headers
                .get(name)
                .map_or(&[][..], |value| value.as_bytes())
        };
        // The version is left out, because a client that has been upgraded is still the same client.
        let product = header(USER_AGENT).split(|byte| *byte == b'/').next();

        let origin = xxh3_64_with_seed(header(FORWARDED_FOR), address_hash(self.peer));
        xxh3_64_with_seed(product.unwrap_or_default(), origin)
    }
}

pub(super) fn address_hash(peer: Option<IpAddr>) -> u64 {
    match peer {
        Some(IpAddr::V4(ip)) => xxh3_64(&ip.octets()),
        Some(IpAddr::V6(ip)) => xxh3_64(&ip.octets()),
        None => 0,
    }
}
