//! Phase of a replica: joining, clean or dirty.
//!
//! A joining gateway fetches the state of a ready peer. If all peers are joining, it is ready after
//! 1 s; without a peer, after 3 s (R7).

use serde::{Deserialize, Serialize};

/// Phase of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The gateway has not merged the state of a peer yet.
    #[default]
    Joining,
    /// The vector describes the state exactly.
    Clean,
    /// The replica contains state that the vector does not count yet.
    Dirty,
}

impl Phase {
    /// Every phase, in the order of their numbers in frames.
    pub(crate) const ALL: [Self; 3] = [Self::Joining, Self::Clean, Self::Dirty];

    /// Returns the phase. A replica becomes dirty when a repair session merges its first reply, and clean when its
    /// vector reaches all positions that replies have named (P4).
    pub(crate) const fn new(has_joined: bool, session_has_merged: bool, has_targets: bool) -> Self {
        match (has_joined, session_has_merged || has_targets) {
            (false, _) => Self::Joining,
            (true, true) => Self::Dirty,
            (true, false) => Self::Clean,
        }
    }
}
