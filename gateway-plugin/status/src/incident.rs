//! [`Incident`]: one current problem of the mesh, and the closed list of their kinds.
//!
//! The page, `covey status`, `/plain` and the alert rules all use this list. One cause is one incident, however many gateways report it.

use serde::{Deserialize, Serialize};

use super::verdict::Verdict;

/// A current problem.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// Name of its [`IncidentKind`].
    pub kind: String,
    /// Whether it needs action now.
    pub severity: Severity,
    /// The problem, as a sentence.
    pub what: String,
    /// The affected gateways, workers or models.
    #[serde(rename = "where")]
    pub location: String,
    /// Time of its start, as far as the gateways know it.
    pub since_ms: u64,
    /// Its effect on requests, in sentences.
    pub effect: String,
    /// What the operator should do, in sentences.
    pub action: String,
}

/// Urgency of an incident, the highest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Severity {
    /// Requests fail, or the mesh is broken.
    Critical,
    /// Requests are served, but with fewer cache hits or less capacity.
    #[default]
    Warning,
}

impl Severity {
    /// Returns the name used in snapshots, metrics and texts.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Kind of an incident, the worst first.
///
/// Gateways report some kinds to each other as a [`Problem`](covey_mesh::input::Problem). Their docs state what its fields contain.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum IncidentKind {
    /// A pool has no usable worker, and one has failed. Subject: the model; empty if the gateway has no workers at all. Names and count:
    /// the failed workers.
    NoWorker,
    /// At least 5 % of the requests for a model fail.
    RequestsFailing,
    /// Clean replicas have applied the same ops and differ.
    Diverged,
    /// Groups of gateways cannot reach each other.
    Partition,
    /// No gateway receives anything from a gateway.
    GatewaySilent,
    /// Two running gateways cannot reach each other.
    PairCut,
    /// Gateways refuse each other. Subject: `secret`, `cluster`, `clock`, `hash_key` or `version`. Names and count: the other side.
    Refused,
    /// A gateway has seeds, has met no peer, and was not refused.
    NoSeed,
    /// The workers of a service cannot be looked up. Subject: the service. Detail: the error.
    DiscoveryFailed,
    /// The clock of a gateway is ahead or behind.
    WrongClock,
    /// Gateways have different values of a setting.
    SettingsDiffer,
    /// The mesh thread does not respond, or was restarted in the last minute. Detail: `stalled` or `panicked`.
    MeshThreadStalled,
    /// Workers that were up cannot be reached, or have not come up within the time for a start. Subject: their model. Names and count: the workers.
    WorkerDown,
    /// Workers have requests and compute nothing. Fields as for [`Self::WorkerDown`].
    WorkerStalled,
    /// Gateways use one ID for different workers. Names and count: the IDs.
    WorkerDisputed,
    /// The KV events of a pool do not match the gateway's tokens. Subject: the model. Names: the kinds of requests. Detail: the remedy.
    SelfCheckFailed,
    /// Workers report other cached tokens than predicted. Subject: the model. Names and count: the workers. Detail: the remedy.
    PredictionsWrong,
    /// Workers publish KV events that no gateway receives.
    EventsUnread,
    /// A gateway has dropped placements of its own requests in the last minute.
    PlacementsLost,
    /// A connected gateway has been joining or behind for a long time.
    Lagging,
    /// The secret files of a gateway need attention. Subject: a [`SecretProblem`](super::SecretProblem). Detail: the error.
    SecretFiles,
    /// A gateway cannot save its replica, or has ignored the saved one. Subject: `save` or `restore`. Detail: the error.
    StateUnusable,
    /// Two live gateways have the same name.
    NameShared,
    /// Gateways run different versions of Covey.
    VersionsDiffer,
}

impl IncidentKind {
    /// Returns the name used in snapshots, metrics and texts.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the urgency.
    #[must_use]
    pub fn severity(self) -> Severity {
        if self <= Self::Partition {
            Severity::Critical
        } else {
            Severity::Warning
        }
    }

    /// Returns the milliseconds for which the problem must last before it is an incident.
    pub(super) const fn delay_ms(self) -> u64 {
        match self {
            // One observation is proof, and the repair that follows hides it for a while.
            Self::Diverged => 0,
            // Health checks, the window of failures and the watchdog have already waited.
            Self::NoWorker | Self::RequestsFailing | Self::MeshThreadStalled => 1_000,
            // Reports of a common cause arrive within this time, so the first text is the right one.
            Self::Partition
            | Self::GatewaySilent
            | Self::Refused
            | Self::WrongClock
            | Self::WorkerDown
            | Self::WorkerStalled
            | Self::WorkerDisputed
            | Self::SelfCheckFailed
            | Self::PredictionsWrong
            | Self::PlacementsLost => 2_000,
            // These also occur for a moment while gateways start, or reload their settings.
            Self::PairCut
            | Self::DiscoveryFailed
            | Self::SettingsDiffer
            | Self::SecretFiles
            | Self::StateUnusable
            | Self::NameShared
            | Self::VersionsDiffer => 4_000,
            // The first gateway of a new mesh is alone until the second one has started.
            Self::NoSeed => 15_000,
            // Gateways need some seconds to take over a feed.
            Self::EventsUnread => 10_000,
            // A new gateway of a large mesh needs some seconds for its replica.
            Self::Lagging => 30_000,
        }
    }

    /// Returns the verdict about the mesh while the incident lasts; `None` if it is not about the mesh.
    pub(super) const fn verdict(self) -> Option<Verdict> {
        match self {
            Self::Diverged => Some(Verdict::Diverged),
            Self::Partition | Self::PairCut => Some(Verdict::Partitioned),
            Self::GatewaySilent
            | Self::Refused
            | Self::NoSeed
            | Self::WrongClock
            | Self::SettingsDiffer => Some(Verdict::Degraded),
            Self::NoWorker
            | Self::RequestsFailing
            | Self::DiscoveryFailed
            | Self::MeshThreadStalled
            | Self::WorkerDown
            | Self::WorkerStalled
            | Self::WorkerDisputed
            | Self::SelfCheckFailed
            | Self::PredictionsWrong
            | Self::EventsUnread
            | Self::PlacementsLost
            | Self::Lagging
            | Self::SecretFiles
            | Self::StateUnusable
            | Self::NameShared
            | Self::VersionsDiffer => None,
        }
    }
}
