//! Gateway processes agree on a tenant's usage after a link between two of them was cut (I19).

use std::time::{Duration, Instant};

use covey_testbed::launch::Switch;
use futures_util::future::join_all;

use crate::key_limits::{Keys, keys, secret_text};
use crate::kit::*;

const GATEWAYS: usize = 3;
const REQUESTS_PER_S: u32 = 5;
/// With this pause between requests, the tenant offers up to twice its limit.
const PAUSE: Duration = Duration::from_millis(100);

async fn start_behind_switch(
    mesh: &Mesh,
    worker: &FakeWorker,
    keys: &Keys,
) -> (Switch, Vec<Process>) {
    let members: Vec<_> = (0..GATEWAYS)
        .map(|index| mesh.add_member(&format!("gw{index}")))
        .collect();
    let (switch, ports) = Switch::start(mesh.addresses()).await.unwrap();

    let mut gateways = Vec::new();
    for (index, member) in members.iter().enumerate() {
        let advertise = format!("mesh.advertise = '{}'", ports[index]);
        let seeds = if index == 0 {
            String::new()
        } else {
            Mesh::seeds(&ports[..index])
        };
        gateways.push(Process::start(worker, &[member, &advertise, &seeds, &keys.setting]).await);
    }

    until_converged(&Vec::from_iter(&gateways)).await;
    (switch, gateways)
}

/// Lists the models, which is the cheapest call that counts as a request.
async fn send(gateway: &Process) -> reqwest::Response {
    response_of(
        client()
            .get(gateway.url("/v1/models"))
            .bearer_auth(secret_text(0)),
    )
    .await
}

/// Sends requests to the gateways in turn. Returns how many were accepted.
async fn overload(gateways: &[Process], seconds: u64) -> u32 {
    let mut accepted = 0;
    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        for gateway in gateways {
            accepted += u32::from(send(gateway).await.status().is_success());
            pace(PAUSE).await;
        }
    }
    accepted
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_converges_after_one_link_was_cut() {
    let mesh = Mesh::new().unwrap();
    let keys = keys(&[&format!("requests_per_minute = {}", 60 * REQUESTS_PER_S)]);
    let worker = FakeWorker::start(|_| Vec::new()).await;
    let (switch, gateways) = start_behind_switch(&mesh, &worker, &keys).await;

    // Empty the bucket.
    let first_request_at = Instant::now();
    for gateway in gateways.iter().cycle().take(60 * REQUESTS_PER_S as usize) {
        send(gateway).await;
    }

    switch.cut_link(0, 1);
    let mut accepted = overload(&gateways, if is_full() { 40 } else { 15 }).await;
    switch.heal();
    accepted += overload(&gateways, 5).await;
    for gateway in &gateways {
        until_metric(
            gateway,
            "covey_mesh_peer_linked",
            &[],
            (GATEWAYS - 1) as f64,
        )
        .await;
    }

    // Let the bucket refill a little, because the header shows 0 for a debt of any size.
    let_run(Duration::from_secs(5)).await;
    let start = Instant::now();
    let responses = join_all(gateways.iter().map(send)).await;
    let tolerance = f64::from(REQUESTS_PER_S) * (1.0 + start.elapsed().as_secs_f64());

    let remaining: Vec<u32> = responses
        .iter()
        .map(|response| {
            header(response, "x-ratelimit-remaining-requests")
                .parse()
                .unwrap()
        })
        .collect();
    let lowest = *remaining.iter().min().unwrap();
    let highest = *remaining.iter().max().unwrap();
    assert!(lowest > 0, "a gateway locks the tenant out: {remaining:?}");
    assert!(f64::from(highest - lowest) <= tolerance, "{remaining:?}");

    // On a busy machine, the client can be too slow to spend what the bucket gains.
    let gained = REQUESTS_PER_S * first_request_at.elapsed().as_secs() as u32;
    let unspent = gained.saturating_sub(accepted);
    assert!(
        highest < unspent + 25 * REQUESTS_PER_S,
        "usage was forgotten: {remaining:?}, with {unspent} unspent"
    );
}
