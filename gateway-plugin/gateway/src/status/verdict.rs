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
mod tests {
    use super::*;

    fn verdict(status: &Status, silent_ms: u64) -> Verdict {
        super::verdict(status, silent_ms).0
    }

    fn peer(name: &str) -> PeerStatus {
        PeerStatus {
            name: name.to_owned(),
            replica_id: "aa".to_owned(),
            linked: true,
            member: Some(true),
            last_seen_ms: Some(100),
            phase: Some(Phase::Clean),
            digest: Some("d".to_owned()),
            vector: Some("v".to_owned()),
            ..PeerStatus::default()
        }
    }

    fn status(peers: Vec<PeerStatus>) -> Status {
        Status {
            name: "me".to_owned(),
            replica_id: "bb".to_owned(),
            phase: Phase::Clean,
            digest: Some("d".to_owned()),
            vector: "v".to_owned(),
            clock: "good".to_owned(),
            peers,
            ..Status::default()
        }
    }

    fn gone(name: &str) -> PeerStatus {
        PeerStatus {
            linked: false,
            member: Some(false),
            last_seen_ms: Some(60_000),
            ..peer(name)
        }
    }

    #[test]
    fn equal_clean_replicas_and_a_single_gateway_are_converged() {
        assert_eq!(
            verdict(&status(vec![peer("a"), peer("b")]), 0),
            Verdict::Converged
        );
        assert_eq!(verdict(&status(vec![]), 0), Verdict::Converged);
    }

    #[test]
    fn ops_in_flight_do_not_change_the_verdict() {
        let busy = PeerStatus {
            vector: Some("u".to_owned()),
            lag_ms: Some(5),
            their_lag_ms: Some(240),
            ..peer("a")
        };
        assert_eq!(verdict(&status(vec![busy.clone()]), 0), Verdict::Converged);
        let late = PeerStatus {
            their_lag_ms: Some(1_500),
            ..busy
        };
        assert_eq!(verdict(&status(vec![late]), 0), Verdict::Converging);
    }

    #[test]
    fn a_gateway_that_left_is_not_missing() {
        let left = PeerStatus {
            left: true,
            digest: Some("old".to_owned()),
            ..gone("a")
        };
        assert_eq!(
            verdict(&status(vec![left, peer("b")]), 0),
            Verdict::Converged
        );
    }

    #[test]
    fn a_gateway_that_is_behind_dirty_joining_or_connecting_is_converging() {
        let behind = PeerStatus {
            vector: Some("u".to_owned()),
            digest: Some("e".to_owned()),
            ..peer("a")
        };
        assert_eq!(verdict(&status(vec![behind]), 0), Verdict::Converging);
        let joining = PeerStatus {
            phase: Some(Phase::Joining),
            digest: None,
            ..peer("a")
        };
        assert_eq!(verdict(&status(vec![joining]), 0), Verdict::Converging);
        let connecting = PeerStatus {
            name: "a".to_owned(),
            member: Some(true),
            ..PeerStatus::default()
        };
        assert_eq!(verdict(&status(vec![connecting]), 0), Verdict::Converging);
        let mut me = status(vec![peer("a")]);
        me.phase = Phase::Dirty;
        me.digest = None;
        assert_eq!(verdict(&me, 0), Verdict::Converging);
        assert_eq!(
            verdict(
                &Status {
                    phase: Phase::Joining,
                    ..status(vec![])
                },
                0
            ),
            Verdict::Converging
        );
    }

    #[test]
    fn a_missing_minority_or_a_wrong_clock_is_degraded() {
        assert_eq!(
            verdict(&status(vec![gone("a"), peer("b")]), 0),
            Verdict::Degraded
        );
        assert_eq!(
            verdict(
                &Status {
                    clock: "behind".to_owned(),
                    ..status(vec![peer("a")])
                },
                0
            ),
            Verdict::Degraded
        );
    }

    #[test]
    fn a_missing_half_or_an_unreachable_member_is_a_partition() {
        assert_eq!(verdict(&status(vec![gone("a")]), 0), Verdict::Partitioned);
        assert_eq!(
            verdict(&status(vec![gone("a"), gone("b"), peer("c")]), 0),
            Verdict::Partitioned
        );
        let alive = PeerStatus {
            member: Some(true),
            ..gone("a")
        };
        assert_eq!(
            verdict(&status(vec![alive, peer("b"), peer("c"), peer("d")]), 0),
            Verdict::Partitioned
        );
    }

