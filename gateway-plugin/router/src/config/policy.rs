//! [`Policy`] and [`RoutingMode`] are the settings that determine how workers are selected. The selection itself is in
//! `scoring`.

use strum::VariantNames as _;

/// A load balancing policy.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    strum::Display,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantNames,
)]
#[strum(serialize_all = "kebab-case", parse_err_ty = UnknownName, parse_err_fn = unknown_policy)]
pub enum Policy {
    /// Compares the workers that have the longest cached prefix with a random sample of other workers. The score
    /// combines uncached tokens, mesh-wide load and worker speed. The session ID breaks ties.
    #[default]
    CacheAware,
    /// Selects the worker with the least mesh-wide load, and ignores the caches.
    LeastLoad,
    /// Round robin.
    RoundRobin,
    /// Pins each session to a worker with rendezvous hashing. Requests without a session ID are routed by load.
    Sticky,
}

impl Policy {
    /// Returns the name used in settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns whether the policy uses the load of other gateways.
    #[must_use]
    pub const fn uses_others_load(self) -> bool {
        matches!(self, Self::CacheAware | Self::LeastLoad)
    }

    /// Returns whether the policy considers what the workers have cached.
    #[must_use]
    pub const fn uses_coverage(self) -> bool {
        matches!(self, Self::CacheAware)
    }
}

/// Whether the mesh affects the selection of workers. It applies only to [`Policy::CacheAware`].
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    strum::Display,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantNames,
)]
#[strum(serialize_all = "kebab-case", parse_err_ty = UnknownName, parse_err_fn = unknown_mode)]
pub enum RoutingMode {
    /// Selects workers by their cached prefixes and by the load from all gateways.
    #[default]
    On,
    /// Ignores what the mesh knows about caches. Selects workers by a hash of the session ID or the prompt, and by
    /// load.
    Off,
    /// Routes like [`Self::Off`], but also records the worker that [`Self::On`] would select.
    Shadow,
}

impl RoutingMode {
    /// Returns the name used in settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The configuration contains an unknown policy or routing mode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the {kind} {given:?} does not exist; use one of: {}", names.join(", "))]
pub struct UnknownName {
    kind: &'static str,
    given: String,
    names: &'static [&'static str],
}

fn unknown_policy(given: &str) -> UnknownName {
    UnknownName {
        kind: "policy",
        given: given.to_owned(),
        names: Policy::VARIANTS,
    }
}

fn unknown_mode(given: &str) -> UnknownName {
    UnknownName {
        kind: "routing mode",
        given: given.to_owned(),
        names: RoutingMode::VARIANTS,
    }
}
