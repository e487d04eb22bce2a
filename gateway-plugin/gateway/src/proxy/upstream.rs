//! Sends requests to workers and classifies failures by the question that matters: can the request be sent again?

use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::{HOST, HeaderValue};
use axum::http::uri::{Scheme, Uri};
use axum::http::{Request, Response};
use covey::internal::is_local;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use rustls::{ClientConfig, RootCertStore};
use tower::Service as _;

use super::connection::{Connection, Idle, ResponseBody};
use super::worker_body::WorkerBody;
use crate::http::fault::Fault;

/// A request that got no response.
#[derive(Debug)]
pub(crate) struct SendError {
    /// [`Fault::Connect`] and [`Fault::Resources`]: nothing was sent. [`Fault::Broken`]: the worker may have the
    /// request.
    pub(crate) fault: Fault,
    pub(crate) detail: String,
    /// Whether the host has answered that nothing listens on the port.
    pub(crate) is_refused: bool,
}

/// Connections to all workers.
pub(crate) struct Upstream {
    connector: HttpsConnector<HttpConnector>,
    idle: Arc<Idle>,
}

impl Upstream {
    pub(crate) fn new(connect_timeout: Duration) -> Self {
        // Without a CA bundle, plain HTTP must still work. No https server is trusted then.
        let connector = HttpsConnectorBuilder::new()
            .try_with_platform_verifier()
            .unwrap_or_else(|_| {
                let tls = ClientConfig::builder()
                    .with_root_certificates(RootCertStore::empty())
                    .with_no_client_auth();
                HttpsConnectorBuilder::new().with_tls_config(tls)
            });
        let connector = connector
            .https_or_http()
            .enable_http1()
            .wrap_connector(http(connect_timeout));
        let idle = Arc::default();
        Self { connector, idle }
    }

    /// Sends a request to the worker in its URI and returns the response.
    ///
    /// # Errors
    /// [`SendError`] if there is no response.
    pub(crate) async fn send(
        &self,
        mut request: Request<WorkerBody>,
    ) -> Result<Response<ResponseBody>, SendError> {
        let uri = std::mem::take(request.uri_mut());
        request.headers_mut().insert(HOST, host(&uri));
        *request.uri_mut() = uri
            .path_and_query()
            .cloned()
            .map(Uri::from)
            .unwrap_or_default();
        let address = (uri.scheme().cloned(), uri.authority().cloned());
        loop {
            let kept = self.idle.take(&address);
            let is_kept = kept.is_some();
            let mut connection = match kept {
                Some(connection) => connection,
                // Boxed, so that a request does not keep the memory of this future until its first token.
                None => Box::pin(self.connect(uri.clone())).await?,
            };
            let mut error = match connection.send(request).await {
                Ok(response) => {
                    return Ok(response.map(|incoming| {
                        ResponseBody::new(incoming, address, connection, &self.idle)
                    }));
                }
                Err(error) => error,
            };
            match error.take_message() {
                // The worker has closed the connection since the last request.
                Some(unsent) if is_kept => request = unsent,
                unsent => {
                    let fault = if unsent.is_some() {
                        Fault::Connect
                    } else {
                        Fault::Broken
                    };
                    return Err(SendError {
                        fault,
                        detail: causes(&error.into_error()),
                        is_refused: false,
                    });
                }
            }
        }
    }

    async fn connect(&self, uri: Uri) -> Result<Connection, SendError> {
        let failure = |error: &(dyn Error + 'static)| {
            let fault = if is_local(error) {
                Fault::Resources
            } else {
                Fault::Connect
            };
            SendError {
                fault,
                detail: causes(error),
                is_refused: chain(error)
                    .filter_map(|cause| cause.downcast_ref::<io::Error>())
                    .any(|cause| cause.kind() == io::ErrorKind::ConnectionRefused),
            }
        };
        let mut connector = self.connector.clone();
        poll_fn(|cx| connector.poll_ready(cx))
            .await
            .map_err(|error| failure(&*error))?;
        let stream = connector
            .call(uri)
            .await
            .map_err(|error| failure(&*error))?;
        Connection::new(stream)
            .await
            .map_err(|error| failure(&error))
    }
}

/// Returns the value of the `Host` header for a URI.
fn host(uri: &Uri) -> HeaderValue {
    let host = uri.host().unwrap_or_default();
    let usual = if uri.scheme() == Some(&Scheme::HTTPS) {
        443
    } else {
        80
    };
    let value = match uri.port_u16().filter(|port| *port != usual) {
        Some(port) => HeaderValue::try_from(format!("{host}:{port}")),
        None => HeaderValue::from_str(host),
    };
    value.expect("the host of a URI is a valid header value")
}

fn http(connect_timeout: Duration) -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    // Workers can be silent for minutes. Only these probes end a request whose host has lost the connection.
    connector.set_keepalive(Some(Duration::from_secs(20)));
    connector.set_keepalive_interval(Some(Duration::from_secs(5)));
    connector.set_keepalive_retries(Some(4));
    connector.enforce_http(false);
    connector.set_connect_timeout(Some(connect_timeout));
    connector
}

fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| <dyn Error>::source(*error))
}

/// Returns an error with its causes. The libraries' own texts contain only the first.
pub(crate) fn causes(error: &(dyn Error + 'static)) -> String {
    chain(error)
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}
