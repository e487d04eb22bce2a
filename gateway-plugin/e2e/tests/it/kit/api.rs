//! An HTTP client for a gateway's client and admin ports. A *page* is the response body of an admin endpoint.

use std::net::SocketAddr;

use reqwest::{RequestBuilder, Response};
use serde_json::Value;

use super::client::{CHAT, chat_body, client, response_of, status_of, text_of};
use super::wait::until_read;

/// A gateway's client and admin addresses, and an HTTP client for them.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) listen: String,
    pub(crate) admin: String,
    pub(crate) client: reqwest::Client,
}

impl Api {
    pub(crate) fn new(listen: SocketAddr, admin: SocketAddr) -> Self {
        Self {
            listen: listen.to_string(),
            admin: admin.to_string(),
            client: client(),
        }
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.listen)
    }

    pub(crate) fn admin_url(&self, path: &str) -> String {
        format!("http://{}{path}", self.admin)
    }

    pub(crate) fn post(&self, path: &str) -> RequestBuilder {
        self.client.post(self.url(path))
    }

    pub(crate) fn admin_post(&self, path: &str) -> RequestBuilder {
        self.client.post(self.admin_url(path))
    }

    pub(crate) fn admin_get(&self, path: &str) -> RequestBuilder {
        // Avoid connection reuse: some tests flood the admin port, which then closes idle connections.
        self.client
            .get(self.admin_url(path))
            .header("connection", "close")
    }

    pub(crate) async fn chat(&self, body: &Value) -> Response {
        response_of(self.post(CHAT).body(body.to_string())).await
    }

    /// Sends a non-streaming chat request and asserts that it succeeds.
    pub(crate) async fn ask(&self, prompt: &str) {
        assert_eq!(
            status_of(self.post(CHAT).json(&chat_body(prompt, false))).await,
            200
        );
    }

    /// Fetches an admin endpoint, and returns the status and body.
    pub(crate) async fn get(&self, path: &str) -> (u16, String) {
        text_of(self.admin_get(path)).await
    }

    pub(crate) async fn page(&self, path: &str) -> String {
        self.get(path).await.1
    }

    pub(crate) async fn json(&self, path: &str) -> Value {
        let text = self.page(path).await;
        serde_json::from_str(&text).unwrap_or_else(|_| panic!("{path}: {text}"))
    }

    /// Returns one series' value, or the sum over a metric's series. Panics if there is no match.
    pub(crate) async fn metric(&self, series: &str) -> f64 {
        metric(self, series, &[]).await.expect(series)
    }

    /// Waits until a page meets a condition, and returns it.
    pub(crate) async fn until_page(&self, path: &str, holds: impl Fn(&str) -> bool) -> String {
        until_read(path, async || self.page(path).await, |page| holds(page)).await
    }

    /// Waits until [`metric`] exceeds `value`.
    pub(crate) async fn until_above(&self, series: &str, value: f64) {
        until_read(
            series,
            async || metric(self, series, &[]).await,
            |current| *current > Some(value),
        )
        .await;
    }

    /// Waits until the KV event streams listed at `/feeds` meet a condition, and returns them.
    pub(crate) async fn until_feeds(
        &self,
        what: &str,
        holds: impl Fn(&[Value]) -> bool,
    ) -> Vec<Value> {
        let read = async || {
            self.json("/feeds")
                .await
                .as_array()
                .expect("a list")
                .clone()
        };
        until_read(what, read, |feeds| holds(feeds)).await
    }
}

/// Sums a metric's series that have these labels, or returns `None` if there are none. `name` may also include the full
/// label set, to select one series.
pub(crate) async fn metric(api: &Api, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    let page = api.page("/metrics").await;
    page.lines()
        .filter_map(|line| sample_value(line, name, labels))
        .reduce(|sum, value| sum + value)
}

/// Parses the value from a line of Prometheus text, if the line has this metric name and all of these labels.
fn sample_value(line: &str, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    let (label_text, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
    let is_whole_name = label_text.is_empty() || label_text.starts_with('{');
    let has_labels = labels
        .iter()
        .all(|(key, value)| label_text.contains(&format!("{key}=\"{value}\"")));

    (is_whole_name && has_labels).then(|| value.parse().expect("a number"))
}

/// Waits until [`metric`] returns `wanted`. A missing series counts as 0.
pub(crate) async fn until_metric(api: &Api, name: &str, labels: &[(&str, &str)], wanted: f64) {
    let read = async || metric(api, name, labels).await.unwrap_or_default();
    until_read(&format!("{name} {labels:?} is {wanted}"), read, |current| {
        *current == wanted
    })
    .await;
}
