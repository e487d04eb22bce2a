//! Compares predicted cache hits with the index and with the engines' reports, across all workers.
//!
//! - `self_checks` tests whether the gateway's tokens match the KV events.
//! - `miss_causes` tells new content from evicted, misrouted and lost content.
//! - `curves` passes the placements of all gateways to their pools' cache curves.
//!
//! The estimators of a single worker or pool are in [`crate::prediction`].

pub(crate) mod curves;
mod miss_causes;
mod self_checks;

pub(crate) use self::miss_causes::{LastHolders, grid};
pub use self::miss_causes::{MissEvidence, MissesByCause};
pub(crate) use self::self_checks::{SelfCheck, SelfChecks};
