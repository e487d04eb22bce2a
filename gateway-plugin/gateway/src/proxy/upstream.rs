//! The HTTP client for workers. It pools connections, and classifies each failure by whether the worker may have
//! received the request, which determines whether a retry is safe.

use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::http::header::{HOST, HeaderValue};
use axum::http::uri::{Scheme, Uri};
use axum::http::{Request, Response};
use covey::internal::{is_local_resource_error, tls_config};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use rustls::ClientConfig;
use tower::Service as _;

use super::connection::{Connection, ConnectionPool, ResponseBody};
use super::worker_body::WorkerBody;
use crate::http::fault::Fault;

/// TCP keep-alive settings. A busy server can be silent for minutes, but its kernel still acknowledges these probes, so
/// only they can show that a connection is dead. `TCP_USER_TIMEOUT` is not set, because it would also close the
/// connection to a busy server that has yet to read a large request.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(20);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 4;

/// Why a request got no response.
#[derive(Debug)]
pub(crate) struct SendError {
    /// [`Fault::Connect`] or [`Fault::Resources`] if nothing was sent, or else a [`connection_fault`].
    pub(crate) fault: Fault,
    pub(crate) detail: String,
    /// The I/O error, if one prevented the connection from being established.
    pub(crate) connect_error: Option<io::ErrorKind>,
}

/// Connections to all workers.
pub(crate) struct Upstream {
    connector: ArcSwap<HttpsConnector<HttpConnector>>,
    tls: Arc<ClientConfig>,
    pool: Arc<ConnectionPool>,
}

impl Upstream {
    /// Creates a client for HTTP and HTTPS workers that trusts the platform's CA certificates.
    pub(crate) fn new(connect_timeout: Duration) -> Self {
        let tls = Arc::new(tls_config());
        Self {
            connector: ArcSwap::from_pointee(connector(connect_timeout, &tls)),
            tls,
            pool: Arc::default(),
        }
    }

    /// Changes the timeout for new connections.
    pub(crate) fn set_connect_timeout(&self, timeout: Duration) {
        self.connector
            .store(Arc::new(connector(timeout, &self.tls)));
    }

    /// Sends a request to the worker in its URI and returns the response.
    ///
    /// # Errors
    /// [`SendError`] if there is no response.
    pub(crate) async fn send(
        &self,
        mut request: Request<WorkerBody>,
    ) -> Result<Response<ResponseBody>, SendError> {
        // Move the authority into the `Host` header, leaving an origin-form request target.
        let uri = std::mem::take(request.uri_mut());
        request.headers_mut().insert(HOST, host(&uri));
        *request.uri_mut() = uri
            .path_and_query()
            .cloned()
            .map(Uri::from)
            .unwrap_or_default();
        let address = (uri.scheme().cloned(), uri.authority().cloned());

        loop {
            let pooled = self.pool.take(&address);
            let is_pooled = pooled.is_some();
            let mut connection = match pooled {
                Some(connection) => connection,
                // Boxed, so that a request does not keep the memory of this future until its first token.
                None => Box::pin(self.connect(uri.clone())).await?,
            };

            let mut error = match connection.send(request).await {
                Ok(response) => {
                    return Ok(response.map(|incoming| {
                        ResponseBody::new(incoming, address, connection, &self.pool)
                    }));
                }
                Err(error) => error,
            };

            let unsent = error.take_message();
            let error = error.into_error();
            let fault = match unsent {
                // The worker closed this pooled connection while it was idle. Try again with another one.
                Some(unsent) if is_pooled => {
                    request = unsent;
                    continue;
                }
                Some(_) => Fault::Connect,
                None => connection_fault(&error),
            };
            return Err(SendError {
                fault,
                detail: causes(&error),
                connect_error: None,
            });
        }
    }

    /// Opens a new connection, including the TLS handshake for an HTTPS worker.
    async fn connect(&self, uri: Uri) -> Result<Connection, SendError> {
        let mut connector = HttpsConnector::clone(&self.connector.load());
        poll_fn(|cx| connector.poll_ready(cx))
            .await
            .map_err(|error| connect_error(&*error))?;
        let stream = connector
            .call(uri)
            .await
            .map_err(|error| connect_error(&*error))?;
        Connection::new(stream)
            .await
            .map_err(|error| connect_error(&error))
    }
}

/// Classifies the loss of a connection on which the worker may have received a request.
pub(super) fn connection_fault(error: &(dyn Error + 'static)) -> Fault {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};

    match io_error_kind(error) {
        Some(TimedOut | HostUnreachable | NetworkUnreachable) => Fault::Silent,
        Some(_) | None => Fault::Broken,
    }
}

fn io_error_kind(error: &(dyn Error + 'static)) -> Option<io::ErrorKind> {
    source_chain(error)
        .find_map(|cause| cause.downcast_ref::<io::Error>())
        .map(io::Error::kind)
}

/// Classifies a failure to connect. Running out of local resources, such as ports, is not the worker's fault.
fn connect_error(error: &(dyn Error + 'static)) -> SendError {
    let fault = if is_local_resource_error(error) {
        Fault::Resources
    } else {
        Fault::Connect
    };

    SendError {
        fault,
        detail: causes(error),
        connect_error: io_error_kind(error),
    }
}

/// Returns the `Host` header for a URI, omitting the scheme's default port.
fn host(uri: &Uri) -> HeaderValue {
    let host = uri.host().unwrap_or_default();
    let default_port = if uri.scheme() == Some(&Scheme::HTTPS) {
        443
    } else {
        80
    };
    let value = match uri.authority() {
        Some(authority)
            if authority
                .port_u16()
                .is_some_and(|port| port != default_port) =>
        {
            let authority = authority.as_str();
            authority
                .rsplit_once('@')
                .map_or(authority, |(_credentials, address)| address)
        }
        _ => host,
    };
    HeaderValue::from_str(value).expect("a URI's host should be a valid header value")
}

fn connector(connect_timeout: Duration, tls: &Arc<ClientConfig>) -> HttpsConnector<HttpConnector> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_keepalive(Some(KEEPALIVE_IDLE));
    connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    connector.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
    connector.enforce_http(false);
    connector.set_connect_timeout(Some(connect_timeout));
    HttpsConnector::from((connector, Arc::clone(tls)))
}

fn source_chain<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| <dyn Error>::source(*error))
}

/// Formats an error with its whole source chain, which the HTTP libraries' messages omit.
pub(crate) fn causes(error: &(dyn Error + 'static)) -> String {
    source_chain(error)
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}
