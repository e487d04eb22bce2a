//! Mutual TLS 1.3 between gateways, without session resumption or early data.
//!
//! The wire version is negotiated through ALPN. A gateway offers one protocol per supported version, newest first, and
//! each protocol name includes the ID of the key that it hashes prompts with. A final fallback protocol lets
//! incompatible gateways finish the handshake and report how they differ. Without it, the failure would look like a
//! wrong secret.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::keyspace::HashKeyId;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::authentication::identity::Identity;
use crate::authentication::secrets::Secrets;
use crate::authentication::wire_versions::WireVersions;
use crate::platform::{Platform, random};

/// The fallback protocol, selected when the wire versions or hash keys do not match.
const FALLBACK_PROTOCOL: &[u8] = b"covey/differs";

/// Returns the ALPN protocol name for a wire version and hash key.
fn protocol(version: u16, key_id: HashKeyId) -> Vec<u8> {
    format!("covey/{version}/{:016x}", key_id.0).into_bytes()
}

/// Makes rustls check certificate dates against a fixed time, so that a wrong clock cannot keep a gateway out. Dates
/// would protect nothing, because whoever has the secret can issue a new certificate.
#[derive(Debug)]
struct FixedTime;

impl TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        const YEAR_2026: Duration = Duration::from_secs(1_767_225_600);
        Some(UnixTime::since_unix_epoch(YEAR_2026))
    }
}

/// The server and client configurations for one certificate.
pub(crate) struct Tls {
    pub(crate) server: Arc<QuicServerConfig>,
    pub(crate) client: Arc<QuicClientConfig>,
}

impl Tls {
    /// Issues a certificate under the presented secret, and builds configurations that trust all accepted secrets.
    ///
    /// An error indicates a bug or a library limitation, and is only meant to be logged.
    pub(crate) fn new(
        secrets: &Secrets,
        identity: &Identity,
        key_id: HashKeyId,
        platform: &Arc<dyn Platform>,
    ) -> Result<Self, String> {
        let leaf = (secrets.presented().ca)
            .issue(identity, random(&**platform))
            .map_err(|error| error.to_string())?;
        // Choose the provider explicitly, so that the process-wide default does not matter.
        #[expect(deprecated, reason = "see rustls in the workspace's Cargo.toml")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());

        let mut roots = RootCertStore::empty();
        for secret in secrets.accepted() {
            let root = secret.ca.certificate();
            roots.add(root).map_err(|error| error.to_string())?;
        }
        let roots = Arc::new(roots);
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()
                .map_err(|error| error.to_string())?;

        let versions = &[&rustls::version::TLS13];
        let mut server =
            ServerConfig::builder_with_details(Arc::clone(&provider), Arc::new(FixedTime))
                .with_protocol_versions(versions)
                .map_err(|error| error.to_string())?
                .with_client_cert_verifier(verifier)
                .with_single_cert(leaf.chain.clone(), leaf.key.clone_key())
                .map_err(|error| error.to_string())?;
        let mut client = ClientConfig::builder_with_details(provider, Arc::new(FixedTime))
            .with_protocol_versions(versions)
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots)
            .with_client_auth_cert(leaf.chain, leaf.key)
            .map_err(|error| error.to_string())?;
        server.send_tls13_tickets = 0;
        client.resumption = Resumption::disabled();

        let protocols: Vec<Vec<u8>> = (identity.versions.min..=identity.versions.max)
            .rev()
            .map(|version| protocol(version, key_id))
            .chain([FALLBACK_PROTOCOL.to_vec()])
            .collect();
        server.alpn_protocols.clone_from(&protocols);
        client.alpn_protocols = protocols;

        Ok(Self {
            server: Arc::new(
                QuicServerConfig::try_from(server).map_err(|error| error.to_string())?,
            ),
            client: Arc::new(
                QuicClientConfig::try_from(client).map_err(|error| error.to_string())?,
            ),
        })
    }
}

/// Returns the certificate that the peer presented during the handshake.
pub(crate) fn peer_certificate(connection: &quinn::Connection) -> Option<CertificateDer<'static>> {
    let chain = connection.peer_identity()?;
    let chain = chain.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

/// Returns the identity in the peer's certificate, or `None` if it is not a gateway certificate.
pub(crate) fn peer_identity(connection: &quinn::Connection) -> Option<Identity> {
    Identity::from_certificate(&peer_certificate(connection)?)
}

/// Returns the negotiated wire version, or `None` if the peer does not match this gateway's `versions` and `key_id`.
pub(crate) fn wire_version(
    connection: &quinn::Connection,
    versions: WireVersions,
    key_id: HashKeyId,
) -> Option<u16> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>();
    let selected = data.ok()?.protocol?;
    (versions.min..=versions.max).find(|version| selected == protocol(*version, key_id))
}
