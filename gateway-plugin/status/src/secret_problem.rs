//! Describes what can go wrong with a running gateway's secret file and other credential files. The log and the incident share these texts.
//!
//! The *mesh secret* authenticates gateways to each other, and can be rotated. The *hash key* is used to hash prompts,
//! and must stay the same on all gateways. The file holds both.

use crate::incident::Text;

/// The subject of a [`SecretFiles`](super::IncidentKind::SecretFiles) incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum SecretProblem {
    /// The file cannot be read, or its content is invalid.
    Unusable,
    /// The file no longer contains the hash key in use.
    KeyFileChanged,
    /// A file with API keys, the admin token, a certificate or Kubernetes credentials cannot be used.
    Credential,
}

impl SecretProblem {
    /// Describes the problem, its effect and the remedy. `error` says what is wrong with an unusable file.
    #[must_use]
    pub fn text(self, error: &str) -> Text {
        match self {
            Self::Unusable => Text::new(
                format!("The secret file cannot be used: {error}"),
                "No requests fail. The gateway keeps its previous secrets, but would fail to restart.",
                "Fix the file. The gateway reloads it automatically.",
            ),
            Self::Credential => Text::new(
                format!("A credential file cannot be used: {error}"),
                "The previous keys are still valid, unless the file is empty or lists other keys instead. The gateway would fail to reload or restart.",
                "Fix the file. The gateway reloads it automatically.",
            ),
            Self::KeyFileChanged => Text::new(
                "The secret file has a different hash key than the one in use",
                "No requests fail. After a restart, the gateway will have no coverage, and peers with the old key will refuse it.",
                "If the other gateways already refuse this one, restart it. Otherwise, restore the file, and change the secret with `covey rotate-secret`, which keeps the hash key.",
            ),
        }
    }
}
