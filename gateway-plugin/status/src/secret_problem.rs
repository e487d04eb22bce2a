//! [`SecretProblem`]: what can be wrong with the secret files of a running gateway, in the words of its log and of the incident.

use crate::incident::Text;

/// Subject of the incident [`SecretFiles`](super::IncidentKind::SecretFiles).
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum SecretProblem {
    /// A file cannot be read, or its content is invalid.
    Unusable,
    /// A rotation has begun, and the hash key is derived from the secret.
    DerivedKey,
    /// The secret from which the hash key was derived has been replaced.
    DerivedKeyChanged,
    /// The hash key file contains another key than the one in use.
    KeyFileChanged,
}

impl SecretProblem {
    /// Returns its sentences. `error` describes an unusable file.
    #[must_use]
    pub fn text(self, error: &str) -> Text {
        const OTHER_KEY: &str = "This fails no request. After a restart, the gateway has another hash key and no coverage, and the others refuse it.";
        match self {
            Self::Unusable => Text::new(
                format!("A secret file cannot be used: {error}"),
                "This fails no request. The gateway keeps its earlier secrets, but it could not start again.",
                "Correct the file. The gateway reads it again by itself.",
            ),
            Self::DerivedKey => Text::new(
                "A rotation has begun, but the hash key is derived from the mesh secret",
                "This fails no request. A gateway that restarts with the next secret gets another hash key, and the others refuse it.",
                "Before the next step, write the output of `covey hash-key SECRET_FILE` to a file, for the secret with which the mesh started. Set it as `mesh.hash_key_file` on all gateways, and reload them.",
            ),
            Self::DerivedKeyChanged => Text::new(
                "The mesh secret has changed, and the hash key in use is derived from an earlier one",
                OTHER_KEY,
                "Do not restart, unless the other gateways already refuse this one. Write the output of `covey hash-key EARLIER_SECRET_FILE` to a file. Set it as `mesh.hash_key_file` on all gateways, and reload them.",
            ),
            Self::KeyFileChanged => Text::new(
                "The hash key file differs from the key in use",
                OTHER_KEY,
                "If the other gateways already refuse this one, restart it. Otherwise, restore the file. To change the key, restart all gateways with the new one; the coverage is then lost.",
            ),
        }
    }
}
