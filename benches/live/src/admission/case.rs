//! [`Case`]: what one run measures, and the targets that Covey must reach in it.

use clap::ValueEnum;
use serde::Serialize;

/// A router with its admission control setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Router {
    /// Covey, without session IDs and without cached token counts in responses
    Covey,
    /// Like `covey`, with admission control turned off
    NoAdmission,
    /// vllm-router with calibrated admission control, session IDs and cached token counts
    VllmAdmission,
}

impl Router {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Covey => "covey",
            Self::NoAdmission => "no-admission",
            Self::VllmAdmission => "vllm-admission",
        }
    }
}

/// One scenario with one router.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Case {
    pub(super) gateways: usize,
    /// The scenario's file name, without its extension.
    pub(super) scenario: String,
    pub(super) method: Router,
}

/// A lower bound for a case's throughput, relative to another case.
pub(super) struct ThroughputTarget {
    pub(super) reference: Case,
    pub(super) ratio_min: f64,
}

impl Case {
    /// Returns the throughput target that is specific to the scenario, if any.
    pub(super) fn throughput_target(&self) -> Option<ThroughputTarget> {
        match (self.method, self.scenario.as_str()) {
            // These variations add little or no work to the base scenario.
            (Router::Covey, "side-calls" | "overstated-cache") => Some(ThroughputTarget {
                reference: Self {
                    scenario: "base".to_owned(),
                    ..self.clone()
                },
                ratio_min: 0.9,
            }),
            // These workloads only appear to overload the caches.
            (Router::Covey, "rollout-groups" | "image-chats") => {
                Some(self.parity_with(Router::NoAdmission))
            }
            _ => None,
        }
    }

    /// Returns the target of keeping up with another router in the same scenario.
    pub(super) fn parity_with(&self, method: Router) -> ThroughputTarget {
        ThroughputTarget {
            reference: Self {
                method,
                ..self.clone()
            },
            ratio_min: 0.95,
        }
    }
}
