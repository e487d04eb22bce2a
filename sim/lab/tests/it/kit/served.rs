//! [`Served`]: the engine model in the process of a test, and requests to it.

use std::ops::Deref;

use covey_lab::launch::{Engine, Settings};
use covey_worker::http::Worker;
use serde_json::Value;

use super::api::Api;
use super::client::text_of;
use super::gateway::NO_MODELS;
use super::process::Process;

/// Flags of an engine that takes nearly no time.
pub(crate) const FAST_ENGINE: &str = "--prefill-tokens-per-s=10000000\n--decode-step-ms=1";
pub(crate) const RANK: &str = "x-data-parallel-rank";

/// A fast engine `w0` with the model `demo`, unless flags say otherwise. Its pages are read like those of a gateway.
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

    /// Starts one that publishes and replays KV events.
    pub(crate) async fn with_events(flags: &[&str]) -> Self {
        Self::start(&[&[&*Engine::event_flags().unwrap()], flags].concat()).await
    }

    /// Starts w0, w1, … with the flags for their numbers.
    pub(crate) async fn fleet(count: usize, flags: impl Fn(usize) -> String) -> Vec<Self> {
        let start = async |nth| Self::start(&[&format!("--id=w{nth}"), &flags(nth)]).await;
        futures_util::future::join_all((0..count).map(&start)).await
    }

    pub(crate) async fn prepared(flags: &[&str], prepare: impl FnOnce(&Worker)) -> Self {
        let flags = [&["--id=w0", FAST_ENGINE], flags].concat();
        let engine = Engine::start(&flags, prepare).await.unwrap();
        let api = Api::new(engine.address(), engine.address());
        Self { engine, api }
    }

    /// Returns the settings of a gateway that knows only the URLs of these engines.
    pub(crate) fn settings(command: &'static str, engines: &[Self]) -> Settings {
        let urls: Vec<_> = engines.iter().map(|it| it.engine.url()).collect();
        Process::settings(command, &urls).with(&[NO_MODELS])
    }

    /// Returns the content of a rank's cache.
    pub(crate) async fn truth(&self, rank: usize) -> Value {
        let (_, text) = text_of(self.admin_get("/covey/truth").header(RANK, rank)).await;
        serde_json::from_str(&text).unwrap()
    }

    /// Sends a body. Returns the status and the body of the response.
    pub(crate) async fn send(&self, path: &str, body: &str) -> (u16, String) {
        let request = self.post(path).header("content-type", "application/json");
        text_of(request.body(body.to_owned())).await
    }

    /// Sends a request that must succeed.
    pub(crate) async fn post_json(&self, path: &str, body: &Value) -> Value {
        let (status, text) = self.send(path, &body.to_string()).await;
        assert_eq!(status, 200, "{text}");
        serde_json::from_str(&text).unwrap()
    }
}
