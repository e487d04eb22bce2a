//! The routing methods that a scenario can compare: configurations of Covey, and baselines from other projects.

use std::fmt;

use clap::ValueEnum;
use covey_router::Policy;
use serde::{Deserialize, Serialize};

/// A way to route requests.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Method {
    /// Covey with the mesh
    #[default]
    Covey,
    /// Covey, also using the engines' KV events
    CoveyEvents,
    /// Covey without admission control, even if the scenario turns it on
    NoAdmission,
    /// Covey without the mesh: each gateway knows only its own requests
    NoMesh,
    /// Least connections with session affinity. All load balancers share one stick table, as in HAProxy
    StickTable,
    /// Plain least connections, like nginx's `least_conn`. Only a request whose connection is refused fails over
    LeastConnections,
    /// Covey's fallback when the mesh is unavailable: prefix hashing, combined with the load that workers report
    Hash,
    /// Covey's `sticky` policy, which pins each session to one worker
    Sticky,
    /// Covey's `least-load` policy, with the mesh
    LeastLoad,
    /// Covey's `round-robin` policy
    RoundRobin,
    /// A random worker for each request, like a Kubernetes Service
    Random,
    /// LMetric's algorithm, with exact worker state
    Lmetric,
    /// SMetric's algorithm, with exact worker state
    Smetric,
    /// llm-d's algorithm, with exact worker state
    LlmD,
    /// llm-d's algorithm, with a prefix index in each gateway and llm-d's peer syncer
    LlmDSyncer,
    /// Dynamo's algorithm, with exact worker state
    Dynamo,
    /// SMG's algorithm, with exact worker state
    Smg,
    /// DualMap's algorithm, with exact worker state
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
