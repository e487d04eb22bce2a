//! An [`Incident`] is an ongoing problem, described for operators. Each cause yields one incident, however many
//! gateways report it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The effect on requests of any problem that keeps replicas out of sync.
pub(crate) const OUT_OF_SYNC_EFFECT: &str =
    "No requests fail. A conversation that moves between these gateways may miss the cache.";

/// An ongoing problem.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct Incident {
    /// The name of an [`IncidentKind`](crate::IncidentKind).
    pub kind: String,
    /// How urgent the problem is.
    pub severity: Severity,
    /// Whether the problem hinders gateways in sharing their coverage.
    #[serde(default)]
    pub is_about_mesh: bool,
    /// A one-sentence summary.
    #[serde(rename = "what")]
    pub summary: String,
    /// The affected gateways, workers or models.
    #[serde(rename = "where")]
    pub location: String,
    /// When the problem started, as far as the gateways know.
    pub since_ms: u64,
    /// How the problem affects requests.
    pub effect: String,
    /// What the operator should do.
    pub action: String,
    /// The restarts and reloads that shortly preceded the problem, oldest first.
    #[serde(default)]
    pub changes: Vec<Change>,
}

/// A restart, a reload or another change that may have caused an [`Incident`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct Change {
    /// When the change was noticed.
    pub t_ms: u64,
    /// A description, such as "workers w0, w1 restarted".
    pub text: String,
}

/// How urgent an incident is. More urgent levels sort first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(rename_all = "lowercase")]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Severity {
    /// Requests are failing, or the mesh is broken.
    Critical,
    /// Requests are served, but with fewer cache hits or less capacity.
    #[default]
    Warning,
}

impl Severity {
    /// Returns the name used in snapshots, metrics and command output.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The human-readable description of an [`Incident`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Text {
    /// A one-sentence summary, without a final full stop.
    pub summary: String,
    /// How the problem affects requests.
    pub effect: String,
    /// What the operator should do.
    pub action: String,
}

impl Text {
    pub(crate) fn new(
        summary: impl Into<String>,
        effect: impl Into<String>,
        action: impl Into<String>,
    ) -> Self {
        Self {
            summary: summary.into(),
            effect: effect.into(),
            action: action.into(),
        }
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {} {}", self.summary, self.effect, self.action)
    }
}
