//! Certificates for mutual TLS between gateways.
//!
//! Every gateway derives the same certificate authority (CA) from the mesh secret, so there are no certificate files to
//! distribute. A gateway uses the CA to issue itself a certificate, with its identity in a SPIFFE-style URI.
//!
//! Anyone who knows the secret can claim any identity, so certificates do not protect against malicious members.

use covey_crdt::id::{GatewayName, ReplicaId};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, SanType, SerialNumber, date_time_ymd,
};
use ring::signature::{ED25519, UnparsedPublicKey};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use x509_parser::prelude::{FromDer, GeneralName, ParsedExtension, X509Certificate};

use crate::authentication::key_derivation::derive;
use crate::authentication::wire_versions::WireVersions;

/// DNS name in all certificates. The URI identifies the gateway.
pub(crate) const SERVER_NAME: &str = "covey.mesh";
/// The years in which all certificates become valid and expire. X.509 requires dates, but no clock is compared with them.
const FIRST_YEAR: i32 = 2020;
const LAST_YEAR: i32 = 2120;

const URI_PREFIX: &str = "spiffe://covey/gateway/";
/// The bytes of a name that are percent-encoded: all but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
/// The PKCS#8 v1 header that precedes a 32-byte Ed25519 seed.
const PKCS8_ED25519: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// Name, replica ID and wire versions of a gateway, as stated in its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) name: GatewayName,
    pub(crate) replica_id: ReplicaId,
    pub(crate) versions: WireVersions,
}

impl Identity {
    /// Returns `spiffe://covey/gateway/<percent-encoded name>/<replica ID>`.
    fn uri(&self) -> String {
        let name = utf8_percent_encode(self.name.as_str(), ESCAPED);
        format!("{URI_PREFIX}{name}/{}", self.replica_id)
    }

    /// Parses a URI exactly as [`Self::uri`] writes it.
    fn from_uri(uri: &str, versions: WireVersions) -> Option<Self> {
        let (name, replica_id) = uri.strip_prefix(URI_PREFIX)?.split_once('/')?;
        let name = percent_decode_str(name).decode_utf8().ok()?;
        let identity = Self {
            name: GatewayName::new(&name).ok()?,
            replica_id: ReplicaId(u128::from_str_radix(replica_id, 16).ok()?),
            versions,
        };

        // Both parsers are lenient: they accept incomplete escapes, a sign, and any number of digits.
        (identity.uri() == uri).then_some(identity)
    }

    /// Reads the identity from a certificate that TLS has verified. Returns `None` if it is not a gateway's.
    pub(crate) fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
        let names = certificate.extensions().iter().find_map(|extension| {
            if let ParsedExtension::SubjectAlternativeName(names) = extension.parsed_extension() {
                Some(&names.general_names)
            } else {
                None
            }
        })?;
        let mut uris = names.iter().filter_map(|name| {
            if let GeneralName::URI(uri) = name {
                Some(*uri)
            } else {
                None
            }
        });

        let versions = uris.clone().find_map(WireVersions::from_uri)?;
        uris.find_map(|uri| Self::from_uri(uri, versions))
    }
}

/// The mesh's certificate authority. The same secret always yields a byte-identical CA certificate.
pub(crate) struct MeshCa {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
}

impl std::fmt::Debug for MeshCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MeshCa").finish_non_exhaustive()
    }
}

/// A certificate with its private key.
#[derive(Debug)]
pub(crate) struct Leaf {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
}

