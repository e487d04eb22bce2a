//! The phases of a replica: joining, clean and dirty.
//!
//! A new gateway joins by fetching the state of a peer that has already joined. It stops waiting after 1 s if all its
//! peers are joining too, or after 3 s if it finds no peers (R7).

use serde::{Deserialize, Serialize};

/// Whether a replica has joined the mesh, and whether its version vector describes its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The gateway has not yet merged a peer's state.
    #[default]
    Joining,
    /// The version vector describes the state exactly.
    Clean,
    /// Repair added state that the version vector does not account for yet, or the initial copy is incomplete.
    Dirty,
}

impl Phase {
    /// All phases, indexed by their wire encoding.
    pub(crate) const ALL: [Self; 3] = [Self::Joining, Self::Clean, Self::Dirty];

    /// Derives the phase from the progress of repair.
    ///
    /// A replica becomes dirty when a repair session first merges state. It is clean again once the session is over and
    /// the version vector has reached its *targets*, the log positions that the merged state reflects (P4).
    /// `lacks_state` says that targets remain, or that the initial copy was interrupted.
    pub(crate) const fn new(has_joined: bool, session_has_merged: bool, lacks_state: bool) -> Self {
        match (has_joined, session_has_merged || lacks_state) {
            (false, _) => Self::Joining,
            (true, true) => Self::Dirty,
            (true, false) => Self::Clean,
        }
    }
}
