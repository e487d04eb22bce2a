//! The secrets used for authentication. A gateway *presents* one secret to its peers, and can *accept* several, which
//! allows rotation without downtime.

use std::sync::Arc;

use ring::hmac;

use crate::authentication::identity::MeshCa;
use crate::authentication::key_derivation::derive;
use crate::config::limits::{ACCEPTED_SECRETS_MAX, SECRET_BYTES_MIN};
use crate::config::start_error::StartError;

/// A gateway's presented and accepted secrets. `Debug` shows only their fingerprints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secrets {
    /// The presented secret, followed by the other accepted secrets sorted by fingerprint.
    all: Arc<[Authority]>,
}

/// The keys that are derived from one secret.
pub(crate) struct Authority {
    pub(crate) ca: MeshCa,
    /// Signs the proofs that reauthenticate open connections.
    pub(crate) proof_key: hmac::Key,
    fingerprint: String,
}

impl Secrets {
    /// Derives the keys. Duplicates are ignored.
    ///
    /// # Errors
    /// [`StartError`] if a secret is too short, or there are more than [`ACCEPTED_SECRETS_MAX`] accepted ones.
    pub fn new(presented: &[u8], accepted: &[Arc<[u8]>]) -> Result<Self, StartError> {
        if accepted.len() > ACCEPTED_SECRETS_MAX {
            let count = accepted.len();
            return Err(StartError::TooManySecrets { count });
        }

        let presented = Authority::derive(presented)?;
        let accepted = accepted.iter().map(|secret| Authority::derive(secret));
        let mut all = accepted.collect::<Result<Vec<_>, _>>()?;

        // Normalize the list, so that order and duplicates do not affect equality.
        all.retain(|other| *other != presented);
        all.sort_by(|left, right| left.fingerprint.cmp(&right.fingerprint));
        all.dedup();
        all.insert(0, presented);
        Ok(Self { all: all.into() })
    }

    /// Returns an 8-digit hex fingerprint of each secret, starting with the presented one. These are safe to display.
    pub fn fingerprints(&self) -> impl Iterator<Item = &str> {
        self.all.iter().map(|secret| secret.fingerprint.as_str())
    }

    pub(crate) fn presented(&self) -> &Authority {
        &self.all[0]
    }

    /// Returns all secrets, including the presented one.
    pub(crate) fn accepted(&self) -> &[Authority] {
        &self.all
    }
}

impl Authority {
    /// Derives a certificate authority, a proof key and a fingerprint, each under a separate HKDF label.
    fn derive(secret: &[u8]) -> Result<Self, StartError> {
        if secret.len() < SECRET_BYTES_MIN {
            let bytes = secret.len();
            return Err(StartError::SecretTooShort { bytes });
        }

        let ca = MeshCa::derive(secret).map_err(|error| StartError::Identity {
            error: error.to_string(),
        })?;
        let [a, b, c, d, ..] = derive(secret, b"covey/fingerprint/v1", &[]);
        Ok(Self {
            ca,
            proof_key: hmac::Key::new(hmac::HMAC_SHA256, &derive(secret, b"covey/proof/v1", &[])),
            fingerprint: format!("{:08x}", u32::from_be_bytes([a, b, c, d])),
        })
    }
}

impl PartialEq for Authority {
    fn eq(&self, other: &Self) -> bool {
        self.ca.certificate() == other.ca.certificate()
    }
}

impl Eq for Authority {}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.fingerprint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secrets(presented: u8, accepted: &[u8]) -> Result<Secrets, StartError> {
        let accepted: Vec<Arc<[u8]>> = accepted.iter().map(|byte| [*byte; 32].into()).collect();
        Secrets::new(&[presented; 32], &accepted)
    }

    #[test]
    fn order_and_duplicates_of_accepted_secrets_do_not_matter() {
        let of = |presented, accepted: &[u8]| secrets(presented, accepted).expect("valid");
        assert_eq!(of(1, &[3, 1, 2, 3]), of(1, &[2, 3]));
        assert_ne!(of(1, &[2]), of(2, &[1]));
        assert_eq!(of(1, &[1]).fingerprints().count(), 1);
        assert!(secrets(1, &[2; ACCEPTED_SECRETS_MAX + 1]).is_err());
    }
}
