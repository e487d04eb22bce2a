//! `/mesh`: state and counters of a gateway as JSON, for `covey status` and scripts. Unknown values are `null`.

use std::collections::BTreeMap;

use covey::RoutingMode;
use covey_mesh::status::Status;
use covey_router::Outcome;
use covey_status::{PoolDetails, WorkerDetails};
use serde::{Deserialize, Serialize};
use strum::VariantArray as _;

use super::{Assessment, Rollout};
use crate::clock::unix_ms;
use crate::dashboard::History;
use crate::gateway::Gateway;
use crate::http::Fault;
use crate::lifecycle::Readiness;
use crate::telemetry::Latency;

/// Summary of a histogram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quantiles {
    /// Number of values. If it is 0, the other fields are 0, too.
    pub count: u64,
    /// Median.
    pub p50: u64,
    /// 99th percentile.
    pub p99: u64,
    /// Largest value.
    pub max: u64,
}

impl Quantiles {
    fn of(latency: &Latency) -> Self {
        let (count, [p50, p99, max]) = latency.quantiles([0.5, 0.99, 1.0]);
        Self {
            count,
            p50,
            p99,
            max,
        }
    }
}

impl From<covey_mesh_net::Quantiles> for Quantiles {
    fn from(q: covey_mesh_net::Quantiles) -> Self {
        Self {
            count: q.count,
            p50: q.p50,
            p99: q.p99,
            max: q.max,
        }
    }
}

/// Configuration, without secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigReport {
    /// Whether the mesh is on.
    pub mesh: bool,
    /// Name of the cluster.
    pub cluster: String,
    /// UDP address that peers connect to.
    pub advertised: Option<String>,
    /// Routing policy.
    pub policy: String,
    /// Models for which the mesh does not affect routing, with `off` or `shadow`.
    #[serde(default)]
    pub routing_mode: BTreeMap<String, String>,
    /// Block size of text in bytes.
    pub block_bytes: u32,
    /// Id of the hash key, 16 hex digits.
    pub key_id: String,
    /// The setting `models`.
    pub models: Vec<String>,
}

/// Response of `/mesh`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MeshReport {
    /// Version of Covey.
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
    /// Versions and secrets of all gateways.
    #[serde(default)]
    pub rollout: Rollout,
    /// Pools, sorted by name.
    #[serde(default)]
    pub pools: Vec<PoolDetails>,
    /// Workers, in the order of the configuration.
    pub workers: Vec<WorkerDetails>,
    /// Routing decisions by outcome.
    pub outcomes: BTreeMap<String, u64>,
    /// Errors by reason.
    pub errors: BTreeMap<String, u64>,
    /// Requests in flight.
    pub in_flight: u64,
    /// Requests sent to a second worker.
    pub retries: u64,
    /// Clients that disconnected before the end of the response.
    pub client_aborts: u64,
    /// Placements sent to the mesh thread.
    pub placements: u64,
    /// Local ops dropped because the queue of the mesh thread was full.
    pub ops_dropped: u64,
    /// Requests with reported cached tokens. The next three fields refer to them.
    pub measured_requests: u64,
    /// Prompt tokens.
    pub prompt_tokens: u64,
    /// Prompt tokens that were predicted to be cached.
    pub predicted_tokens: u64,
    /// Prompt tokens that were reported as cached.
    pub cached_tokens: u64,
    /// Microseconds for hashing, lookup and selection.
    pub lookup_us: Quantiles,
    /// Milliseconds from the creation of an op on a peer to its application here.
    pub propagation_ms: Quantiles,
    /// Round-trip times of the mesh connections in microseconds.
    pub quic_rtt_us: Quantiles,
    /// Restarts of the mesh thread and new replica IDs since the process started.
    pub restarts: u64,
    /// Counters of the mesh by `kind` or `kind.reason`, without zeros.
    pub mesh_events: BTreeMap<String, u64>,
}

impl MeshReport {
    /// Returns the current state.
    pub(crate) fn of(gateway: &Gateway, status: &Status, history: &History) -> Self {
        let (counters, link, net) = (
            gateway.counters(),
            gateway.router().link(),
            gateway.mesh().metrics(),
        );
        let readiness = gateway.readiness();
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_s: gateway.lifecycle.uptime().as_secs(),
            ready: readiness == Readiness::Ready,
            ready_reason: readiness.reason(),
            status: status.clone(),
            assessment: Assessment::of(history.latest().as_deref(), unix_ms()),
            silent_ms: u64::try_from(gateway.mesh().silent_for().as_millis()).unwrap_or(u64::MAX),
            config: config(gateway),
            rollout: Rollout::of(status, &gateway.mesh().view()),
            pools: PoolDetails::of_all(gateway.router()),
            workers: WorkerDetails::of_all(gateway.router(), &history.overdue_workers()),
            outcomes: Outcome::VARIANTS
                .iter()
                .map(|o| (o.name().to_owned(), counters.decisions.get(o.name())))
                .collect(),
            errors: Fault::VARIANTS
                .iter()
                .map(|f| (f.name().to_owned(), counters.errors.get(f.name())))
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
            lookup_us: Quantiles::of(&counters.lookup),

            propagation_ms: net.propagation_ms.into(),
            quic_rtt_us: net.quic_rtt_us.into(),
            restarts: net.restarts_panicked
                + net.restarts_stalled
                + net.new_replica_ids
                + net.restarts_failed,
            mesh_events: mesh_events(gateway),
        }
    }
}

fn mesh_events(gateway: &Gateway) -> BTreeMap<String, u64> {
    let counts = gateway
        .router()
        .mesh_events()
        .counts
        .into_iter()
        .filter(|(_, _, count)| *count > 0);
    counts
        .map(|(what, why, count)| {
            (
                if why.is_empty() {
                    what.to_owned()
                } else {
                    format!("{what}.{why}")
                },
                count,
            )
        })
        .collect()
}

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
