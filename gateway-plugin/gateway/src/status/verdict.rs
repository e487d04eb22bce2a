//! Verdict of a gateway about the mesh, from its own status. The most serious certain problem decides.
//!
//! Not here: reports of other gateways (`overall`). Upholds I12: if the state cannot be determined, the verdict is `unknown`.

use covey_crdt::mutant::{Mutant, is_active};
use covey_mesh::status::{LAST_SEEN_MS_MAX, PeerStatus, Phase, Status};
use serde::{Deserialize, Serialize};

/// Largest age of a usable status in milliseconds.
pub const SILENT_MS_MAX: u64 = 3_000;
/// Replicas count as equal if no op has been missing for this many milliseconds: traffic is always in flight.
pub const LAG_MS_MAX: u64 = 1_000;

/// State of the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Verdict {
    /// All gateways are connected and clean, and their replicas are equal except for ops in flight.
    Converged,
    /// All gateways are connected, but one is joining, being repaired, or missing ops.
    Converging,
    /// The mesh works, but a minority of gateways is missing, a clock is wrong, or workers need attention.
    Degraded,
    /// Two clean replicas have applied the same ops and differ. This is a defect.
    Diverged,
    /// At least half of the gateways are missing, or a live gateway cannot be reached.
    Partitioned,
    /// The state cannot be determined.
    Unknown,
}

impl Verdict {
    /// All verdicts.
    pub const ALL: [Self; 6] = [
        Self::Converged,
        Self::Converging,
        Self::Degraded,
        Self::Diverged,
        Self::Partitioned,
        Self::Unknown,
    ];

    /// Returns the name used in snapshots, metrics and texts.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the verdict with this name. Names of newer versions are `Unknown`.
    #[must_use]
    pub fn of_name(name: &str) -> Self {
        name.parse().unwrap_or(Self::Unknown)
    }

    /// Returns the exit code of `covey status`.
    #[must_use]
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::Converged => 0,
            Self::Converging | Self::Degraded => 1,
            Self::Diverged | Self::Partitioned => 2,
            Self::Unknown => 3,
        }
    }
}

/// A verdict and its reason, as a sentence.
pub type Assessment = (Verdict, String);

pub(crate) const fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Joining => "joining",
        Phase::Clean => "clean",
        Phase::Dirty => "dirty",
    }
}

/// Assesses a status of the age `silent_ms`.
#[must_use]
pub fn verdict(status: &Status, silent_ms: u64) -> Assessment {
    if status.replica_id.is_empty() || silent_ms > SILENT_MS_MAX {
        return (
            Verdict::Unknown,
            format!(
                "the mesh thread of this gateway has not responded for {}",
                age(silent_ms)
            ),
        );
    }
    let present: Vec<&PeerStatus> = status.peers.iter().filter(|peer| !peer.left).collect();
    if let Some(peer) = present.iter().find(|peer| is_diverged(status, peer)) {
        let why = format!(
            "{} and {} have applied the same ops, but their replicas differ",
            peer.name, status.name
        );
        return (Verdict::Diverged, why);
    }
    if let Some(assessment) = partition(&present) {
        return assessment;
    }
    if let Some(peer) = present.iter().find(|peer| is_silent(peer)) {
        let ms = peer.last_seen_ms.unwrap_or(0);
        return (
            Verdict::Unknown,
            format!(
                "{} is connected, but has not replied for {}",
                peer.name,
                age(ms)
            ),
        );
    }
    if let Some(peer) = present.iter().find(|peer| is_missing(peer)) {
        return (
            Verdict::Degraded,
            format!("{} cannot be reached", peer.name),
        );
    }
    if let Some(assessment) = wrong_clock(&status.name, &status.clock) {
        return assessment;
    }
    if let Some(cluster) = &status.refused {
        return (Verdict::Degraded, refused_by(cluster));
    }
    if status.has_met_no_peer && status.phase == Phase::Clean && present.is_empty() {
        let why =
            "no seed has replied: this gateway is alone (if that is intended, remove --mesh-seeds)";
        return (Verdict::Degraded, why.to_owned());
    }
    convergence(status, &present)
}

/// Returns configuration errors that do not stop the gateway.
#[must_use]
pub fn warnings(status: &Status) -> Vec<String> {
    let shared = status.shares_name.then(|| {
        format!(
            "another live gateway is also called {}: give each gateway its own --mesh-name",
            status.name
        )
    });
    let alone = (status.has_met_no_peer && status.refused.is_none()).then(|| {
        "no other gateway has replied: check --mesh-seeds and --mesh-secret-file".to_owned()
    });
    shared
        .into_iter()
        .chain(status.refused.as_deref().map(refused_by))
        .chain(alone)
        .collect()
}

