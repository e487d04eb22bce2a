//! [`RoutingMode`]: whether the mesh affects the selection of workers.
//!
//! Not here: the selection (`choose`), which model has which routing mode (`config`).

use std::fmt;
use std::str::FromStr;

/// Whether the mesh affects the selection of workers. It affects only the policy `cache-aware`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RoutingMode {
    /// Workers are selected by coverage and by the load of all gateways.
    #[default]
    On,
    /// Workers are selected by the load of this gateway alone.
    Off,
    /// As [`Self::Off`]. The decision also contains the worker that [`Self::On`] would select.
    Shadow,
}

impl RoutingMode {
    /// Every value.
    pub const ALL: [Self; 3] = [Self::On, Self::Off, Self::Shadow];

    /// Returns the name in configurations.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::On => "on",
            Self::Off => "off",
            Self::Shadow => "shadow",
        }
    }
}

impl fmt::Display for RoutingMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The text is not the name of a routing mode. Fault: the configuration of the gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownRoutingMode(String);

impl fmt::Display for UnknownRoutingMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is not one of: on, off, shadow", self.0)
    }
}

impl std::error::Error for UnknownRoutingMode {}

impl FromStr for RoutingMode {
    type Err = UnknownRoutingMode;

    fn from_str(text: &str) -> Result<Self, UnknownRoutingMode> {
        Self::ALL
            .into_iter()
            .find(|routing_mode| routing_mode.name() == text)
            .ok_or_else(|| UnknownRoutingMode(text.to_owned()))
    }
}
