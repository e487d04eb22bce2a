//! A gateway that has just started asks its peers which traffic used to succeed.
//!
//! Otherwise, a rolling update that locks all clients out would also erase the evidence, and they would look like
//! scanners. The [`Handover`] is a one-time copy that affects only health reports. It is not replicated state.

use covey_status::own::LastServed;
use covey_status::{Baseline, Scope};
use serde::{Deserialize, Serialize};

use crate::gateway::Gateway;

const CLIENTS_MAX: usize = 768;
/// A response to a peer must stay below 128 KiB.
const BYTES_MAX: usize = 120 << 10;

/// One gateway's knowledge of the traffic that usually succeeds.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Handover {
    clients: Vec<(u64, LastServed)>,
    baselines: Vec<(Scope, Baseline)>,
}

impl Handover {
    /// Adds a peer's knowledge to this gateway's.
    pub(super) fn apply(self, gateway: &Gateway) {
        gateway
            .telemetry
            .results
            .lock()
            .clients
            .import(self.clients);
        gateway.baselines.received.lock().extend(self.baselines);
    }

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
