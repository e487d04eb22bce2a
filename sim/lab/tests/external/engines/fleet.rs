//! Real gateways of one mesh in front of the engines.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::engine::Engine;
use super::model::Model;
use crate::gateway::{NO_MODELS, Secret, client, secret};
use crate::process::Process;

/// Source of the endpoints of the KV events.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoints {
    /// The gateways read no events.
    None,
    /// The settings of each worker.
    Configured,
    /// The pages on which the workers describe themselves.
    Reported,
}

/// Number and settings of the gateways.
#[derive(Clone, Copy)]
pub(crate) struct Setup<'a> {
    pub(crate) gateways: usize,
    pub(crate) tokenizer: Option<&'a Model>,
    pub(crate) endpoints: Endpoints,
    /// Further settings and flags.
    pub(crate) extra: &'a [&'a str],
}

impl Setup<'_> {
    fn flags(&self, engines: &[Engine]) -> Vec<String> {
        let mut flags = vec![NO_MODELS.to_owned(), "expose_decisions = true".to_owned()];
        flags.extend(self.extra.iter().map(|&entry| entry.to_owned()));
        if let Some(model) = self.tokenizer {
            flags.push(format!("--tokenizer={}", model.path().display()));
        }
        match self.endpoints {
            Endpoints::None => flags.push("engines.discover_events = false".to_owned()),
            Endpoints::Configured => {
                for (nth, engine) in engines.iter().enumerate() {
                    flags.extend(engine.event_settings(&format!("w{nth}")));
                }
            }
            Endpoints::Reported => {}
        }
        flags
    }
}

pub(crate) struct Fleet {
    pub(crate) gateways: Vec<Process>,
    _secret: Secret,
}

impl Fleet {
    /// Starts the gateways, and waits until the mesh has read the events of every engine.
    pub(crate) async fn start(engines: &[Engine], setup: Setup<'_>) -> Self {
        let urls: Vec<String> = engines.iter().map(Engine::url).collect();
        Self::start_at(engines, &urls, setup).await
    }

    /// Does the same for gateways that reach the engines at `urls`, in the same order.
    pub(crate) async fn start_at(engines: &[Engine], urls: &[String], setup: Setup<'_>) -> Self {
        let secret = secret();
        let mut gateways: Vec<Process> = Vec::new();
        for nth in 0..setup.gateways {
            let mut flags = setup.flags(engines);
            flags.extend([
                format!("--mesh-name=gw-{nth}"),
                "--mesh-listen=127.0.0.1:0".to_owned(),
                format!("--mesh-secret-file={}", secret.path.display()),
            ]);
            if let Some(first) = gateways.first() {
                let rest = first.banner.split(" udp ").nth(1);
                let address = rest.and_then(|rest| rest.split(' ').next());
                let address = address.expect("a UDP address in the banner");
                flags.push(format!("--mesh-seeds={address}"));
            }
            let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
            gateways.push(Process::at(urls, &flags));
        }
        let fleet = Self {
            gateways,
            _secret: secret,
        };
        let are_read = |feeds: &[Value]| {
            feeds.len() == engines.len() && feeds.iter().all(|feed| feed["is_complete"] == true)
        };
        let is_met = |feeds: &[Value]| setup.endpoints == Endpoints::None || are_read(feeds);
        fleet.until("the mesh reads all events", is_met).await;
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
