//! [`KeyCheck`] makes authentication fail closed: it decides whether a proxy without API keys may serve clients.
//!
//! A gateway that joins a zone with keys has probably been given the wrong configuration, and must serve nobody. But
//! keys are introduced one gateway at a time, so a gateway that was serving before they appeared must go on.
//!
//! The evidence is the peers' summaries, in which every release reports [`KEYS_SETTING`]. A refusal is final, because
//! neither a partition nor a shutdown shows that the zone has stopped requiring keys. A refusing gateway counts as one
//! with keys, so that a rollout of a wrong configuration does not open the last gateway that it reaches.

use std::collections::BTreeSet;
use std::time::Duration;

use covey_crdt::id::GatewayName;
use covey_mesh::input::Problem;
use covey_mesh::limits::{GATEWAYS_MAX, JOIN_ALONE_AFTER};
use covey_mesh::status::{PeerStatus, Status};
use covey_mesh::summary::{GatewayReport, MeshView};

use crate::changes::{KEYS_SETTING, NO_KEYS};
use crate::incident_kind::{IncidentKind, REFUSING, problem};

/// What a gateway without API keys does with its clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// The peers have not reported their keys yet. Requests wait.
    #[default]
    Undecided,
    /// No seed has answered. The gateway serves anyone, until it meets a peer with keys.
    Alone,
    /// The zone had no keys when the gateway joined. It serves anyone, even while keys are being introduced.
    Open,
    /// The zone requires keys. The gateway serves nobody.
    Closed,
}

/// What a gateway knows about the mesh at one moment.
#[derive(Clone, Copy, Debug)]
pub struct MeshObservation<'a> {
    /// The gateway's status. It must not be older than `view`, or a peer that has not reported could be overlooked.
    pub status: &'a Status,
    /// The peers' latest summaries.
    pub view: &'a MeshView,
    /// The time since the gateway started.
    pub uptime: Duration,
    /// Whether the gateway has joined the mesh, or has stopped waiting for its seeds.
    pub has_joined: bool,
}

impl MeshObservation<'_> {
    /// Returns the names of the zone's gateways that require API keys, including unreachable ones.
    #[must_use]
    pub fn peers_with_keys(&self) -> Vec<String> {
        let with_keys = self.zone_reports().filter(|report| requires_keys(report));
        with_keys.map(|report| report.name.to_string()).collect()
    }

    /// Returns the reports of the zone's other gateways, except those that have shut down. A gateway without a zone
    /// belongs to every zone, so that forgetting `--zone` along with the keys does not defeat the check.
    fn zone_reports(&self) -> impl Iterator<Item = &GatewayReport> {
        let own_zone = self.status.zone.as_deref();
        let present = self.status.peers.iter().filter(|peer| !peer.left);

        present
            .filter_map(|peer| self.report_of(peer))
            .filter(
                move |report| match (own_zone, report.summary.zone.as_deref()) {
                    (Some(own_zone), Some(peer_zone)) => own_zone == peer_zone,
                    (None, _) | (_, None) => true,
                },
            )
    }

    fn report_of(&self, peer: &PeerStatus) -> Option<&GatewayReport> {
        let mut reports = self.view.gateways.iter();
        reports.find(|report| report.name.as_str() == peer.name)
    }

    /// Returns whether there are peers, and all of them have reported their settings.
    fn has_all_settings(&self) -> bool {
        let has_settings = |peer: &PeerStatus| {
            self.report_of(peer)
                .is_some_and(|report| report.summary.routing.is_some())
        };

        let mut peers = self.status.peers.iter().filter(|peer| peer.is_expected());
        peers.clone().next().is_some() && peers.all(has_settings)
    }

    /// Returns whether a connected peer has yet to send its first summary.
    fn awaits_summary(&self) -> bool {
        let mut peers = self.status.peers.iter();
        peers.any(|peer| peer.is_reachable() && self.report_of(peer).is_none())
    }
}

/// Follows the peers' reports, and derives the [`Access`] to a gateway without keys.
#[derive(Debug, Default)]
pub struct KeyCheck {
    access: Access,
    /// The uptime at which the gateway met a peer, or found that its seeds list none.
    met_peers_at: Option<Duration>,
    /// The peers that have reported settings. If one of them gets keys, it is introducing them.
    known_peers: BTreeSet<GatewayName>,
    /// The peers that required keys at the last observation before any refusal.
    peers_with_keys: Vec<String>,
}

