//! Groups gateways by version and by mesh secret, so that an operator can see when a rolling upgrade or secret rotation
//! has reached all of them.

use std::collections::BTreeMap;

use covey_mesh::input::RoutingStats;
use covey_mesh::status::Status;
use covey_mesh::summary::MeshView;
use covey_status::{SECRETS_SETTING, VERSION_SETTING};
use serde::{Deserialize, Serialize};

/// Sorted gateway names, grouped by the value that they report. Gateways without a current report are listed under
/// [`Self::UNKNOWN`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rollout {
    /// Gateways by Covey version and supported wire protocol versions.
    pub versions: BTreeMap<String, Vec<String>>,
    /// Gateways by their space-separated secret fingerprints. The secret presented to peers comes first.
    pub secrets: BTreeMap<String, Vec<String>>,
}

impl Rollout {
    /// The group for gateways that are unreachable or have not reported yet.
    pub const UNKNOWN: &str = "unknown";

    /// Groups this gateway and all peers that have not left the mesh.
    pub(super) fn collect(status: &Status, view: &MeshView) -> Self {
        let mut rollout = Self::default();
        rollout.add(&status.name, Self::reported_stats(view, &status.replica_id));

        for peer in status.peers.iter().filter(|peer| peer.is_expected()) {
            // An unreachable peer's last report may be out of date.
            let stats = if peer.is_reachable() {
                Self::reported_stats(view, &peer.replica_id)
            } else {
                None
            };
            rollout.add(&peer.name, stats);
        }
        rollout
    }

    /// Returns the latest report from the gateway with this replica ID.
    fn reported_stats<'a>(view: &'a MeshView, replica_id: &str) -> Option<&'a RoutingStats> {
        let report = view
            .gateways
            .iter()
            .find(|report| report.replica_id.to_string() == replica_id)?;
        let stats = report.summary.routing.as_ref()?;
        Some(stats)
    }

    /// Adds a gateway to one version group and one secret group, keeping the names sorted.
    fn add(&mut self, name: &str, stats: Option<&RoutingStats>) {
        for (groups, setting) in [
            (&mut self.versions, VERSION_SETTING),
            (&mut self.secrets, SECRETS_SETTING),
        ] {
            let value = stats
                .and_then(|stats| stats.settings.iter().find(|(key, _)| key == setting))
                .map_or(Self::UNKNOWN, |(_, value)| value);

            let names = groups.entry(value.to_owned()).or_default();
            let index = names.partition_point(|other| other.as_str() < name);
            names.insert(index, name.to_owned());
        }
    }
}
