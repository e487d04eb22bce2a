//! The `/mesh` report: a gateway's state and counters as JSON, for `covey status` and scripts. Unknown values are
//! `null`.
//!
//! Each gateway holds a *replica* of the shared coverage, and an *op* is one update to it. A *placement* is the op
//! that records which worker accepted a prompt.

use std::collections::BTreeMap;

use covey::RoutingMode;
use covey_dashboard::History;
use covey_mesh::status::Status;
use covey_mesh_net::Quantiles;
use covey_router::Outcome;
use covey_status::{PoolDetails, WorkerDetails};
use serde::{Deserialize, Serialize};
use strum::VariantArray as _;

use super::{Assessment, Rollout, settings};
use crate::clock::unix_ms;
use crate::gateway::Gateway;
use crate::http::Fault;
use crate::lifecycle::Readiness;

/// Configuration, without secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigReport {
    /// Whether mesh networking is enabled.
    pub mesh: bool,
    /// The cluster name.
    pub cluster: String,
    /// UDP address that peers connect to.
    pub advertised: Option<String>,
    /// Routing policy.
    pub policy: String,
    /// The routing mode (`off` or `shadow`) of each model whose routing ignores the mesh.
    #[serde(default)]
    pub routing_mode: BTreeMap<String, String>,
    /// The block size for untokenized prompts, in bytes.
    pub block_bytes: u32,
    /// The hash key's ID, as 16 hex digits.
    pub key_id: String,
    /// The value of the `models` setting.
    pub models: Vec<String>,
}

/// Response of `/mesh`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MeshReport {
    /// The Covey version.
    pub version: String,
    /// Seconds since the process started.
    pub uptime_s: u64,
    /// Whether the gateway accepts clients.
    pub ready: bool,
    /// `ready`, or the reason why it is not.
    pub ready_reason: String,
    /// Status of the replica and its peers.
    pub status: Status,
    /// Verdicts, incidents and results of the whole mesh.
    #[serde(flatten)]
    pub assessment: Assessment,
    /// Milliseconds since the mesh thread last responded.
    pub silent_ms: u64,
    /// Configuration.
    pub config: ConfigReport,
    /// Every gateway's version and mesh secret fingerprints.
    #[serde(default)]
    pub rollout: Rollout,
    /// The changed settings that take effect only after a restart, by gateway name.
    #[serde(default)]
    pub needs_restart: BTreeMap<String, Vec<String>>,
    /// The workers that operators have disabled, including those that this gateway does not list at the moment.
    #[serde(default)]
    pub disabled_workers: Vec<String>,
    /// The UDP address that each peer advertises, by gateway name.
    #[serde(default)]
    pub peer_addresses: BTreeMap<String, String>,
    /// The addresses that a seed lists, and at which no gateway has ever answered.
    #[serde(default)]
    pub unanswered_seeds: Vec<String>,
    /// Pools, sorted by name.
    #[serde(default)]
    pub pools: Vec<PoolDetails>,
    /// Workers, in configuration order.
    pub workers: Vec<WorkerDetails>,
    /// Routing decisions by outcome.
    pub outcomes: BTreeMap<String, u64>,
    /// Errors by reason.
    pub errors: BTreeMap<String, u64>,
    /// Requests in flight.
    pub in_flight: u64,
    /// Retries on another worker.
    pub retries: u64,
    /// Clients that disconnected before the end of the response.
    pub client_aborts: u64,
    /// Placements sent to the mesh thread.
    pub placements: u64,
    /// Local ops dropped because the mesh thread's queue was full.
    pub ops_dropped: u64,
    /// Requests whose worker reported a cached token count. The next three fields cover only these requests.
    pub measured_requests: u64,
    /// Prompt tokens.
    pub prompt_tokens: u64,
    /// Prompt tokens that were predicted to be cached.
    pub predicted_tokens: u64,
    /// Prompt tokens that were reported as cached.
    pub cached_tokens: u64,
    /// The delay between a peer creating an op and this gateway applying it, in milliseconds.
    pub propagation_ms: Quantiles,
    /// Mesh thread restarts and replica ID changes since the process started.
    pub restarts: u64,
    /// Nonzero mesh event counts, keyed by `kind` or `kind.reason`.
    pub mesh_events: BTreeMap<String, u64>,
}

