//! The HTTP client for health checks and other probes. Its separate connection pool keeps probes from queueing behind
//! inference requests.

use std::error::Error;
use std::io;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustix::io::Errno;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};
use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio::time::timeout;

/// The idle timeout for pooled connections. It is below the engines' 5 s timeout, so that we never reuse a connection
/// that the engine is about to close.
pub const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(4);

/// The most header fields in an HTTP/1 request or response. hyper's default is 100, whereas nginx accepts 1,000 in a
/// request (`max_headers`), and as many as fit into one memory page in a response (`proxy_buffer_size`).
///
/// Above 100, hyper 1.13 takes its two scratch arrays from the heap instead of the stack (`proto/h1/role.rs`). It neither
/// initializes nor keeps them, so an ordinary message touches no more memory than before.
pub const HEADERS_MAX: usize = 1_024;

/// The granularity of [`lenient_timeout`].
pub(super) const TIMEOUT_STEP: Duration = Duration::from_millis(100);

/// Reason for rejecting an https URL on a host without a CA bundle.
const NO_CA_BUNDLE: &str = "https needs CA certificates, and this host has none; install the package ca-certificates, or set \
                            SSL_CERT_FILE or SSL_CERT_DIR, and restart";

/// Creates the client. Probes pass no `connect_timeout`, because it would also fire when the gateway is CPU-starved.
pub(super) fn new(connect_timeout: Option<Duration>) -> Result<reqwest::Client, reqwest::Error> {
    http_client(|builder| {
        let builder = builder
            .no_proxy()
            .http1_max_headers(HEADERS_MAX)
            .redirect(reqwest::redirect::Policy::none());
        let builder = match connect_timeout {
            Some(timeout) => builder.connect_timeout(timeout),
            None => builder,
        };
        builder
            .tcp_nodelay(true)
            .pool_idle_timeout(IDLE_CONNECTION_TIMEOUT)
    })
}

/// Creates an HTTP client, even on a host without a CA bundle. On such a host, all HTTPS requests fail, which
/// [`check_ca_bundle`] can detect in advance.
///
/// # Errors
/// Fails if `configure` sets invalid options.
pub fn http_client(
    configure: impl Fn(reqwest::ClientBuilder) -> reqwest::ClientBuilder,
) -> Result<reqwest::Client, reqwest::Error> {
    configure(reqwest::Client::builder().tls_backend_preconfigured(tls_config())).build()
}

/// Checks that this host has the CA certificates needed to connect to `url`. The result is cached, because existing
/// clients would not pick up new certificates anyway.
///
/// # Errors
/// Returns a message for the operator if the URL uses HTTPS and the host has no CA certificates.
pub fn check_ca_bundle(url: &str) -> Result<(), &'static str> {
    static HAS_BUNDLE: LazyLock<bool> =
        LazyLock::new(|| tls_builder().with_platform_verifier().is_ok());
    let is_https = url::Url::parse(url).is_ok_and(|url| url.scheme() == "https");
    if is_https && !*HAS_BUNDLE {
        Err(NO_CA_BUNDLE)
    } else {
        Ok(())
    }
}

/// Returns a TLS client configuration that trusts the platform's CA certificates, or no server if there are none.
#[must_use]
pub fn tls_config() -> ClientConfig {
    tls_builder()
        .with_platform_verifier()
        .unwrap_or_else(|_| tls_builder().with_root_certificates(RootCertStore::empty()))
        .with_no_client_auth()
}

/// Names the crypto provider explicitly, because the process-wide default belongs to the embedding program.
fn tls_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    #[expect(deprecated, reason = "see rustls in the workspace's Cargo.toml")]
    let provider = rustls::crypto::ring::default_provider();

    ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("ring should support the default TLS versions")
}

/// Returns whether an error was caused by this host running out of file descriptors, ports or memory. Such errors must
/// not count against the worker.
#[must_use]
pub fn is_local_resource_error(error: &(dyn Error + 'static)) -> bool {
    const EXHAUSTED: [Errno; 5] = [
        Errno::MFILE,
        Errno::NFILE,
        Errno::NOMEM,
        Errno::NOBUFS,
        Errno::ADDRNOTAVAIL,
    ];

    let causes = std::iter::successors(Some(error), |error| <dyn Error>::source(*error));
    causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>()?.raw_os_error())
        .any(|code| EXHAUSTED.iter().any(|errno| errno.raw_os_error() == code))
}

/// Runs `request`, and returns `None` if it does not finish within `limit`.
///
/// The timeout counts short steps instead of elapsed time. A gateway that is paused or CPU-starved loses only one step,
/// and still gets to read a response that arrived in the meantime.
pub async fn lenient_timeout<T>(limit: Duration, request: impl Future<Output = T>) -> Option<T> {
    let mut request = pin!(request);
    for _ in 0..limit.as_millis() / TIMEOUT_STEP.as_millis() {
        if let Ok(result) = timeout(TIMEOUT_STEP, &mut request).await {
            return Some(result);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exhausted_local_resources_are_no_fault_of_the_worker() {
        let of = |errno: Errno| {
            is_local_resource_error(&io::Error::from_raw_os_error(errno.raw_os_error()))
        };
        assert!(of(Errno::MFILE) && of(Errno::ADDRNOTAVAIL));
        assert!(!of(Errno::CONNREFUSED) && !of(Errno::HOSTUNREACH));
    }
}
