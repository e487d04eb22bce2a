//! Three real gateways of one mesh in front of the engines.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::engine::{BLOCK_TOKENS, Engine, Model};
use crate::gateway::{NO_MODELS, Secret, client, secret};
use crate::process::Process;

/// Source of the endpoints of the KV events.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoints {
    /// The settings of each worker.
    Configured,
    /// The page `/kv_event_sources` of each worker.
    Reported,
}

pub(crate) struct Fleet {
    pub(crate) gateways: Vec<Process>,
    _secret: Secret,
}

impl Fleet {
    /// Starts the gateways. `urls` are the addresses at which they reach the engines, in the same order. Waits until the mesh
    /// has read the events of every engine.
    pub(crate) async fn start(
        engines: &[Engine],
        urls: &[String],
        model: &Model,
        endpoints: Endpoints,
    ) -> Self {
        let secret = secret();
        let mut gateways: Vec<Process> = Vec::new();
        for name in ["gw-a", "gw-b", "gw-c"] {
            let mut flags = vec![
                NO_MODELS.to_owned(),
                "expose_decisions = true".to_owned(),
                "tokens.trust_request_chat_template = true".to_owned(),
            ];
            for (flag, value) in [
                ("mesh-name", name),
                ("mesh-listen", "127.0.0.1:0"),
                ("mesh-secret-file", secret.path.to_str().expect("a path")),
                ("tokenizer", model.path().to_str().expect("a path")),
            ] {
                flags.push(format!("--{flag}={value}"));
            }
            flags.push(format!("tokens.block_tokens = {BLOCK_TOKENS}"));
            for (at, engine) in engines.iter().enumerate() {
                if endpoints == Endpoints::Configured {
                    flags.extend(engine.event_settings(&format!("w{at}")));
                }
            }
            if let Some(first) = gateways.first() {
                let address = first
                    .banner
                    .split(" udp ")
                    .nth(1)
                    .and_then(|rest| rest.split(' ').next());
                flags.push(format!(
                    "--mesh-seeds={}",
                    address.expect("a UDP address in the banner")
                ));
            }
            gateways.push(Process::at(
                urls,
                &flags.iter().map(String::as_str).collect::<Vec<_>>(),
            ));
        }
        let fleet = Self {
            gateways,
            _secret: secret,
        };
        fleet
            .until("the mesh reads all events", |feeds| {
                feeds.len() == engines.len() && feeds.iter().all(|feed| feed["is_complete"] == true)
            })
            .await;
        fleet
    }

    /// URLs for clients.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.gateways
            .iter()
            .map(|gateway| format!("http://{}", gateway.listen))
            .collect()
    }

    /// Waits until every gateway is ready and its list of feeds meets the condition.
    pub(crate) async fn until(&self, what: &str, is_met: impl Fn(&[Value]) -> bool) {
        let (http, start) = (client(), Instant::now());
        for gateway in &self.gateways {
            loop {
                let ready = http
                    .get(format!("http://{}/readyz", gateway.listen))
                    .send()
                    .await
                    .expect("answered")
                    .status();
                let feeds = http
                    .get(format!("http://{}/feeds", gateway.admin))
                    .send()
                    .await
                    .expect("answered");
                let feeds: Vec<Value> = feeds.json().await.expect("JSON");
                if ready == 200 && is_met(&feeds) {
                    break;
                }
                assert!(
                    start.elapsed() < Duration::from_secs(60),
                    "timed out: {what}: {ready}, {feeds:#?}"
                );
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}