impl MeshReport {
    /// Builds the report from live counters, the mesh thread's `status` and the latest snapshot.
    pub(crate) fn collect(gateway: &Gateway, status: &Status, history: &History) -> Self {
        let counters = gateway.counters();
        let link = gateway.router().link();
        let net = gateway.mesh().counters();
        let readiness = gateway.readiness();
        let addresses = gateway.mesh().addresses();

        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_s: gateway.lifecycle.uptime().as_secs(),
            ready: readiness == Readiness::Ready,
            ready_reason: readiness.reason(),
            status: status.clone(),
            assessment: Assessment::from_snapshot(history.latest().as_deref(), unix_ms()),
            silent_ms: u64::try_from(gateway.mesh().heartbeat_age().as_millis())
                .unwrap_or(u64::MAX),
            config: config(gateway),
            rollout: Rollout::collect(status, &gateway.mesh().view()),
            needs_restart: settings::awaiting_restart(gateway),
            disabled_workers: link.disabled().into_keys().collect(),
            peer_addresses: addresses
                .peers
                .iter()
                .map(|peer| (peer.name.to_string(), peer.address.to_string()))
                .collect(),
            unanswered_seeds: addresses
                .unanswered_seeds
                .iter()
                .map(ToString::to_string)
                .collect(),
            pools: PoolDetails::list(gateway.router()),
            workers: WorkerDetails::list(gateway.router(), &history.overdue_workers()),
            outcomes: Outcome::VARIANTS
                .iter()
                .map(|outcome| {
                    (
                        outcome.name().to_owned(),
                        counters.decisions.get(outcome.name()),
                    )
                })
                .collect(),
            errors: Fault::VARIANTS
                .iter()
                .map(|fault| (fault.name().to_owned(), counters.errors.get(fault.name())))
                .collect(),
            in_flight: counters.in_flight(),
            retries: counters.retries.get(),
            client_aborts: counters.client_aborts.get(),
            placements: link.placements(),
            ops_dropped: link.dropped(),
            measured_requests: counters.measured_requests.get(),
            prompt_tokens: counters.prompt_tokens.get(),
            predicted_tokens: counters.predicted_tokens.get(),
            cached_tokens: counters.cached_tokens.get(),

            propagation_ms: net.propagation_ms.quantiles(),
            restarts: net.restarts_panicked.get()
                + net.restarts_stalled.get()
                + net.new_replica_ids.get()
                + net.restarts_failed.get(),
            mesh_events: mesh_events(gateway),
        }
    }
}

/// Returns the nonzero mesh event counts, keyed by `kind` or `kind.reason`.
fn mesh_events(gateway: &Gateway) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for ((kind, reason), count) in gateway.router().mesh_events().counts {
        let kind = <&str>::from(kind);
        let name = if reason.is_empty() {
            kind.to_owned()
        } else {
            format!("{kind}.{reason}")
        };
        counts.insert(name, count);
    }
    counts
}

/// Summarizes the routing and mesh settings, leaving out secrets.
fn config(gateway: &Gateway) -> ConfigReport {
    let config = gateway.router().config();
    ConfigReport {
        mesh: config.mesh.net.is_some(),
        cluster: config.mesh.cluster.clone(),
        advertised: gateway
            .mesh()
            .advertised_address()
            .map(|address| address.to_string()),
        policy: config.policy.to_string(),
        routing_mode: config
            .routing_mode
            .iter()
            .filter(|(_, routing_mode)| **routing_mode != RoutingMode::On)
            .map(|(model, routing_mode)| (model.to_string(), routing_mode.to_string()))
            .collect(),
        block_bytes: config.mesh.block_bytes,
        key_id: format!("{:016x}", config.mesh.hash_key.id().0),
        models: config.models.iter().map(ToString::to_string).collect(),
    }
}
