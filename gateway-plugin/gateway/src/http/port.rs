//! [`Port`]: the protocol of a listener.

/// What a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    /// HTTP requests of clients.
    Clients,
    /// gRPC calls of Envoy.
    Envoy,
    /// gRPC calls of SGLang's router.
    Router,
    /// gRPC calls of health checks, which do not use TLS.
    Health,
}
