//! Authenticates an established link again when secrets change, so that a rotation closes no link and a revocation
//! does.
//!
//! TLS checks certificates only in the handshake. After each change, a gateway therefore sends a proof of its presented
//! secret on each link: an HMAC of keying material that is exported from this TLS session for this direction (RFC 8446,
//! section 7.5). A proof is useless on another link, and cannot be reflected. A link ends when its peer has shown no
//! secret that is still accepted.

use std::sync::Arc;

use bytes::Bytes;
use quinn::{Connection, RecvStream, SendStream, Side};
use ring::hmac;
use tokio::sync::watch;
use tracing::warn;

use crate::context::NetContext;
use crate::framing::{FrameError, prefix, read_bounded};
use crate::secrets::Secrets;
use crate::tls::peer_certificate;
use crate::transport::{CloseCode, canonical};

/// First byte of the stream of proofs. No traffic class has this number.
pub(crate) const PROOF_STREAM: u8 = 0x80;
const PROOF_BYTES_MAX: u32 = 64;
const EXPORTER_LABEL: &[u8] = b"EXPORTER-covey-proof-v1";

/// Sends a proof after each change of the secrets. A link that starts after a change gets one at once, because its
/// handshake may have used the earlier secrets.
pub(crate) async fn send_proofs(
    context: Arc<NetContext>,
    connection: Connection,
) -> Result<(), FrameError> {
    let mut changes = context.shared.secrets.subscribe();
    changes.mark_changed();
    let mut stream: Option<SendStream> = None;
    while changes.changed().await.is_ok() {
        let Some(secrets) = changes.borrow_and_update().clone() else {
            continue;
        };
        let session = session(&connection, connection.side());
        let proof = hmac::sign(&secrets.presented().proof_key, &session);
        let stream = match &mut stream {
            Some(stream) => stream,
            None => {
                let opened = stream.insert(connection.open_uni().await?);
                opened.write_all(&[PROOF_STREAM]).await?;
                opened
            }
        };
        let frame = [&prefix(proof.as_ref())[..], proof.as_ref()].concat();
        stream.write_all(&frame).await?;
    }
    Ok(())
}

/// Passes the peer's proofs to [`enforce`].
pub(crate) async fn read_proofs(
    mut stream: RecvStream,
    latest: &watch::Sender<Bytes>,
) -> Result<(), FrameError> {
    loop {
        latest.send_replace(read_bounded(&mut stream, PROOF_BYTES_MAX).await?);
    }
}

/// Closes the connection when its peer has shown no accepted secret. `latest` is the peer's last proof, or empty.
pub(crate) async fn enforce(
    context: Arc<NetContext>,
    connection: Connection,
    mut latest: watch::Receiver<Bytes>,
) -> Result<(), FrameError> {
    let mut changes = context.shared.secrets.subscribe();
    // The last proof that was valid. It replaces the certificate. A peer that presents the next secret too early keeps
    // its link.
    let mut proven = None;
    loop {
        let secrets = changes.borrow_and_update().clone();
        let proof = latest.borrow_and_update().clone();
        // Until the first change, the handshake has checked all that is needed.
        if let Some(secrets) = secrets {
            if is_accepted(&connection, &secrets, Some(&proof)) {
                proven = Some(proof);
            } else if !is_accepted(&connection, &secrets, proven.as_ref()) {
                let address = canonical(connection.remote_address());
                warn!(%address, "the peer has shown no secret that is still accepted; closing the link");
                connection.close(CloseCode::Revoked.code(), b"");
                return Ok(());
            }
        }
        tokio::select! {
            biased;
            Ok(()) = changes.changed() => {}
            Ok(()) = latest.changed() => {}
            else => return Ok(()),
        }
    }
}

/// Returns whether an accepted secret has created the peer's proof, or without a proof its certificate.
fn is_accepted(connection: &Connection, secrets: &Secrets, proof: Option<&Bytes>) -> bool {
    let mut accepted = secrets.accepted().iter();
    match proof {
        Some(proof) => {
            let session = session(connection, !connection.side());
            accepted.any(|secret| hmac::verify(&secret.proof_key, &session, proof).is_ok())
        }
        None => peer_certificate(connection)
            .is_some_and(|leaf| accepted.any(|secret| secret.ca.has_signed(&leaf))),
    }
}

/// Returns the bytes that the proofs of one side sign.
pub(crate) fn session(connection: &Connection, sender: Side) -> [u8; 32] {
    let mut bytes = [0; 32];
    connection
        .export_keying_material(&mut bytes, EXPORTER_LABEL, &[sender as u8])
        .expect("a completed TLS 1.3 handshake can export 32 bytes");
    bytes
}
