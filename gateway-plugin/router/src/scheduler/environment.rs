//! [`Environment`] lists everything outside its own state that a scheduler can reach.

use std::sync::Arc;

use crate::clock::Clock;
use crate::config::SharedConfig;
use crate::mesh::MeshLink;
use crate::scoring::Scorer;
use crate::tenants::Accounts;
use crate::workers::Fleet;

/// The lower layers on which the schedulers of all pools work.
pub(crate) struct Environment {
    pub(crate) config: SharedConfig,
    pub(crate) clock: Clock,
    /// Equal seeds, times and events give equal decisions.
    pub(crate) seed: u64,
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) link: Arc<MeshLink>,
    pub(crate) accounts: Arc<Accounts>,
    pub(crate) scorer: Arc<Scorer>,
}
