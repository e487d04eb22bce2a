//! [`Method`]: the ways to route that a scenario can compare.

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
    Mesh,
    /// Covey with the mesh and the KV events of the engines
    MeshEvents,
    /// Covey with the mesh, but new conversations do not wait for room in the caches
    NoAdmission,
    /// Covey without the mesh: each gateway knows only its own requests
    NoMesh,
    /// Least connections for a new session, which then stays at its worker. All balancers share the table, as in HAProxy
    StickTable,
    /// Covey's fallback without a mesh: a hash of the prefix, and the load that the workers report
    Hash,
    /// Covey's policy `sticky`: one worker for each session
    Sticky,
    /// Covey's policy `least-load`, with the mesh
    LeastLoad,
    /// Covey's policy `round-robin`
    RoundRobin,
    /// The rule of LMetric, with exact state
    Lmetric,
    /// The rule of SMetric, with exact state
    Smetric,
    /// The rule of llm-d, with exact state
    LlmD,
    /// The rule of llm-d, with an index in each gateway and llm-d's peer syncer
    LlmDSyncer,
    /// The rule of Dynamo, with exact state
    Dynamo,
    /// The rule of SMG, with exact state
    Smg,
    /// The rule of DualMap, with exact state
    Dualmap,
}

impl Method {
    /// Returns whether the gateways are connected by Covey's mesh.
    #[must_use]
    pub const fn has_mesh(self) -> bool {
        matches!(
            self,
            Self::Mesh | Self::MeshEvents | Self::NoAdmission | Self::LeastLoad
        )
    }

    /// Returns the policy of Covey's routers; `None` for a rival.
    #[must_use]
    pub const fn policy(self) -> Option<Policy> {
        match self {
            Self::Mesh | Self::MeshEvents | Self::NoAdmission | Self::NoMesh | Self::Hash => {
                Some(Policy::CacheAware)
            }
            Self::Sticky => Some(Policy::Sticky),
            Self::LeastLoad => Some(Policy::LeastLoad),
            Self::RoundRobin => Some(Policy::RoundRobin),
            Self::StickTable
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
                .expect("no method is hidden")
                .get_name(),
        )
    }
}