    #[test]
    fn equal_vectors_with_different_digests_are_diverged_also_with_other_problems() {
        let other = PeerStatus {
            digest: Some("e".to_owned()),
            ..peer("a")
        };
        assert_eq!(
            verdict(&status(vec![other.clone(), gone("b"), gone("c")]), 0),
            Verdict::Diverged
        );
        let dirty = PeerStatus {
            phase: Some(Phase::Dirty),
            ..other
        };
        assert_eq!(
            verdict(&status(vec![dirty]), 0),
            Verdict::Converging,
            "the vector of a dirty replica does not describe its state"
        );
    }

    #[test]
    fn a_restart_is_no_partition_but_a_lasting_absence_is() {
        let lost = |ms| PeerStatus {
            linked: false,
            member: Some(true),
            last_seen_ms: Some(ms),
            ..peer("a")
        };
        assert_eq!(
            verdict(&status(vec![lost(300), peer("b")]), 0),
            Verdict::Converging
        );
        assert_eq!(
            verdict(&status(vec![lost(LAST_SEEN_MS_MAX + 1), peer("b")]), 0),
            Verdict::Partitioned
        );
    }

    #[test]
    fn a_lonely_gateway_with_seeds_or_refusals_is_not_converged() {
        let lonely = Status {
            has_met_no_peer: true,
            ..status(vec![])
        };
        assert_eq!(verdict(&lonely, 0), Verdict::Degraded);
        assert_eq!(
            verdict(
                &Status {
                    phase: Phase::Joining,
                    digest: None,
                    ..lonely.clone()
                },
                0
            ),
            Verdict::Converging
        );
        let refused = Status {
            phase: Phase::Joining,
            refused: Some("prod".to_owned()),
            ..lonely
        };
        let (word, why) = super::verdict(&refused, 0);
        assert!(word == Verdict::Degraded && why.contains("\"prod\""));
    }

    #[test]
    fn a_shared_name_is_only_a_warning() {
        let shared = Status {
            shares_name: true,
            ..status(vec![peer("a")])
        };
        assert_eq!(verdict(&shared, 0), Verdict::Converged);
        assert!(warnings(&shared)[0].contains("--mesh-name"));
        assert!(warnings(&status(vec![peer("a")])).is_empty());
    }

    #[test]
    fn an_old_status_or_an_unreachable_peer_is_unknown() {
        assert_eq!(verdict(&status(vec![peer("a")]), 10_000), Verdict::Unknown);
        assert_eq!(verdict(&Status::default(), 0), Verdict::Unknown);
        let unreachable = PeerStatus {
            last_seen_ms: Some(2_000),
            ..peer("a")
        };
        assert_eq!(verdict(&status(vec![unreachable]), 0), Verdict::Unknown);
    }

    #[test]
    fn the_reason_names_the_gateway() {
        let why = |peers| super::verdict(&status(peers), 0).1;
        assert_eq!(why(vec![peer("a"), peer("b")]), "3 gateways agree");
        assert_eq!(why(vec![gone("a"), peer("b")]), "a cannot be reached");
        assert_eq!(
            why(vec![gone("a"), gone("b"), gone("c"), gone("d")]),
            "4 of 5 gateways cannot be reached: a, b, c and 1 more"
        );
        let behind = PeerStatus {
            vector: Some("u".to_owned()),
            their_lag_ops: Some(12),
            ..peer("a")
        };
        assert_eq!(why(vec![behind]), "a is missing 12 ops");
        let unreachable = PeerStatus {
            last_seen_ms: Some(2_000),
            ..peer("a")
        };
        assert_eq!(
            why(vec![unreachable]),
            "a is connected, but has not replied for 2.0 s"
        );
    }

    #[test]
    fn exit_codes_are_as_documented() {
        let all = [
            (Verdict::Converged, 0),
            (Verdict::Converging, 1),
            (Verdict::Degraded, 1),
            (Verdict::Diverged, 2),
            (Verdict::Partitioned, 2),
            (Verdict::Unknown, 3),
        ];
        assert!(
            all.iter()
                .all(|(verdict, code)| verdict.exit_code() == *code)
        );
    }
}
