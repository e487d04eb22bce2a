//! The HTTP client that operator commands use to reach a gateway's admin port.
//!
//! The address may belong to some other server, so responses are untrusted. The client limits their size and duration,
//! and strips control characters from any text that it quotes in an error.

use std::path::Path;
use std::time::Duration;

use covey::internal::{check_ca_bundle, http_client};
use covey_status::small_file::{self, CREDENTIAL_MIB_MAX};
use reqwest::{RequestBuilder, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::admin::decisions::NO_DECISION;
use crate::admin::printable::printable;
use crate::config::valid_keys;

/// The size limit for JSON responses. For comparison, one page of a gateway's state is a few hundred kilobytes.
const JSON_BYTES_MAX: usize = 64 << 20;
/// How much to read of a text response or error message.
const TEXT_BYTES_MAX: usize = 64 << 10;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// An effectively infinite timeout for streams. In reqwest, a request can override the client's timeout but cannot
/// disable it.
const STREAM_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3_600);

/// An operator command could not run. The message is shown to the user and usually suggests a fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ToolError(pub(crate) String);

/// A client for one gateway's admin port.
#[derive(Clone, Debug)]
pub(crate) struct AdminClient {
    /// The address as it appears in error messages.
    pub(crate) admin: String,
    base_url: String,
    http: reqwest::Client,
    timeout: Duration,
}

impl AdminClient {
    /// Creates a client for `admin`, which is either `HOST:PORT` or a URL. `timeout` covers each request, including its
    /// response body.
    pub(crate) fn new(admin: &str, timeout: Duration) -> Result<Self, ToolError> {
        let base_url = admin.trim_end_matches('/');
        let base_url = if base_url.contains("://") {
            base_url.to_owned()
        } else {
            format!("http://{base_url}")
        };

        check_ca_bundle(&base_url).map_err(|problem| ToolError(format!("{admin}: {problem}")))?;
        let http =
            http_client(|builder| builder.no_proxy().connect_timeout(timeout).timeout(timeout));
        let http = http.map_err(|error| no_response(admin, &error))?;

        Ok(Self {
            admin: admin.to_owned(),
            base_url,
            http,
            timeout,
        })
    }

    /// Returns the admin port's URL without a final slash, and without any user name or password.
    pub(crate) fn shareable_url(&self) -> String {
        let Ok(mut url) = reqwest::Url::parse(&self.base_url) else {
            return self.base_url.clone();
        };

        // These fail only for URLs that cannot have credentials.
        let _ = url.set_username("");
        let _ = url.set_password(None);
        url.as_str().trim_end_matches('/').to_owned()
    }

    /// Posts a JSON body, authenticated with the admin token if there is one, and returns the response text.
    pub(crate) async fn post(
        &self,
        path: &str,
        token: Option<&str>,
        body: &Value,
    ) -> Result<String, ToolError> {
        let response = self.send(self.build_post(path, token, body)).await?;
        self.text(response).await
    }

    /// Like [`Self::post`], but keeps retrying for `retry_for` while the gateway is unreachable or busy.
    pub(crate) async fn post_with_retries(
        &self,
        path: &str,
        token: Option<&str>,
        body: &Value,
        retry_for: Duration,
    ) -> Result<String, ToolError> {
        let start = Instant::now();
        while start.elapsed() < retry_for {
            match self.build_post(path, token, body).send().await {
                Ok(response) if !is_retryable(response.status()) => {
                    let response = self.check_status(response).await?;
                    return self.text(response).await;
                }
                Ok(_) | Err(_) => sleep(RETRY_DELAY).await,
            }
        }

        // Make a final attempt, and report its error if it fails.
        self.post(path, token, body).await
    }

    /// Posts a JSON body and returns the streaming response. The timeout applies only until the headers arrive.
    pub(crate) async fn stream(
        &self,
        path: &str,
        token: Option<&str>,
        body: &Value,
    ) -> Result<Response, ToolError> {
        let request = self.build_post(path, token, body).timeout(STREAM_TIMEOUT);
        let response = tokio::time::timeout(self.timeout, self.send(request)).await;
        response.map_err(|error| no_response(&self.admin, &error))?
    }