impl KeyCheck {
    /// Starts the check at a gateway that is already serving, after a reload has found its zone without keys. Reports are
    /// up to a second old, so a known peer that turns out to have keys is taken to be introducing them.
    #[must_use]
    pub fn serving(mesh: &MeshObservation<'_>) -> Self {
        let mut check = Self {
            access: Access::Open,
            ..Self::default()
        };
        check.remember_peers(mesh);
        check
    }

    /// Returns the current decision.
    #[must_use]
    pub const fn access(&self) -> Access {
        self.access
    }

    /// Returns the names of the peers that require keys. After a refusal, these are the ones that caused it.
    #[must_use]
    pub fn peers_with_keys(&self) -> &[String] {
        &self.peers_with_keys
    }

    /// Returns the problem to report if the zone has keys.
    #[must_use]
    pub fn problem(&self) -> Option<Problem> {
        if self.peers_with_keys.is_empty() {
            return None;
        }

        let subject = if self.access == Access::Closed {
            REFUSING
        } else {
            "serving"
        };
        Some(problem(IncidentKind::KeysMissing, subject, &[], ""))
    }

    /// Updates the decision.
    pub fn observe(&mut self, mesh: &MeshObservation<'_>) {
        if self.access == Access::Closed {
            return;
        }

        self.peers_with_keys = mesh.peers_with_keys();
        self.access = match self.access {
            Access::Open if !self.has_overlooked_keys(mesh) => Access::Open,
            Access::Undecided | Access::Alone if self.peers_with_keys.is_empty() => {
                self.await_reports(mesh)
            }
            Access::Undecided | Access::Alone | Access::Open | Access::Closed => Access::Closed,
        };
        self.remember_peers(mesh);
    }

    /// Returns whether a newly met peer has keys and started before this gateway. Such a peer is not introducing keys:
    /// it was unreachable when this gateway joined.
    fn has_overlooked_keys(&self, mesh: &MeshObservation<'_>) -> bool {
        mesh.zone_reports().any(|report| {
            requires_keys(report)
                && !self.known_peers.contains(&report.name)
                && uptime(report) > mesh.uptime
        })
    }

    /// Decides whether the gateway has heard enough, given that no peer has reported keys so far.
    fn await_reports(&mut self, mesh: &MeshObservation<'_>) -> Access {
        if mesh.status.has_met_no_peer {
            self.met_peers_at = None;
            return if mesh.has_joined {
                Access::Alone
            } else {
                self.access
            };
        }

        // Dead peers and users of the library never report settings, and a gateway without seeds cannot know whether
        // anybody is about to dial it. They all get as much time as a joining gateway gives its seeds.
        let met_peers_at = *self.met_peers_at.get_or_insert(mesh.uptime);
        let has_waited = mesh.uptime >= met_peers_at + JOIN_ALONE_AFTER;

        if mesh.has_all_settings() || (has_waited && !mesh.awaits_summary()) {
            Access::Open
        } else {
            self.access
        }
    }

    fn remember_peers(&mut self, mesh: &MeshObservation<'_>) {
        // Every rolling update of a Kubernetes Deployment brings new names. The current ones are added again below.
        if self.known_peers.len() > 2 * GATEWAYS_MAX {
            self.known_peers.clear();
        }

        for report in mesh.zone_reports() {
            if report.summary.routing.is_some() {
                self.known_peers.insert(report.name.clone());
            }
        }
    }
}

/// Returns whether a gateway has API keys, or refuses its clients because it lacks them.
fn requires_keys(report: &GatewayReport) -> bool {
    let Some(stats) = &report.summary.routing else {
        return false;
    };

    let mut settings = stats.settings.iter();
    let has_keys = settings.any(|(name, value)| name == KEYS_SETTING && value != NO_KEYS);

    let mut problems = stats.problems.iter();
    let is_refusing = problems.any(|problem| {
        problem.kind == IncidentKind::KeysMissing.name() && problem.subject == REFUSING
    });
    has_keys || is_refusing
}

/// Returns how long a peer has been running. Both ends are read from the peer's own clock, so its offset cancels out.
fn uptime(report: &GatewayReport) -> Duration {
    let started_ms = report.replica_id.started_ms();
    Duration::from_millis(report.summary.wall_ms.saturating_sub(started_ms) + report.age_ms)
}

#[cfg(test)]
mod tests;
