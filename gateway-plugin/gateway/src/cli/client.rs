//! HTTP client of the commands for operators.
//!
//! Any process may listen at an address, so responses are bounded in size and time, and texts in errors are printable.

use std::time::Duration;

use covey::runtime::{check_ca_bundle, http_client};
use reqwest::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::admin::decisions::NO_DECISION;
use crate::admin::printable::printable;

/// Largest JSON response in bytes. A page of a replica has some hundred thousand.
const JSON_BYTES_MAX: usize = 64 << 20;
/// Largest part in bytes that is read of a response without success.
const REASON_BYTES_MAX: usize = 64 << 10;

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
        })
    }

    /// Sends a JSON body with the operators' token, and returns the text of the response.
    pub(crate) async fn post(
        &self,
        path: &str,
        token: Option<&str>,
        body: &Value,
    ) -> Result<String, ToolError> {
        let failed = |error: reqwest::Error| no_response(&self.admin, &error);
        let mut request = self.http.post(format!("{}{path}", self.base)).json(body);
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }
        let mut response = request.send().await.map_err(failed)?;
        let mut text = Vec::new();
        while text.len() <= REASON_BYTES_MAX
            && let Some(chunk) = response.chunk().await.map_err(failed)?
        {
            text.extend_from_slice(&chunk);
        }
        let text = printable(&String::from_utf8_lossy(&text));
        if response.status().is_success() {
            return Ok(text);
        }
        Err(ToolError(format!(
            "the gateway at {} replied with {}: {text}",
            self.admin,
            response.status().as_u16()
        )))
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

/// The innermost cause is the most specific one.
fn no_response(admin: &str, error: &reqwest::Error) -> ToolError {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let cause = printable(&cause.to_string());
    ToolError(format!(
        "cannot reach a gateway at {admin}: {cause}; is it running, and is this its --admin-listen address?"
    ))
}