    fn build_post(&self, path: &str, token: Option<&str>, body: &Value) -> RequestBuilder {
        let request = self
            .http
            .post(format!("{}{path}", self.base_url))
            .json(body);
        match token {
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }

    /// Sends a request, treating any status other than 2xx as an error.
    async fn send(&self, request: RequestBuilder) -> Result<Response, ToolError> {
        let response = request.send().await;
        let response = response.map_err(|error| no_response(&self.admin, &error))?;
        self.check_status(response).await
    }

    /// Converts a non-2xx response into an error that quotes its body.
    async fn check_status(&self, response: Response) -> Result<Response, ToolError> {
        if response.status().is_success() {
            return Ok(response);
        }

        let admin = &self.admin;
        let status = response.status().as_u16();
        let text = self.text(response).await?;
        Err(ToolError(format!(
            "the gateway at {admin} replied with {status}: {text}"
        )))
    }

    /// Reads a text body and makes it safe to print.
    async fn text(&self, response: Response) -> Result<String, ToolError> {
        let body = self.read_body(response, TEXT_BYTES_MAX).await?;
        Ok(printable(&String::from_utf8_lossy(&body)))
    }

    /// Reads a body until it ends or exceeds `bytes_max`. A result longer than `bytes_max` may be truncated.
    async fn read_body(
        &self,
        mut response: Response,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ToolError> {
        let mut body = Vec::new();
        while body.len() <= bytes_max {
            match response.chunk().await {
                Ok(Some(chunk)) => body.extend_from_slice(&chunk),
                Ok(None) => break,
                Err(error) => return Err(no_response(&self.admin, &error)),
            }
        }
        Ok(body)
    }

    /// Sends a GET request and parses the JSON response.
    pub(crate) async fn json<T: DeserializeOwned>(&self, path: &str) -> Result<T, ToolError> {
        let request = self.http.get(format!("{}{path}", self.base_url));
        let response = request
            .send()
            .await
            .map_err(|error| no_response(&self.admin, &error))?;

        let status = response.status();
        let bytes_max = if status.is_success() {
            JSON_BYTES_MAX
        } else {
            TEXT_BYTES_MAX
        };
        let body = self.read_body(response, bytes_max).await?;
        if body.len() > JSON_BYTES_MAX {
            let size = JSON_BYTES_MAX >> 20;
            return Err(self.not_a_gateway(&format!("the response to {path} exceeds {size} MiB")));
        }

        if status.is_success() {
            return serde_json::from_slice(&body)
                .map_err(|error| self.not_a_gateway(&error.to_string()));
        }

        // A real gateway may be busy, deny access, or not know a request ID. Any other error suggests a wrong address.
        let reason = String::from_utf8_lossy(&body);
        if [StatusCode::SERVICE_UNAVAILABLE, StatusCode::FORBIDDEN].contains(&status)
            || reason.starts_with(NO_DECISION)
        {
            return Err(ToolError(format!(
                "the gateway at {} replied: {}",
                self.admin,
                printable(&reason)
            )));
        }
        Err(self.not_a_gateway(&format!("the response to {path} has status {status}")))
    }

    /// Builds the error for a server that does not respond like a compatible gateway.
    pub(crate) fn not_a_gateway(&self, reason: &str) -> ToolError {
        let admin = &self.admin;
        let reason = printable(reason);
        ToolError(format!(
            "{admin} is not the admin port of a covey gateway (--admin-listen): {reason}"
        ))
    }
}

/// Reads the admin token from `--token-file`, if the flag was given.
pub(crate) fn read_token(path: Option<&Path>) -> Result<Option<String>, ToolError> {
    let Some(path) = path else {
        return Ok(None);
    };

    match small_file::read_lossy(path, CREDENTIAL_MIB_MAX) {
        Ok(text) => Ok(Some(
            valid_keys(&text).next().unwrap_or_default().to_owned(),
        )),
        Err(error) => Err(ToolError(format!(
            "--token-file: {} cannot be read: {error}",
            path.display()
        ))),
    }
}

/// Returns whether a status indicates a temporary failure. A gateway that just started responds with 409 until it has
/// learned about the worker.
fn is_retryable(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::CONFLICT
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
    )
}

/// Builds the error for a network failure or timeout. Reports only the root cause, which is the most specific.
fn no_response(admin: &str, error: &dyn std::error::Error) -> ToolError {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }

    let cause = printable(&cause.to_string());
    ToolError(format!(
        "cannot reach a gateway at {admin}: {cause}; is it running, and is this its --admin-listen address?"
    ))
}
