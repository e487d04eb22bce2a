//! [`Api`]: what clients and operators see of a gateway over HTTP.

use std::net::SocketAddr;

use reqwest::{RequestBuilder, Response};
use serde_json::Value;

use super::client::{CHAT, chat_body, client, response_of, status_of, text_of};
use super::wait::until_read;

/// The two ports of a gateway. Pages are those of the admin port.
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
        // Tests fill the admin port with connections, which replace idle ones.
        self.client
            .get(self.admin_url(path))
            .header("connection", "close")
    }

    pub(crate) async fn chat(&self, body: &Value) -> Response {
        response_of(self.post(CHAT).body(body.to_string())).await
    }

    /// Sends a non-streaming chat that must succeed.
    pub(crate) async fn ask(&self, prompt: &str) {
        assert_eq!(
            status_of(self.post(CHAT).json(&chat_body(prompt, false))).await,
            200
        );
    }

    /// Returns the status and the text of a page.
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

    /// Returns the value of a series, or the sum of a metric. It must exist.
    pub(crate) async fn metric(&self, series: &str) -> f64 {
        metric(self, series, &[]).await.expect(series)
    }

    /// Waits until a page meets a condition, and returns it.
    pub(crate) async fn until_page(&self, path: &str, holds: impl Fn(&str) -> bool) -> String {
        until_read(path, async || self.page(path).await, |page| holds(page)).await
    }

    /// Waits until a series or the sum of a metric is above a value.
    pub(crate) async fn until_above(&self, series: &str, value: f64) {
        until_read(
            series,
            async || metric(self, series, &[]).await,
            |it| *it > Some(value),
        )
        .await;
    }

    /// Waits until the rows of `/feeds` meet a condition, and returns them.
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

/// Returns the sum of all series of a metric that have these labels; `None` if there is none. `name` can be a whole
/// series.
pub(crate) async fn metric(api: &Api, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    let value = |line: &str| {
        let (rest, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
        let has = |(key, value): &(&str, &str)| rest.contains(&format!("{key}=\"{value}\""));
        let is_match = (rest.is_empty() || rest.starts_with('{')) && labels.iter().all(has);
        is_match.then(|| value.parse::<f64>().expect("a number"))
    };
    let page = api.page("/metrics").await;
    page.lines().filter_map(value).reduce(|sum, it| sum + it)
}

/// Waits until [`metric`] returns `wanted`. A missing series counts as 0.
pub(crate) async fn until_metric(api: &Api, name: &str, labels: &[(&str, &str)], wanted: f64) {
    let read = async || metric(api, name, labels).await.unwrap_or_default();
    until_read(&format!("{name} {labels:?} is {wanted}"), read, |it| {
        *it == wanted
    })
    .await;
}
