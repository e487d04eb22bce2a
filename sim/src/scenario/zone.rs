//! [`Zone`]: an availability zone or a region, with its gateways. Worker groups and clients refer to it by name.

use serde::{Deserialize, Serialize};

use super::Span;

/// A named set of gateways, and the zones to which they may send requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Zone {
    /// The zone's name.
    #[serde(rename = "name")]
    pub name: String,
    /// The zone's gateways.
    #[serde(rename = "gateways")]
    pub gateways: Span,
    /// The zones whose workers these gateways list, including this one, or `None` for all zones.
    #[serde(rename = "lists", default, skip_serializing_if = "Option::is_none")]
    pub lists: Option<Vec<String>>,
}

impl Zone {
    /// Returns whether the zone's gateways list the workers in the zone `name`.
    #[must_use]
    pub fn lists_zone(&self, name: &str) -> bool {
        self.lists
            .as_ref()
            .is_none_or(|names| names.iter().any(|listed| listed == name))
    }
}
