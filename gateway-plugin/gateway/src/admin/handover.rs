//! A gateway that has just started asks its peers which traffic used to succeed.
//!
//! Otherwise, a rolling update that locks all clients out would also erase the evidence, and they would look like
//! scanners. The [`Handover`] is a one-time copy that affects only health reports. It is not replicated state.

use std::sync::Arc;
use std::time::Duration;

use covey_status::own::LastServed;
use covey_status::{Baseline, Scope, SnapshotBuilder};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::decisions::{PeerQuery, query_all_gateways};
use crate::gateway::Gateway;

const CLIENTS_MAX: usize = 768;
const BASELINES_MAX: usize = 128;
/// A response to a peer must stay below 128 KiB.
const BYTES_MAX: usize = 120 << 10;
/// Peers are asked this many times, with pauses that double. Links to them come up one after another.
const ROUNDS: u32 = 8;
const FIRST_PAUSE: Duration = Duration::from_millis(125);

/// One gateway's knowledge of the traffic that usually succeeds.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Handover {
    clients: Vec<(u64, LastServed)>,
    baselines: Vec<(Scope, Baseline)>,
}

/// Passes baselines to and from the task that builds the snapshots.
#[derive(Debug, Default)]
pub(crate) struct BaselineExchange {
    current: Mutex<Vec<(Scope, Baseline)>>,
    received: Mutex<Vec<(Scope, Baseline)>>,
}

impl BaselineExchange {
    /// Gives the builder the baselines that have arrived from peers, and takes a copy of its own.
    pub(super) fn synchronize(&self, builder: &mut SnapshotBuilder) {
        builder.import_baselines(std::mem::take(&mut self.received.lock()));
        *self.current.lock() = builder.export_baselines(BASELINES_MAX);
    }
}

impl Handover {
    /// Returns this gateway's handover as a JSON array with one element.
    pub(super) fn encode(gateway: &Gateway) -> serde_json::Result<Vec<u8>> {
        let mut handover = Self {
            clients: gateway.telemetry.results.lock().clients.export(CLIENTS_MAX),
            baselines: gateway.baselines.current.lock().clone(),
        };

        loop {
            let json = serde_json::to_vec(&[&handover])?;
            if json.len() <= BYTES_MAX {
                return Ok(json);
            }
            handover.clients.truncate(handover.clients.len() / 2);
            handover.baselines.truncate(handover.baselines.len() / 2);
        }
    }
}

/// Fetches the peers' handovers, and returns once every known peer has answered or half a minute has passed.
pub(crate) async fn fetch(gateway: Arc<Gateway>) {
    for round in 0..ROUNDS {
        sleep(FIRST_PAUSE * (1 << round)).await;

        let (handovers, _) = query_all_gateways::<Handover>(&gateway, PeerQuery::Handover).await;
        // The first handover is this gateway's own.
        let answered = handovers.len().saturating_sub(1);
        for handover in handovers.into_iter().skip(1) {
            gateway
                .telemetry
                .results
                .lock()
                .clients
                .import(handover.clients);
            gateway.baselines.received.lock().extend(handover.baselines);
        }

        let status = gateway.status().await;
        let peers = status.peers.iter().filter(|peer| !peer.left).count();
        if answered >= peers.max(1) {
            return;
        }
    }
}
