//! [`Fleet`]: three zones with one gateway process and one worker each, and round trips of 100 ms between them.

use std::sync::Arc;
use std::time::Duration;

use covey_testbed::launch::{Gateway, Impairment, Switch};
use serde_json::Value;

use super::network::{DELAY, Network};
use crate::kit::*;

/// The zones' names. A zone's index also identifies its gateway and its worker.
pub(super) const ZONES: [&str; 3] = ["eu", "us", "ap"];
pub(super) const EU: usize = 0;
pub(super) const US: usize = 1;
pub(super) const AP: usize = 2;

/// The number of requests that each worker runs at once.
pub(super) const SLOTS: usize = 4;

/// Responds like an engine that prefills 40,000 tokens per second. For an engine that responds at once, gateways would
/// rightly learn that recomputing a prompt is faster than a round trip.
pub(super) fn respond(request: &Recorded) -> Vec<Step> {
    let tokens = request.body.len() as u64 / 4;
    let prefill = Step::Pause(Duration::from_micros(25 * tokens));
    vec![prefill, chat_json_for(tokens, "hi")]
}

pub(super) struct Fleet {
    pub(super) gateways: Vec<Process>,
    pub(super) workers: Vec<FakeWorker>,
    pub(super) network: Arc<Network>,
    switch: Switch,
    _mesh: Mesh,
}

impl Fleet {
    /// Starts the fleet. Every gateway lists all workers, except that the one in [`EU`] leaves out [`AP`].
    pub(super) async fn start() -> Self {
        let workers = FakeWorker::fleet(&[MODEL; 3]).await;
        let network = Arc::new(Network::default());
        let mut urls = Vec::new();
        for (zone, worker) in workers.iter().enumerate() {
            worker.set_script(respond);
            urls.push(network.add_worker(zone, worker.address).await);
        }

        let mesh = Mesh::new().unwrap();
        let members = ZONES.map(|zone| mesh.add_member(&format!("gw-{zone}")));
        let (switch, ports) = Switch::start(mesh.addresses()).await.unwrap();
        switch.impair(Impairment {
            delay: DELAY,
            loss: 0.0,
        });

        let mut gateways = Vec::new();
        for (zone, member) in members.iter().enumerate() {
            let listed = if zone == EU { &urls[..AP] } else { &urls[..] };
            let mut settings = Process::settings("gateway", listed).with(&[
                member,
                &format!("--zone={}", ZONES[zone]),
                &format!("mesh.advertise = '{}'", ports[zone]),
                &Mesh::seeds(&ports[..zone]),
                "engines.allowed_networks = ['127.0.0.0/8']",
            ]);
            for (index, name) in ZONES[..listed.len()].iter().enumerate() {
                settings = settings.with(&[
                    &format!("w{index}.zone = '{name}'"),
                    &format!("w{index}.slots = {SLOTS}"),
                ]);
            }

            let gateway = Gateway::start("covey", covey(&[]), &settings).unwrap();
            network.add_gateway(zone, gateway.child.proc_directory());
            let mut gateway = Process::from(gateway);
            gateway.listening().await;
            gateways.push(gateway);
        }

        let fleet = Self {
            gateways,
            workers,
            network,
            switch,
            _mesh: mesh,
        };
        fleet.until_healthy().await;
        fleet
    }

    /// Waits until the mesh has converged without incidents, and every gateway can use all the workers that it lists.
    pub(super) async fn until_healthy(&self) {
        for (zone, gateway) in self.gateways.iter().enumerate() {
            let listed = if zone == EU { 2.0 } else { 3.0 };
            until_metric(gateway, "covey_worker_up", &[], listed).await;
        }
        until_converged(&Vec::from_iter(&self.gateways)).await;
    }

    /// Waits until one zone's gateway has noticed that a zone's worker is down.
    pub(super) async fn until_down(&self, gateway: usize, worker: usize) {
        let id = format!("w{worker}");
        let labels = [("worker", id.as_str())];
        until_metric(&self.gateways[gateway], "covey_worker_up", &labels, 0.0).await;
    }

    /// Waits until every gateway knows where the prompts that have been answered so far are cached.
    pub(super) async fn until_replicated(&self) {
        let digests = async || {
            let mut digests = Vec::new();
            for gateway in &self.gateways {
                // Reading twice guarantees that the mesh thread has applied the gateway's own placements.
                gateway.page("/mesh").await;
                digests.push(gateway.json("/mesh").await["status"]["digest"].take());
            }
            digests
        };
        let agree = |digests: &Vec<Value>| {
            digests[0].is_string() && digests.iter().all(|digest| *digest == digests[0])
        };
        until_read("equal replicas", digests, agree).await;
    }

    /// Silently drops all traffic between a zone and the others, both within the mesh and to workers.
    pub(super) fn cut_off(&self, zone: usize) {
        self.switch.isolate(zone);
        self.network.cut_zone.send_replace(Some(zone));
    }

    pub(super) fn heal(&self) {
        self.switch.heal();
        self.network.cut_zone.send_replace(None);
    }

    /// Returns the number of requests that each zone's worker has received, apart from probes.
    pub(super) fn received(&self) -> [usize; 3] {
        [EU, US, AP].map(|zone| self.workers[zone].state().requests.len())
    }

    /// Sends a request to a zone's gateway, and asserts that it succeeds.
    pub(super) async fn ask(&self, gateway: usize, body: &Value) -> Answer {
        Answer::read(self.gateways[gateway].chat(body).await).await
    }
}

/// The routing decision behind a successful response.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) request_id: String,
    pub(super) zone: String,
    pub(super) reason: String,
}

impl Answer {
    pub(super) async fn read(response: reqwest::Response) -> Self {
        let answer = Self {
            request_id: header(&response, "x-request-id").to_owned(),
            zone: header(&response, "x-covey-zone").to_owned(),
            reason: header(&response, "x-covey-reason").to_owned(),
        };

        let status = response.status();
        let text = response.text().await.unwrap();
        assert_eq!(status, 200, "{answer:?}: {text}");
        answer
    }
}
