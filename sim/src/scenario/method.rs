//! The routing methods that a scenario can compare: configurations of Covey, and baselines from other projects.

use std::fmt;

use clap::ValueEnum;
use covey_router::Policy;
use serde::{Deserialize, Serialize};

/// A way to route requests.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum,
)]
pub enum Method {
    /// Covey with the mesh
    #[serde(rename = "covey")]
    #[default]
    Covey,
    /// Covey, also using the engines' KV events
    #[serde(rename = "covey-events")]
    CoveyEvents,
    /// Covey without admission control, even if the scenario turns it on
    #[serde(rename = "no-admission")]
    NoAdmission,
    /// Covey without the mesh: each gateway knows only its own requests
    #[serde(rename = "no-mesh")]
    NoMesh,
    /// Least connections with session affinity. All load balancers share one stick table, as in HAProxy
    #[serde(rename = "stick-table")]
    StickTable,
    /// Plain least connections, like nginx's `least_conn`. Only a request whose connection is refused fails over
    #[serde(rename = "least-connections")]
    LeastConnections,
    /// Covey's fallback when the mesh is unavailable: prefix hashing, combined with the load that workers report
    #[serde(rename = "hash")]
    Hash,
    /// Covey's `sticky` policy, which pins each session to one worker
    #[serde(rename = "sticky")]
    Sticky,
    /// Covey's `least-load` policy, with the mesh
    #[serde(rename = "least-load")]
    LeastLoad,
    /// Covey's `round-robin` policy
    #[serde(rename = "round-robin")]
    RoundRobin,
    /// A random worker for each request, like a Kubernetes Service
    #[serde(rename = "random")]
    Random,
    /// LMetric's algorithm, with exact worker state
    #[serde(rename = "lmetric")]
    Lmetric,
    /// SMetric's algorithm, with exact worker state
    #[serde(rename = "smetric")]
    Smetric,
    /// llm-d's algorithm, with exact worker state
    #[serde(rename = "llm-d")]
    LlmD,
    /// llm-d's algorithm, with a prefix index in each gateway and llm-d's peer syncer
    #[serde(rename = "llm-d-syncer")]
    LlmDSyncer,
    /// Dynamo's algorithm, with exact worker state
    #[serde(rename = "dynamo")]
    Dynamo,
    /// SMG's algorithm, with exact worker state
    #[serde(rename = "smg")]
    Smg,
    /// DualMap's algorithm, with exact worker state
    #[serde(rename = "dualmap")]
    Dualmap,
}

impl Method {
    /// Returns whether the gateways are connected by Covey's mesh.
    #[must_use]
    pub const fn has_mesh(self) -> bool {
        matches!(
            self,
            Self::Covey | Self::CoveyEvents | Self::NoAdmission | Self::LeastLoad
        )
    }

    /// Returns the policy for Covey's router, or `None` for a baseline that selects workers with another algorithm.
    #[must_use]
    pub const fn policy(self) -> Option<Policy> {
        match self {
            Self::Covey | Self::CoveyEvents | Self::NoAdmission | Self::NoMesh | Self::Hash => {
                Some(Policy::CacheAware)
            }
            Self::Sticky => Some(Policy::Sticky),
            Self::LeastLoad => Some(Policy::LeastLoad),
            Self::RoundRobin => Some(Policy::RoundRobin),
            Self::StickTable
            | Self::LeastConnections
            | Self::Random
            | Self::Lmetric
            | Self::Smetric
            | Self::LlmD
            | Self::LlmDSyncer
            | Self::Dynamo
            | Self::Smg
            | Self::Dualmap => None,
        }
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(
            self.to_possible_value()
                .expect("every method should have a command-line name")
                .get_name(),
        )
    }
}
