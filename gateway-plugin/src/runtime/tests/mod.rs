//! A running [`Covey`] with an engine on the loopback interface.

mod capacity;
mod embedding;
mod engine;
mod lifetime;
mod panics;
mod probes;
mod subscribers;

use std::sync::Arc;
use std::time::Duration;

use covey_router::workers::Worker;
use covey_router::{Config, WorkerSpec};
use tokio::time::{sleep, timeout};

use self::engine::FakeEngine;
use super::Covey;

/// Returns a configuration with the engine's URL and short intervals.
fn config(engine: &FakeEngine) -> Config {
    let mut config = Config::new(vec![WorkerSpec::parse(&engine.url).expect("a URL")]);
    config.health_interval = Duration::from_millis(30);
    config.probe_interval = Duration::from_millis(50);
    config
}

/// Starts a gateway, and waits until it is ready. Returns it and its first worker.
async fn start(config: Config) -> (Covey, Arc<Worker>) {
    let covey = Covey::start(config).expect("a gateway");
    until("the gateway is ready", || covey.is_ready()).await;
    let worker = covey.router().fleet_snapshot().workers().next().cloned();
    (covey, worker.expect("a worker"))
}

/// Polls until `condition` holds, and panics after 30 seconds.
async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    let result = timeout(Duration::from_secs(30), waiting).await;
    result.unwrap_or_else(|_| panic!("never: {what}"));
}

/// Returns the model names that the worker accepts.
fn names(worker: &Worker) -> Vec<String> {
    worker
        .description()
        .models
        .iter()
        .map(|card| card.name.to_string())
        .collect()
}
