//! HTTP client of the commands for operators.
//!
//! Any process may listen at an address, so responses are bounded in size and time, and texts in errors are printable.

use std::path::Path;
use std::time::Duration;

use covey::internal::{check_ca_bundle, http_client};
use reqwest::{RequestBuilder, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::admin::decisions::NO_DECISION;
use crate::admin::printable::printable;

/// Largest JSON response in bytes. A page of a replica has some hundred thousand.
const JSON_BYTES_MAX: usize = 64 << 20;
/// Largest part in bytes that is read of a response without success.
const REASON_BYTES_MAX: usize = 64 << 10;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Time limit of a stream. A request can only replace the limit of its client, and not remove it.
const STREAM_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Reason why a command for operators has no result. The text contains the address and the action for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ToolError(pub(crate) String);

/// Client of one admin port.
#[derive(Clone, Debug)]
pub(crate) struct AdminClient {
    /// The address from the command line.
    pub(crate) admin: String,
    base: String,
    http: reqwest::Client,
    timeout: Duration,
}

impl AdminClient {
    /// Creates a client that waits at most `timeout` for each complete response.
    pub(crate) fn new(admin: &str, timeout: Duration) -> Result<Self, ToolError> {
        let base = admin.trim_end_matches('/');
        let base = if base.contains("://") {
            base.to_owned()
        } else {
            format!("http://{base}")
        };
        check_ca_bundle(&base).map_err(|problem| ToolError(format!("{admin}: {problem}")))?;
        let http =
            http_client(|builder| builder.no_proxy().connect_timeout(timeout).timeout(timeout));
        let http = http.map_err(|error| no_response(admin, &error))?;
        Ok(Self {
            admin: admin.to_owned(),
            base,
            http,
            timeout,
        })
    }

    /// Sends a JSON body with the operators' token, and returns the text of the response.
    pub(crate) async fn post(
        &self,
        path: &str,
        token: Option<&str>,
        body: &Value,
    ) -> Result<String, ToolError> {
        let response = self.send(self.posting(path, token, body)).await?;
        self.text(response).await
    }

    /// Does the same, but repeats the request for the time `patience` while the gateway does not reply or is busy.
    pub(crate) async fn post_patiently(
        &self,
        path: &str,
        token: Option<&str>,
        body: &Value,
        patience: Duration,
    ) -> Result<String, ToolError> {
        let start = Instant::now();
        while start.elapsed() < patience {
            match self.posting(path, token, body).send().await {
                // 409: a gateway that has just started has no record of the worker yet.
                Ok(response) if !matches!(response.status().as_u16(), 409 | 502..=504) => {
                    return self.text(self.successful(response).await?).await;
                }
                Ok(_) | Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
        self.post(path, token, body).await
    }

    /// Does the same as [`Self::post`] for a response without an end. Only its head has a time limit.
    pub(crate) async fn stream(
        &self,
        path: &str,
        token: Option<&str>,
        body: &Value,
    ) -> Result<Response, ToolError> {
        let request = self.posting(path, token, body).timeout(STREAM_TIMEOUT);
        let response = tokio::time::timeout(self.timeout, self.send(request)).await;
        response.map_err(|error| no_response(&self.admin, &error))?
    }

    fn posting(&self, path: &str, token: Option<&str>, body: &Value) -> RequestBuilder {
        let request = self.http.post(format!("{}{path}", self.base)).json(body);
        match token {
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }

    /// Returns a successful response.
    async fn send(&self, request: RequestBuilder) -> Result<Response, ToolError> {
        let response = request.send().await;
        let response = response.map_err(|error| no_response(&self.admin, &error))?;
        self.successful(response).await
    }

    async fn successful(&self, response: Response) -> Result<Response, ToolError> {
        if response.status().is_success() {
            return Ok(response);
        }
        let (admin, status) = (&self.admin, response.status().as_u16());
        let text = self.text(response).await?;
        Err(ToolError(format!(
            "the gateway at {admin} replied with {status}: {text}"
        )))
    }

    async fn text(&self, mut response: Response) -> Result<String, ToolError> {
        let failed = |error: reqwest::Error| no_response(&self.admin, &error);
        let mut text = Vec::new();
        while text.len() <= REASON_BYTES_MAX
            && let Some(chunk) = response.chunk().await.map_err(failed)?
        {
            text.extend_from_slice(&chunk);
        }
        Ok(printable(&String::from_utf8_lossy(&text)))
    }

    /// Returns the JSON response to a GET of `path`.
    pub(crate) async fn json<T: DeserializeOwned>(&self, path: &str) -> Result<T, ToolError> {
        let failed = |error: reqwest::Error| no_response(&self.admin, &error);
        let mut response = self
            .http
            .get(format!("{}{path}", self.base))
            .send()
            .await
            .map_err(failed)?;
        let status = response.status();
        let bytes_max = if status.is_success() {
            JSON_BYTES_MAX
        } else {
            REASON_BYTES_MAX
        };
        let mut body = Vec::new();
        while body.len() <= bytes_max
            && let Some(chunk) = response.chunk().await.map_err(failed)?
        {
            body.extend_from_slice(&chunk);
        }
        if body.len() > JSON_BYTES_MAX {
            let size = JSON_BYTES_MAX >> 20;
            return Err(
                self.not_a_gateway(&format!("the response to {path} has more than {size} MiB"))
            );
        }
        if status.is_success() {
            return serde_json::from_slice(&body)
                .map_err(|error| self.not_a_gateway(&error.to_string()));
        }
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
        Err(self.not_a_gateway(&format!("the response to {path} has the status {status}")))
    }

    /// The server is not a gateway of this version.
    pub(crate) fn not_a_gateway(&self, reason: &str) -> ToolError {
        let (admin, reason) = (&self.admin, printable(reason));
        ToolError(format!(
            "{admin} is not the admin port of a covey gateway (--admin-listen): {reason}"
        ))
    }
}

/// Returns the admin token in the file of `--token-file`.
pub(crate) fn read_token(path: Option<&Path>) -> Result<Option<String>, ToolError> {
    let read = |path: &Path| match std::fs::read_to_string(path) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(error) => Err(ToolError(format!(
            "--token-file: {} cannot be read: {error}",
            path.display()
        ))),
    };
    path.map(read).transpose()
}

/// The innermost cause is the most specific one.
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
