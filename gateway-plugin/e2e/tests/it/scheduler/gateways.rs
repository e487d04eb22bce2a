//! Configures and starts gateway processes in front of [`Engine`]s, and reads their state.

use std::net::SocketAddr;
use std::sync::Arc;

use covey_testbed::launch::Settings;

use super::engine::Engine;
use crate::kit::*;

/// Returns the settings of a gateway with admission control that knows only its workers' addresses.
pub(super) fn settings_at(addresses: impl IntoIterator<Item = SocketAddr>) -> Settings {
    let url = |address| format!("http://{address}");
    let urls: Vec<_> = addresses.into_iter().map(url).collect();
    Process::settings("gateway", &urls).with(&[NO_MODELS, ADMISSION_CONTROL])
}

/// Returns the settings of a gateway that connects directly to the engines, and has to learn their slots.
pub(super) fn settings_for(engines: &[Arc<Engine>]) -> Settings {
    settings_at(engines.iter().map(|engine| engine.address))
}

/// Returns the additional settings that state each engine's slots.
pub(super) fn stated_slots(engines: &[Arc<Engine>]) -> String {
    let mut lines = String::new();
    for (index, engine) in engines.iter().enumerate() {
        lines += &format!("w{index}.slots = {}\n", engine.capacity.slots);
    }
    lines
}

/// Starts a gateway, and waits until it has a usable worker.
pub(super) async fn start(settings: Settings, extra: &[&str]) -> Process {
    let gateway = Process::launch(covey(&[]), &settings.with(extra)).await;
    let is_ready = |page: &str| page.starts_with("ready");
    gateway.until_page("/readyz", is_ready).await;
    gateway
}

/// Returns the number of requests in a gateway's queues.
pub(super) async fn queued(gateway: &Api) -> usize {
    gateway.metric("covey_gateway_waiting_requests").await as usize
}

/// Waits until a gateway considers exactly `count` workers healthy.
pub(super) async fn until_healthy(gateway: &Api, count: u32) {
    until_metric(gateway, "covey_worker_up", &[], count.into()).await;
}

/// The key files of tenants that are numbered from 0.
pub(super) struct Keys {
    pub(super) setting: String,
    _dir: tempfile::TempDir,
}

impl Keys {
    pub(super) fn new(tenants: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut entries = Vec::new();
        for tenant in 0..tenants {
            let file = dir.path().join(tenant.to_string());
            write_private(&file, &Self::of(tenant)).unwrap();
            entries.push(format!("{{ name = 't{tenant}', file = {file:?} }}"));
        }

        Self {
            setting: format!("keys = [{}]", entries.join(", ")),
            _dir: dir,
        }
    }

    /// Returns a tenant's API key.
    pub(super) fn of(tenant: usize) -> String {
        format!("key-of-tenant-{tenant:016}")
    }
}