fn refused_by(cluster: &str) -> String {
    format!(
        "gateways of cluster {cluster:?} refuse this one: set the same mesh.cluster on all gateways"
    )
}

/// Returns an assessment if the clock is `ahead` or `behind`.
pub(super) fn wrong_clock(name: &str, clock: &str) -> Option<Assessment> {
    let is_wrong = !clock.is_empty() && clock != "good";
    is_wrong.then(|| {
        (
            Verdict::Degraded,
            format!(
                "the clock of {name} is {clock} compared with the others: check its time service"
            ),
        )
    })
}

fn partition(present: &[&PeerStatus]) -> Option<Assessment> {
    let missing: Vec<&str> = present
        .iter()
        .filter(|peer| is_missing(peer))
        .map(|peer| peer.name.as_str())
        .collect();
    if let Some(alive) = present
        .iter()
        .find(|peer| is_missing(peer) && peer.member == Some(true))
    {
        return Some((
            Verdict::Partitioned,
            format!("{} is running, but cannot be reached", alive.name),
        ));
    }
    // This gateway counts, too.
    (missing.len() * 2 > present.len()).then(|| {
        let why = format!(
            "{} of {} gateways cannot be reached: {}",
            missing.len(),
            present.len() + 1,
            list(&missing)
        );
        (Verdict::Partitioned, why)
    })
}

fn convergence(status: &Status, present: &[&PeerStatus]) -> Assessment {
    if status.phase != Phase::Clean {
        return (
            Verdict::Converging,
            format!("{} is {}", status.name, phase_name(status.phase)),
        );
    }
    match present.iter().find(|peer| !is_equal(status, peer)) {
        Some(peer) => (
            Verdict::Converging,
            format!("{} {}", peer.name, difference(peer)),
        ),
        None if present.is_empty() => (Verdict::Converged, "this gateway is alone".to_owned()),
        None => (
            Verdict::Converged,
            format!("{} gateways agree", present.len() + 1),
        ),
    }
}

/// Returns the reason why a peer is not equal.
fn difference(peer: &PeerStatus) -> String {
    match (peer.linked, peer.phase) {
        (false, _) => "is being connected".to_owned(),
        (true, Some(phase @ (Phase::Joining | Phase::Dirty))) => {
            format!("is {}", phase_name(phase))
        }
        (true, _) => match (peer.their_lag_ops, peer.lag_ops) {
            (Some(ops), _) if ops > 0 => format!("is missing {ops} ops"),
            (_, Some(ops)) if ops > 0 => format!("has {ops} ops that this gateway is missing"),
            _ => "has not reported its state yet".to_owned(),
        },
    }
}

/// Lists up to three names and the number of the others.
pub(super) fn list(names: &[&str]) -> String {
    match names {
        [a, b, c, rest @ ..] if !rest.is_empty() => {
            format!("{a}, {b}, {c} and {} more", rest.len())
        }
        few => few.join(", "),
    }
}

/// Formats a duration.
pub(super) fn age(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..10_000 => format!("{:.1} s", ms as f64 / 1e3),
        10_000..600_000 => format!("{} s", ms / 1_000),
        _ => format!("{} min", ms / 60_000),
    }
}

fn is_diverged(status: &Status, peer: &PeerStatus) -> bool {
    let both_clean = status.phase == Phase::Clean && peer.phase == Some(Phase::Clean);
    let same_ops = peer.vector.as_deref() == Some(status.vector.as_str());
    both_clean
        && same_ops
        && status.digest.is_some()
        && peer.digest.is_some()
        && status.digest != peer.digest
}

fn is_silent(peer: &PeerStatus) -> bool {
    let unreachable = peer.linked && peer.last_seen_ms.is_some_and(|ms| ms > LAST_SEEN_MS_MAX);
    unreachable && !is_active(Mutant::VerdictIgnoresSilence)
}

/// A peer without any exchange is still connecting, unless membership has declared it dead. A peer with a recent exchange may only
/// have restarted.
fn is_missing(peer: &PeerStatus) -> bool {
    !peer.linked
        && peer
            .last_seen_ms
            .map_or(peer.member == Some(false), |ms| ms > LAST_SEEN_MS_MAX)
}

/// Returns whether the peer is clean and equal, except for ops in flight.
fn is_equal(status: &Status, peer: &PeerStatus) -> bool {
    let same_ops = peer.vector.as_deref() == Some(status.vector.as_str());
    let same = same_ops && peer.digest.is_some() && peer.digest == status.digest;
    let recent = |lag: Option<u64>| lag.is_some_and(|ms| ms < LAG_MS_MAX);
    let close = !same_ops && recent(peer.lag_ms) && recent(peer.their_lag_ms);
    peer.linked && peer.phase == Some(Phase::Clean) && (same || close)
}

#[cfg(test)]
mod tests;
