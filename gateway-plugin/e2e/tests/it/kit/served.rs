//! A simulated inference engine with a KV cache, served over HTTP from the test process.

use std::ops::Deref;

use covey_testbed::launch::{Engine, Settings};
use covey_worker::http::Worker;
use serde_json::Value;

use super::api::Api;
use super::client::text_of;
use super::gateway::NO_MODELS;
use super::process::Process;

/// Flags that make an engine respond almost instantly.
pub(crate) const FAST_ENGINE: &str = "--prefill-tokens-per-s=10000000\n--decode-step-ms=1";
/// The header that selects a data-parallel rank.
pub(crate) const RANK: &str = "x-data-parallel-rank";

/// A simulated engine. By default it is fast, is named `w0`, and serves the model `demo`. Dereferences to an [`Api`]
/// whose client and admin addresses both point to the engine.
pub(crate) struct Served {
    pub(crate) engine: Engine,
    api: Api,
}

impl Deref for Served {
    type Target = Api;
    fn deref(&self) -> &Api {
        &self.api
    }
}

impl Served {
    pub(crate) async fn start(flags: &[&str]) -> Self {
        Self::prepared(flags, |_| {}).await
    }

    /// Starts an engine that publishes and replays KV events.
    pub(crate) async fn with_events(flags: &[&str]) -> Self {
        Self::start(&[&[&*Engine::event_flags().unwrap()], flags].concat()).await
    }

    /// Starts `count` engines named w0, w1, and so on. `flags` returns the flags for each index.
    pub(crate) async fn fleet(count: usize, flags: impl Fn(usize) -> String) -> Vec<Self> {
        let start = async |index| Self::start(&[&format!("--id=w{index}"), &flags(index)]).await;
        futures_util::future::join_all((0..count).map(&start)).await
    }

    /// Starts an engine, letting `prepare` set up the worker first.
    pub(crate) async fn prepared(flags: &[&str], prepare: impl FnOnce(&Worker)) -> Self {
        let flags = [&["--id=w0", FAST_ENGINE], flags].concat();
        let engine = Engine::start(&flags, prepare).await.unwrap();
        let api = Api::new(engine.address(), engine.address());
        Self { engine, api }
    }

    /// Returns the settings of a gateway that knows only the URLs of these engines.
    pub(crate) fn settings(command: &'static str, engines: &[Self]) -> Settings {
        let urls: Vec<_> = engines.iter().map(|served| served.engine.url()).collect();
        Process::settings(command, &urls).with(&[NO_MODELS])
    }

    /// Returns the actual cache contents of a data-parallel rank.
    pub(crate) async fn truth(&self, rank: usize) -> Value {
        let (_, text) = text_of(self.admin_get("/covey/truth").header(RANK, rank)).await;
        serde_json::from_str(&text).unwrap()
    }

    /// Posts a JSON body, and returns the response's status and body.
    pub(crate) async fn send(&self, path: &str, body: &str) -> (u16, String) {
        let request = self.post(path).header("content-type", "application/json");
        text_of(request.body(body.to_owned())).await
    }

    /// Posts a JSON body, asserts that the request succeeds, and parses the response.
    pub(crate) async fn post_json(&self, path: &str, body: &Value) -> Value {
        let (status, text) = self.send(path, &body.to_string()).await;
        assert_eq!(status, 200, "{text}");
        serde_json::from_str(&text).unwrap()
    }
}
