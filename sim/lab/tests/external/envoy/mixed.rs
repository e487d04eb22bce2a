//! The mixed fleet behind the real Envoy and three pickers: `make check-envoy`. Not part of a plain
//! `cargo test`, because it needs the binary of Envoy.

use std::net::SocketAddr;

use std::process::Command;

use covey_lab::live::envoy::configuration;
use covey_lab::live::gateway::Addresses;

use crate::mixed_fleet;
use crate::processes::{Gateways, Process, Worker, until_page};

#[tokio::test(flavor = "multi_thread")]
async fn a_mixed_fleet_behind_envoy_fails_no_request_and_keeps_its_conversations() {
    let covey = crate::process::binary();
    let workers = mixed_fleet::workers();
    let pickers = Gateways::start(&covey, &["picker", "--grpc-health-port=0"], &workers).await;
    let pickers: Vec<_> = pickers.addresses.iter().map(|own| own.clients).collect();
    let address = |worker: &Worker| worker.url.trim_start_matches("http://").parse().unwrap();
    let endpoints: Vec<SocketAddr> = workers.iter().map(address).collect();
    let clients = Addresses::free(1).unwrap()[0].clients;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("envoy.yaml");
    std::fs::write(&file, configuration(clients, &endpoints, &pickers)).unwrap();
    let mut envoy = Command::new("envoy");
    let _envoy =
        Process::start(
            envoy
                .arg("-c")
                .arg(&file)
                .args(["--disable-hot-restart", "-l", "warn"]),
        );
    let url = format!("http://{clients}");
    until_page(&format!("{url}/health"), |_| true).await;
    mixed_fleet::check("Envoy with pickers", &workers, &[url]).await;
}
