//! The two verdicts: whether requests are served, and whether the replicas have converged.
//!
//! Both follow the incidents, which have hysteresis. [`Held`] also skips the states in between, so that one fault changes a verdict
//! twice. Upholds I12: a verdict becomes `converged` only with recent exchanges from all peers, and is `unknown` without data.

use covey_mesh::status::{LAST_SEEN_MS_MAX, PeerStatus, Phase, Status};
use serde::{Deserialize, Serialize};

use super::GatewayView;
use super::text::{duration, phase_name};

/// Largest age of a usable status or snapshot in milliseconds.
pub const SILENT_MS_MAX: u64 = 3_000;
/// Replicas count as equal if no op has been missing for this many milliseconds: traffic is always in flight.
pub const LAG_MS_MAX: u64 = 1_000;
/// Milliseconds for which a state in between must last before it is shown. After a partition, gateways reconnect within this time.
const BETWEEN_MS: u64 = 8_000;
/// Milliseconds for which some requests must fail before this is the verdict. If all workers have died, that is known by then.
const FAILING_MS: u64 = 3_000;

/// Whether the replicas have converged, the best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Verdict {
    /// All gateways are connected and clean, and their replicas are equal except for ops in flight.
    Converged,
    /// All gateways are connected, but one is joining, being repaired, or missing ops.
    Converging,
    /// The mesh works, but a gateway is missing or refused, a clock is wrong, or settings differ.
    Degraded,
    /// Gateways cannot reach each other.
    Partitioned,
    /// Two clean replicas have applied the same ops and differ. This is a defect.
    Diverged,
    /// The state cannot be determined.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Verdict {
    /// Returns the name used in snapshots, metrics and texts.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Whether requests are served, the best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Serving {
    /// Workers are available, and fewer than 5 % of the requests fail.
    Served,
    /// No worker is available and none has failed: they start, are drained or sleep.
    Waiting,
    /// Some requests fail, or some models have no worker.
    Failing,
    /// All requests fail.
    Outage,
    /// No gateway reports its requests.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Serving {
    /// Returns the name used in snapshots, metrics and texts.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The verdict about requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServingView {
    /// The verdict.
    pub word: Serving,
    /// Its reason, as a sentence.
    pub why: String,
    /// Time of the last change of `word`.
    pub since_ms: u64,
}

/// A verdict with rules for its changes.
pub(super) trait Word: Copy + Default + Ord {
    /// Returns the milliseconds for which the state must differ from `self` before `next` is shown.
    fn delay_ms(self, next: Self) -> u64;
}

impl Word for Verdict {
    fn delay_ms(self, next: Self) -> u64 {
        match (self, next) {
            (Self::Unknown, _) | (_, Self::Converged) => 0,
            (_, Self::Converging) => BETWEEN_MS,
            _ if next < self => BETWEEN_MS,
            _ => 0,
        }
    }
}

impl Word for Serving {
    fn delay_ms(self, next: Self) -> u64 {
        match (self, next) {
            (Self::Outage, Self::Failing | Self::Waiting) | (Self::Served, Self::Waiting) => {
                BETWEEN_MS
            }
            (Self::Served, Self::Failing) => FAILING_MS,
            _ => 0,
        }
    }
}

/// The verdict that is shown.
#[derive(Debug, Default)]
pub(super) struct Held<W> {
    pub(super) word: W,
    pub(super) why: String,
    /// Milliseconds since the last change of `word`.
    pub(super) for_ms: u64,
    /// Milliseconds for which the state has differed from `word`; `None` if it does not.
    differs_ms: Option<u64>,
}

impl<W: Word> Held<W> {
    /// Returns whether `word` is the present state, and not only held.
    pub(super) const fn is_current(&self) -> bool {
        self.differs_ms.is_none()
    }

    /// Records the present state, `elapsed_ms` after the previous one.
    pub(super) fn update(&mut self, elapsed_ms: u64, word: W, why: String) {
        self.for_ms += elapsed_ms;
        let differs_ms = self.differs_ms.map_or(0, |ms| ms + elapsed_ms);
        if word != self.word && differs_ms < self.word.delay_ms(word) {
            self.differs_ms = Some(differs_ms);
            return;
        }
        if word != self.word {
            self.for_ms = 0;
        }
        (self.word, self.why, self.differs_ms) = (word, why, None);
    }
}

/// Returns why the replica of a gateway and those of its peers are not known to be equal now; `None` if they are.
#[must_use]
pub fn difference(status: &Status) -> Option<String> {
    if status.phase != Phase::Clean {
        return Some(format!("{} is {}", status.name, phase_name(status.phase)));
    }
    let mut present = status.peers.iter().filter(|peer| !peer.left);
    let peer = present.find(|peer| is_silent(peer) || !is_equal(status, peer))?;
    Some(format!("{} {}", peer.name, reason(peer)))
}

/// Returns the same for the simulator, which has the reports of all gateways.
pub(super) fn difference_of_all(gateways: &[GatewayView]) -> Option<String> {
    let present = || gateways.iter().filter(|row| !row.left);
    if let Some(row) = present().find(|row| row.phase != Some(Phase::Clean)) {
        let phase = row.phase.map_or("not running", phase_name);
        return Some(format!("{} is {phase}", row.name));
    }
    let row = present().find(|row| row.group != Some(0))?;
    Some(format!(
        "the replica of {} differs from most others",
        row.name
    ))
}

/// Returns the reason why a peer is not equal.
fn reason(peer: &PeerStatus) -> String {
    match (peer.linked, peer.phase) {
        (false, _) => "is not connected".to_owned(),
        _ if is_silent(peer) => {
            let ms = peer.last_seen_ms.unwrap_or(0);
            format!("has not replied for {}", duration(ms))
        }
        (true, Some(phase @ (Phase::Joining | Phase::Dirty))) => {
            format!("is {}", phase_name(phase))
        }
        (true, _) => match (peer.their_lag_ops, peer.lag_ops) {
            (Some(ops), _) if ops > 0 => format!("is missing {ops} updates"),
            (_, Some(ops)) if ops > 0 => format!("has {ops} updates that this gateway is missing"),
            _ => "has not reported its state yet".to_owned(),
        },
    }
}

fn is_silent(peer: &PeerStatus) -> bool {
    peer.last_seen_ms.is_some_and(|ms| ms > LAST_SEEN_MS_MAX)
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
