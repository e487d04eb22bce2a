//! [`Rollout`]: the versions and secrets of all gateways, so that an operator sees when a step of an upgrade or a rotation is complete.

use std::collections::BTreeMap;

use covey_mesh::status::Status;
use covey_mesh::summary::MeshView;
use covey_status::{SECRETS_SETTING, VERSION_SETTING};
use serde::{Deserialize, Serialize};

/// Names of gateways by a value that they report. A gateway without a current report has the value [`Self::UNKNOWN`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rollout {
    /// By their version of Covey and their wire versions.
    pub versions: BTreeMap<String, Vec<String>>,
    /// By the fingerprints of their secrets: the presented one first, separated by spaces.
    pub secrets: BTreeMap<String, Vec<String>>,
}

impl Rollout {
    /// The value of a gateway that cannot be reached, or has not reported yet.
    pub const UNKNOWN: &str = "unknown";

    /// Groups the gateways that have not left.
    pub(super) fn of(status: &Status, view: &MeshView) -> Self {
        let peers = status.peers.iter().filter(|peer| !peer.left);
        let peers = peers.map(|peer| (&peer.name, &peer.replica_id, peer.is_reachable()));
        let mut rollout = Self::default();
        for (name, replica_id, is_reachable) in
            peers.chain([(&status.name, &status.replica_id, true)])
        {
            let mut reports = view.gateways.iter().filter(|_| is_reachable);
            let report = reports.find(|report| report.replica_id.to_string() == *replica_id);
            let stats = report.and_then(|report| report.summary.routing.as_ref());
            let value = |setting: &str| {
                let found =
                    stats.and_then(|stats| stats.settings.iter().find(|(key, _)| key == setting));
                found.map_or(Self::UNKNOWN, |(_, value)| value).to_owned()
            };
            for (groups, setting) in [
                (&mut rollout.versions, VERSION_SETTING),
                (&mut rollout.secrets, SECRETS_SETTING),
            ] {
                let names: &mut Vec<String> = groups.entry(value(setting)).or_default();
                names.insert(names.partition_point(|other| other < name), name.clone());
            }
        }
        rollout
    }
}
