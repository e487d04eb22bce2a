//! Adds one worker and drains another one during a run, in the way that each kind of gateway offers.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use super::arm::Arm;
use super::fleet::{Fleet, PAGE_MAX};
use super::haproxy;

/// Adds the last engine and drains the first one: after 80 and 140 s of a run of 210 s.
pub(super) async fn add_and_drain(fleet: &Fleet, arm: Arm, run: Duration) -> Result<(), String> {
    let started = Instant::now();
    // The mesh replicates a command.
    let gateways = if arm == Arm::Mesh {
        1
    } else {
        fleet.gateways.len()
    };
    sleep_until(started + run * 8 / 21).await;
    for gateway in 0..gateways {
        add(fleet, arm, gateway).await?;
    }
    sleep_until(started + run * 14 / 21).await;
    for gateway in 0..gateways {
        drain(fleet, arm, gateway).await?;
    }
    Ok(())
}

async fn add(fleet: &Fleet, arm: Arm, gateway: usize) -> Result<(), String> {
    let last = fleet.engines.len() - 1;
    let worker = fleet.engines[last].url();
    let (url, body) = if arm.is_haproxy() {
        return haproxy::set_state(fleet.gateways[gateway].admin, last, "ready").await;
    } else if arm.is_covey() {
        (
            fleet.admin(gateway) + "/workers/add",
            json!({"worker": format!("w{last}={worker}")}),
        )
    } else {
        (
            format!("{}/workers", fleet.targets.urls[gateway]),
            json!({"url": worker}),
        )
    };
    fleet
        .client
        .post_json(&url, body.to_string())
        .await
        .map(drop)
}

async fn drain(fleet: &Fleet, arm: Arm, gateway: usize) -> Result<(), String> {
    let client = &fleet.client;
    if arm.is_haproxy() {
        return haproxy::set_state(fleet.gateways[gateway].admin, 0, "drain").await;
    }
    if arm.is_covey() {
        // Its conversations continue, as with HAProxy.
        let body = json!({"worker": "w0", "grace_ms": 120_000}).to_string();
        let url = fleet.admin(gateway) + "/workers/drain";
        return client.post_json(&url, body).await.map(drop);
    }
    let url = format!("{}/workers", fleet.targets.urls[gateway]);
    let page: Value = client
        .page(&url, PAGE_MAX)
        .await?
        .parse()
        .unwrap_or_default();
    let mut workers = page["workers"].as_array().into_iter().flatten();
    let first = workers.find(|it| it["url"] == fleet.engines[0].url());
    let id = first.and_then(|it| it["id"].as_str());
    let id = id.ok_or_else(|| format!("{url} does not list the first worker"))?;
    client.delete(&format!("{url}/{id}")).await
}
