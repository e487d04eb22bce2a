//! [`Policy`] and [`RoutingMode`]: the settings that determine how workers are selected. The selection itself is in
//! `router::score`.

use strum::VariantNames as _;

/// Method of selecting a worker.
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
    /// Compares the workers that have most of the prompt with sampled others. The score consists of uncached tokens,
    /// the load of the whole mesh and the speed of the worker. The session breaks ties.
    #[default]
    CacheAware,
    /// The least loaded worker. Counts the load of the whole mesh and ignores coverage.
    LeastLoad,
    /// Round robin.
    RoundRobin,
    /// One worker for each session, by rendezvous hashing. Load decides for requests without a session.
    Sticky,
}

impl Policy {
    /// Returns the name in settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns whether the policy uses the load of other gateways.
    #[must_use]
    pub const fn uses_others_load(self) -> bool {
        matches!(self, Self::CacheAware | Self::LeastLoad)
    }

    /// Returns whether the policy uses coverage.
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
    /// Workers are selected by coverage and by the load of all gateways.
    #[default]
    On,
    /// Workers are selected without the coverage: by a hash of the session or the prompt, and by load.
    Off,
    /// As [`Self::Off`]. The decision also contains the worker that [`Self::On`] would select.
    Shadow,
}

impl RoutingMode {
    /// Returns the name in settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The text is not the name of a policy or routing mode. Fault: the configuration of the gateway.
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
