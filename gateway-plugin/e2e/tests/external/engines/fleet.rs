//! Real gateways of one mesh in front of the engines.

use serde_json::Value;

use super::engine::Engine;
use super::model::Model;
use crate::kit::*;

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
        let mut flags = vec![NO_MODELS.to_owned()];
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
    _mesh: Mesh,
}

impl Fleet {
    /// Starts the gateways, and waits until the mesh has read the events of every engine.
    pub(crate) async fn start(engines: &[Engine], setup: Setup<'_>) -> Self {
        let urls: Vec<String> = engines.iter().map(Engine::url).collect();
        Self::start_at(engines, &urls, setup).await
    }

    /// Does the same for gateways that reach the engines at `urls`, in the same order.
    pub(crate) async fn start_at(engines: &[Engine], urls: &[String], setup: Setup<'_>) -> Self {
        let mesh = Mesh::new().unwrap();
        let settings = Process::settings("gateway", urls).with(&[&setup.flags(engines).join("\n")]);
        let gateways = Process::members(&mesh, setup.gateways, &settings).await;
        let fleet = Self {
            gateways,
            _mesh: mesh,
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
        for gateway in &self.gateways {
            gateway
                .until_page("/readyz", |it| it.starts_with("ready"))
                .await;
            gateway.until_feeds(what, &is_met).await;
        }
    }
}
