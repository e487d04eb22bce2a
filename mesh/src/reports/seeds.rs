//! [`SeedView`]: what the seeds currently resolve to, which tells a node which gateways to expect.
//!
//! A *seed* is a configured `host:port`. The driver resolves the seeds, so the node sees only hashes of names and
//! addresses. Gateways pass these hashes on in their summaries. A gateway that replaces a crashed one can therefore tell
//! that DNS has dropped its predecessor, although it never met it.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::GatewayName;
use serde::{Deserialize, Serialize};

use crate::time::MonoTime;

/// A hash of a seed's `host:port`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SeedId(pub u32);

impl SeedId {
    /// Takes the seed's place in the record of an address that a gateway only advertises.
    pub const NONE: Self = Self(0);
}

/// One of the addresses that a seed resolves to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SeedRecord {
    /// The seed.
    pub seed: SeedId,
    /// A hash of the address.
    pub address: u32,
}

/// Who is at an address that a seed lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Occupant {
    /// Nobody answers there.
    Unknown,
    /// This gateway was the last to advertise the address.
    Owner(GatewayName),
    /// This gateway answers there, but advertises another address. The listed one may be a load balancer's, so the answer
    /// says nothing about other gateways.
    Answered(GatewayName),
}

/// The latest successful lookup of each seed. A failed lookup proves nothing, and leaves the view unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeedView {
    /// The seeds that are DNS names, and have been resolved at least once.
    pub resolved_names: BTreeSet<SeedId>,
    /// The seeds that a reload has removed, and when.
    pub removed: BTreeMap<SeedId, MonoTime>,
    /// Every listed address, and who is there.
    pub records: BTreeMap<SeedRecord, Occupant>,
    /// Whether every seed resolves to this gateway and to nothing else.
    pub lists_only_self: bool,
    /// The address that each gateway advertised on its last link, or `None` if running gateways have shared it.
    pub advertised: BTreeMap<GatewayName, Option<SeedRecord>>,
    /// By address hash, the one running gateway that advertises the address and has answered there.
    pub owners: BTreeMap<u32, GatewayName>,
}

impl SeedView {
    /// Returns whether a seed still lists the gateway `name`, which it once listed as `record`. That is not the case if
    /// another gateway has taken over the address.
    pub(crate) fn lists(&self, name: &GatewayName, record: SeedRecord) -> bool {
        match self.records.get(&record) {
            Some(Occupant::Unknown) => true,
            Some(Occupant::Owner(owner)) => owner == name,
            Some(Occupant::Answered(_)) | None => false,
        }
    }

    /// Returns whether `record` can still show that the seeds list the gateway `name`, or have dropped it.
    pub(crate) fn follows(&self, name: &GatewayName, record: SeedRecord) -> bool {
        match self.records.get(&record) {
            Some(Occupant::Unknown) => true,
            Some(Occupant::Owner(occupant) | Occupant::Answered(occupant)) => occupant == name,
            None => self.resolved_names.contains(&record.seed),
        }
    }

    /// Returns whether the DNS name that once listed the gateway `name` as `record` now resolves without it.
    pub(crate) fn has_dropped(&self, name: &GatewayName, record: SeedRecord) -> bool {
        let may_be_shared = matches!(self.records.get(&record), Some(Occupant::Answered(_)));
        self.resolved_names.contains(&record.seed) && !may_be_shared && !self.lists(name, record)
    }
}
