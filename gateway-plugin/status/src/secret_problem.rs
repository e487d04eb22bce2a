//! Describes what can go wrong with a running gateway's secret files. The log and the incident share these texts.
//!
//! The *mesh secret* authenticates gateways to each other, and can be rotated. The *hash key* is used to hash prompts,
//! and must stay the same on all gateways. Unless it has its own file, it is derived from the mesh secret at startup.

use crate::incident::Text;

/// The subject of a [`SecretFiles`](super::IncidentKind::SecretFiles) incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum SecretProblem {
    /// A file cannot be read, or its content is invalid.
    Unusable,
    /// A secret rotation has begun while the hash key is still derived from the secret.
    DerivedKey,
    /// The secret from which the hash key was derived has been replaced.
    DerivedKeyChanged,
    /// The hash key file no longer contains the key in use.
    KeyFileChanged,
}

impl SecretProblem {
    /// Describes the problem, its effect and the remedy. `error` is used only for [`Self::Unusable`].
    #[must_use]
    pub fn text(self, error: &str) -> Text {
        const KEY_CHANGE_EFFECT: &str = "No requests fail. After a restart, the gateway will have a different hash key and no coverage, and its peers will refuse it.";
        match self {
            Self::Unusable => Text::new(
                format!("A secret file cannot be used: {error}"),
                "No requests fail. The gateway keeps its previous secrets, but would fail to restart.",
                "Fix the file. The gateway reloads it automatically.",
            ),
            Self::DerivedKey => Text::new(
                "A rotation has begun, but the hash key is derived from the mesh secret",
                "No requests fail. A gateway that restarts with the next secret will get a different hash key, and its peers will refuse it.",
                "Before the next step, write the output of `covey hash-key SECRET_FILE` to a file, using the secret that the mesh started with. Set it as `mesh.hash_key_file` on all gateways, and reload them.",
            ),
            Self::DerivedKeyChanged => Text::new(
                "The mesh secret has changed, and the hash key in use is derived from an earlier one",
                KEY_CHANGE_EFFECT,
                "Do not restart, unless the other gateways already refuse this one. Write the output of `covey hash-key EARLIER_SECRET_FILE` to a file. Set it as `mesh.hash_key_file` on all gateways, and reload them.",
            ),
            Self::KeyFileChanged => Text::new(
                "The hash key file differs from the key in use",
                KEY_CHANGE_EFFECT,
                "If the other gateways already refuse this one, restart it. Otherwise, restore the file. To change the key, restart all gateways with the new one; this discards the coverage.",
            ),
        }
    }
}
