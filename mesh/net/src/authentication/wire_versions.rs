//! The range of wire protocol versions that a gateway supports.
//!
//! The range is embedded in the gateway's certificate, so that incompatible gateways can report each other's versions.

use std::fmt;

use covey_mesh::limits::{WIRE_VERSION, WIRE_VERSION_MIN};

/// Prefix of the range in a certificate. All versions must keep this format.
const URI_PREFIX: &str = "spiffe://covey/wire/";

/// An inclusive range of wire protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WireVersions {
    /// The oldest supported version.
    pub min: u16,
    /// The newest supported version.
    pub max: u16,
}

impl WireVersions {
    /// Returns the versions that this build supports.
    #[must_use]
    pub const fn local() -> Self {
        Self {
            min: WIRE_VERSION_MIN,
            max: WIRE_VERSION,
        }
    }

    pub(crate) const fn overlaps(self, other: Self) -> bool {
        self.min <= other.max && other.min <= self.max
    }

    pub(crate) fn uri(self) -> String {
        format!("{URI_PREFIX}{}-{}", self.min, self.max)
    }

    pub(crate) fn from_uri(uri: &str) -> Option<Self> {
        let (min, max) = uri.strip_prefix(URI_PREFIX)?.split_once('-')?;
        Some(Self {
            min: min.parse().ok()?,
            max: max.parse().ok()?,
        })
    }
}

impl fmt::Display for WireVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self { min, max } if min == max => write!(f, "wire version {max}"),
            Self { min, max } => write!(f, "wire versions {min} to {max}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_in_certificates_is_pinned() {
        let (uri, versions) = ("spiffe://covey/wire/6-7", WireVersions { min: 6, max: 7 });
        assert_eq!(versions.uri(), uri);
        assert_eq!(WireVersions::from_uri(uri), Some(versions));
    }
}
