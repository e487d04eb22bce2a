//! HTTP client for health checks and probes. It has its own connections, so that checks never wait for requests.

use std::error::Error;
use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::io::Errno;

/// Time after which an idle connection is closed. Engines close theirs after 5 s, and no request must be sent on a
/// connection that is being closed.
pub const POOL_IDLE: Duration = Duration::from_secs(4);

/// Reason for rejecting an https URL on a host without a CA bundle.
const NO_CA_BUNDLE: &str = "https needs CA certificates, and this host has none; install the package ca-certificates, or set \
                            SSL_CERT_FILE or SSL_CERT_DIR, and restart";

/// Creates the client. Probes have no `connect_timeout`, because it would also expire while the gateway lacks CPU time.
pub(super) fn new(connect_timeout: Option<Duration>) -> Result<reqwest::Client, reqwest::Error> {
    http_client(|builder| {
        let builder = builder
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none());
        let builder = match connect_timeout {
            Some(timeout) => builder.connect_timeout(timeout),
            None => builder,
        };
        builder.tcp_nodelay(true).pool_idle_timeout(POOL_IDLE)
    })
}

/// Creates an HTTP client that also works on a host without a CA bundle. There it trusts no https server: see
/// [`check_ca_bundle`].
///
/// # Errors
/// If the options that `configure` sets are invalid.
pub fn http_client(
    configure: impl Fn(reqwest::ClientBuilder) -> reqwest::ClientBuilder,
) -> Result<reqwest::Client, reqwest::Error> {
    configure(builder())
        .build()
        .or_else(|_| configure(builder()).tls_certs_only([]).build())
}

/// Checks that this host can verify the server at a URL. The bundle is read once, because clients do not read it again
/// either.
///
/// # Errors
/// The reason and the solution, if the scheme is https and the host has no CA certificates.
pub fn check_ca_bundle(url: &str) -> Result<(), &'static str> {
    static HAS_BUNDLE: LazyLock<bool> = LazyLock::new(|| builder().no_proxy().build().is_ok());
    let is_https = url::Url::parse(url).is_ok_and(|url| url.scheme() == "https");
    if is_https && !*HAS_BUNDLE {
        Err(NO_CA_BUNDLE)
    } else {
        Ok(())
    }
}

fn builder() -> reqwest::ClientBuilder {
    // Fails if the process has already selected a TLS provider. That one is used then.
    let _ = rustls::crypto::ring::default_provider().install_default();
    reqwest::Client::builder()
}

/// Returns whether an error occurred because this host has no free file descriptors, ports or memory. The worker is not
/// at fault.
#[must_use]
pub fn is_local(error: &(dyn Error + 'static)) -> bool {
    const EXHAUSTED: [Errno; 5] = [
        Errno::MFILE,
        Errno::NFILE,
        Errno::NOMEM,
        Errno::NOBUFS,
        Errno::ADDRNOTAVAIL,
    ];
    let code = |error: &(dyn Error + 'static)| {
        error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::raw_os_error)
    };
    let causes = std::iter::successors(Some(error), |error| <dyn Error>::source(*error));
    causes
        .filter_map(code)
        .any(|code| EXHAUSTED.iter().any(|errno| errno.raw_os_error() == code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exhausted_local_resources_are_no_fault_of_the_worker() {
        let of = |errno: Errno| is_local(&io::Error::from_raw_os_error(errno.raw_os_error()));
        assert!(of(Errno::MFILE) && of(Errno::ADDRNOTAVAIL));
        assert!(!of(Errno::CONNREFUSED) && !of(Errno::HOSTUNREACH));
    }
}
