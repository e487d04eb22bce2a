//! TLS settings: version 1.3 only, certificates of the mesh's authority on both sides, no resumption, no early data.
//! The cryptography provider is set explicitly, independent of the process default.
//!
//! Two application protocols are offered. The first names wire version and hash key, and only it carries frames. With
//! the second, two members that differ in these can complete the handshake and report the difference. Otherwise, the
//! failure would look like a wrong secret. Not here: QUIC settings (`transport`), identities (`identity`).

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::keyspace::HashKeyId;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::pki_types::UnixTime;
use rustls::server::WebPkiClientVerifier;
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::identity::{Identity, Leaf, MeshCa};
use super::platform::Platform;

/// Version of streams, framing, hello and membership messages. It also rises if frames of older versions cannot be read.
const LINK_VERSION: u32 = 2;
/// Protocol of two members that differ in wire version or hash key.
const DIFFERS: &[u8] = b"covey/differs";

/// Returns the name of the protocol that carries frames: wire version and hash-key id.
pub(super) fn protocol(key_id: HashKeyId) -> String {
    format!("covey/{LINK_VERSION}/{:016x}", key_id.0)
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
pub(super) struct Tls {
    pub(super) server: Arc<QuicServerConfig>,
    pub(super) client: Arc<QuicClientConfig>,
}

impl Tls {
    /// Creates the settings. An error indicates a bug or a limit of the TLS library; its text is for the log.
    pub(super) fn new(
        ca: &MeshCa,
        leaf: Leaf,
        protocol: &str,
        platform: &Arc<dyn Platform>,
    ) -> Result<Self, String> {
        let wall = Arc::new(Wall(Arc::clone(platform)));
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots = RootCertStore::empty();
        roots.add(ca.certificate()).map_err(|e| e.to_string())?;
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
        let protocols = vec![protocol.as_bytes().to_vec(), DIFFERS.to_vec()];
        server.alpn_protocols.clone_from(&protocols);
        client.alpn_protocols = protocols;
        Ok(Self {
            server: Arc::new(QuicServerConfig::try_from(server).map_err(|e| e.to_string())?),
            client: Arc::new(QuicClientConfig::try_from(client).map_err(|e| e.to_string())?),
        })
    }
}

/// Returns the identity of the peer after the handshake, or `None` if its certificate identifies no gateway.
pub(super) fn peer_identity(connection: &quinn::Connection) -> Option<Identity> {
    let chain = connection.peer_identity()?;
    let chain = chain.downcast_ref::<Vec<rustls::pki_types::CertificateDer<'static>>>()?;
    Identity::from_certificate(chain.first()?)
}

/// Returns whether the connection uses `protocol`. Otherwise, the two sides differ in wire version or hash key.
pub(super) fn uses_protocol(connection: &quinn::Connection, protocol: &str) -> bool {
    let data = connection
        .handshake_data()
        .and_then(|data| data.downcast::<HandshakeData>().ok());
    data.and_then(|data| data.protocol)
        .is_some_and(|name| name == protocol.as_bytes())
}