impl MeshCa {
    /// Derives the CA's key from the secret and creates its self-signed certificate. All other fields are constants, so
    /// that every gateway gets the same result. An error indicates a bug or a library limitation.
    pub(crate) fn derive(secret: &[u8]) -> Result<Self, rcgen::Error> {
        let key = key_pair(&derive(secret, b"covey/ca/v1", &[]))?;

        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, "covey mesh");
        params.serial_number = Some(SerialNumber::from_slice(&[1]));
        params.not_before = date_time_ymd(FIRST_YEAR, 1, 1);
        params.not_after = date_time_ymd(LAST_YEAR, 1, 1);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];

        let certificate = params.self_signed(&key)?.der().clone();
        Ok(Self {
            issuer: Issuer::new(params, key),
            certificate,
        })
    }

    pub(crate) fn certificate(&self) -> CertificateDer<'static> {
        self.certificate.clone()
    }

    /// Returns whether this CA signed `leaf`.
    pub(crate) fn has_signed(&self, leaf: &CertificateDer<'_>) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, self.issuer.key().public_key_raw());
        X509Certificate::from_der(leaf).is_ok_and(|(_, leaf)| {
            key.verify(leaf.tbs_certificate.as_ref(), &leaf.signature_value.data)
                .is_ok()
        })
    }

    /// Issues a certificate for `identity`. It has the same dates as the CA's, so it lasts as long as the secret.
    pub(crate) fn issue(
        &self,
        identity: &Identity,
        key_seed: [u8; 32],
    ) -> Result<Leaf, rcgen::Error> {
        let key = key_pair(&key_seed)?;

        let mut params = CertificateParams::new([SERVER_NAME.to_owned()])?;
        for uri in [identity.uri(), identity.versions.uri()] {
            let name = SanType::URI(uri.as_str().try_into()?);
            params.subject_alt_names.push(name);
        }
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, "covey gateway");

        params.not_before = date_time_ymd(FIRST_YEAR, 1, 1);
        params.not_after = date_time_ymd(LAST_YEAR, 1, 1);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;

        let certificate = params.signed_by(&key, &self.issuer)?.der().clone();
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        Ok(Leaf {
            chain: vec![certificate],
            key,
        })
    }
}

fn key_pair(seed: &[u8; 32]) -> Result<KeyPair, rcgen::Error> {
    let pkcs8 = [&PKCS8_ED25519[..], seed].concat();
    KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(pkcs8), &PKCS_ED25519)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(name: &str) -> Identity {
        Identity {
            name: GatewayName::new(name).expect("a name"),
            replica_id: ReplicaId(0xabc << 96 | 7),
            versions: WireVersions { min: 6, max: 7 },
        }
    }

    #[test]
    fn equal_secrets_give_equal_authorities() {
        let ca = |secret: [u8; 32]| MeshCa::derive(&secret).expect("derives").certificate();
        assert_eq!(ca([1; 32]), ca([1; 32]));
        assert_ne!(ca([1; 32]), ca([2; 32]));
    }

    #[test]
    fn a_uri_is_spelled_as_in_earlier_releases() {
        assert_eq!(
            identity("aZ0-._~/%+ü").uri(),
            "spiffe://covey/gateway/aZ0-._~%2F%25%2B%C3%BC/00000abc000000000000000000000007"
        );
    }

    #[test]
    fn a_certificate_identifies_a_peer_by_name_and_replica_id() {
        let ca = MeshCa::derive(&[1; 32]).expect("derives");
        for name in ["g1", "eu-west/gw_1", "Zürich%20", "a.b~c"] {
            let leaf = ca.issue(&identity(name), [9; 32]).expect("issues");
            assert_eq!(
                Identity::from_certificate(&leaf.chain[0]),
                Some(identity(name))
            );
        }
    }

    #[test]
    fn foreign_uris_and_certificates_identify_no_gateway() {
        let replica_id = "0".repeat(32);
        for bad in [
            "spiffe://other/gateway/g/".to_owned() + &replica_id,
            format!("{URI_PREFIX}g"),
            format!("{URI_PREFIX}/{replica_id}"),
            format!("{URI_PREFIX}g/{}", &replica_id[1..]),
            format!("{URI_PREFIX}g/+{}", &replica_id[1..]),
            format!("{URI_PREFIX}g%2/{replica_id}"),
            format!("{URI_PREFIX}g%0A/{replica_id}"),
            format!("{URI_PREFIX}g/{replica_id}/x"),
        ] {
            assert_eq!(
                Identity::from_uri(&bad, WireVersions::local()),
                None,
                "{bad}"
            );
        }
        let ca = MeshCa::derive(&[1; 32]).expect("derives");
        assert_eq!(Identity::from_certificate(&ca.certificate()), None);
        assert_eq!(
            Identity::from_certificate(&CertificateDer::from(vec![0x30, 0x03, 1, 2, 3])),
            None
        );
    }
}
