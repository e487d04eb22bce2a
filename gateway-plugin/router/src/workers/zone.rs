//! [`ZoneId`] is a zone's name in a form that is cheap to copy and compare.

use covey_crdt::id::ZoneName;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// The hash of a zone's name, which is the same on all gateways. The default stands for an unset zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ZoneId(u64);

impl ZoneId {
    pub(crate) fn of(zone: Option<&ZoneName>) -> Self {
        zone.map_or_else(Self::default, |name| {
            Self(xxh3_64(name.as_str().as_bytes()).max(1))
        })
    }

    pub(crate) const fn is_unset(&self) -> bool {
        self.0 == 0
    }

    /// Returns whether two gateways or workers count as being in one zone. An unset zone matches every zone.
    pub(crate) fn matches(self, other: Self) -> bool {
        self.is_unset() || other.is_unset() || self == other
    }
}
