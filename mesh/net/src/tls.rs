//! TLS settings: version 1.3 only, certificates of the mesh's authority on both sides, no resumption, no early data.
//! The cryptography provider is set explicitly, independent of the process default.
//!
//! The application protocols (ALPN) are one for each wire version, newest first, each with the ID of the hash key. TLS
//! thus selects the highest common version. With a last protocol, two members without a common one can complete the
//! handshake and report the difference. Otherwise, the failure would look like a wrong secret.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::keyspace::HashKeyId;
use covey_crdt::timestamp::WallMs;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::identity::{Identity, LocalPeer};
use crate::platform::{Platform, random};
use crate::secrets::Secrets;

/// Protocol of two members that differ in wire version or hash key.
const DIFFERS: &[u8] = b"covey/differs";

/// Returns the name of a protocol that carries frames.
fn protocol(version: u16, key_id: HashKeyId) -> Vec<u8> {
    format!("covey/{version}/{:016x}", key_id.0).into_bytes()
}

/// Clock for the validity of certificates: the one that the driver reads.
#[derive(Debug)]
struct Wall(Arc<dyn Platform>);

impl TimeProvider for Wall {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(
            self.0.wall().0,
        )))
    }
}

/// Settings of both sides for one certificate.
pub(crate) struct Tls {
    pub(crate) server: Arc<QuicServerConfig>,
    pub(crate) client: Arc<QuicClientConfig>,
}

impl Tls {
    /// Issues a certificate at the time `now`, and creates the settings. An error indicates a bug or a limit of the TLS
    /// library; its text is for the log.
    pub(crate) fn new(
        secrets: &Secrets,
        identity: &Identity,
        key_id: HashKeyId,
        now: WallMs,
        platform: &Arc<dyn Platform>,
    ) -> Result<Self, String> {
        let leaf = (secrets.presented().ca)
            .issue(identity, now, random(&**platform))
            .map_err(|e| e.to_string())?;
        let wall = Arc::new(Wall(Arc::clone(platform)));
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots = RootCertStore::empty();
        for secret in secrets.accepted() {
            let root = secret.ca.certificate();
            roots.add(root).map_err(|e| e.to_string())?;
        }
        let roots = Arc::new(roots);
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()
                .map_err(|e| e.to_string())?;
        let versions = &[&rustls::version::TLS13];
        let mut server = ServerConfig::builder_with_details(
            Arc::clone(&provider),
            Arc::clone(&wall) as Arc<dyn TimeProvider>,
        )
        .with_protocol_versions(versions)
        .map_err(|e| e.to_string())?
        .with_client_cert_verifier(verifier)
        .with_single_cert(leaf.chain.clone(), leaf.key.clone_key())
        .map_err(|e| e.to_string())?;
        let mut client = ClientConfig::builder_with_details(provider, wall)
            .with_protocol_versions(versions)
            .map_err(|e| e.to_string())?
            .with_root_certificates(roots)
            .with_client_auth_cert(leaf.chain, leaf.key)
            .map_err(|e| e.to_string())?;
        server.send_tls13_tickets = 0;
        client.resumption = Resumption::disabled();
        let protocols: Vec<Vec<u8>> = (identity.versions.min..=identity.versions.max)
            .rev()
            .map(|version| protocol(version, key_id))
            .chain([DIFFERS.to_vec()])
            .collect();
        server.alpn_protocols.clone_from(&protocols);
        client.alpn_protocols = protocols;
        Ok(Self {
            server: Arc::new(QuicServerConfig::try_from(server).map_err(|e| e.to_string())?),
            client: Arc::new(QuicClientConfig::try_from(client).map_err(|e| e.to_string())?),
        })
    }
}

/// Returns the certificate of the peer after the handshake.
pub(crate) fn peer_certificate(connection: &quinn::Connection) -> Option<CertificateDer<'static>> {
    let chain = connection.peer_identity()?;
    let chain = chain.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

/// Returns the identity of the peer after the handshake, or `None` if its certificate identifies no gateway.
pub(crate) fn peer_identity(connection: &quinn::Connection) -> Option<Identity> {
    Identity::from_certificate(&peer_certificate(connection)?)
}

/// Returns the wire version of the connection, or `None` if the two sides differ in their versions or hash keys.
pub(crate) fn wire_version(connection: &quinn::Connection, local: &LocalPeer) -> Option<u16> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>();
    let (selected, versions) = (data.ok()?.protocol?, local.identity.versions);
    (versions.min..=versions.max).find(|version| selected == protocol(*version, local.key_id))
}
