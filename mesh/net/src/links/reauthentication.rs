//! Reauthenticates open connections when the secrets change, so that they survive a rotation but not a revocation.
//!
//! TLS checks certificates only during the handshake. After each change, a gateway therefore sends every peer a *proof*
//! that it knows its current secret. The proof is an HMAC of keying material exported from the TLS session (RFC 8446,
//! section 7.5). This channel binding includes the direction, so a proof can be neither replayed on another connection
//! nor reflected back to its sender.

use std::sync::Arc;

use bytes::Bytes;
use quinn::{Connection, RecvStream, SendStream, Side};
use ring::hmac;
use tokio::sync::watch;
use tracing::{debug, warn};

use crate::authentication::secrets::Secrets;
use crate::authentication::tls::peer_certificate;
use crate::links::context::NetContext;
use crate::transport::close_code::CloseCode;
use crate::transport::framing::{FrameError, length_prefix, read_bounded};
use crate::transport::quic::canonical;

/// The first byte of a proof stream, distinct from every traffic class.
pub(crate) const PROOF_STREAM: u8 = 0x80;
const PROOF_BYTES_MAX: u32 = 64;
const EXPORTER_LABEL: &[u8] = b"EXPORTER-covey-proof-v1";

/// Sends a proof whenever the secrets change. If they have changed before, one is also sent immediately, because this
/// connection's handshake may have used the earlier secrets.
pub(crate) async fn send_proofs(
    context: Arc<NetContext>,
    connection: Connection,
) -> Result<(), FrameError> {
    let mut secret_changes = context.shared.secrets.subscribe();
    secret_changes.mark_changed();
    let mut stream: Option<SendStream> = None;

    while secret_changes.changed().await.is_ok() {
        // The value is `None` until the secrets change for the first time.
        let Some(secrets) = secret_changes.borrow_and_update().clone() else {
            continue;
        };
        let channel_binding = channel_binding(&connection, connection.side());
        let proof = hmac::sign(&secrets.presented().proof_key, &channel_binding);

        let stream = match &mut stream {
            Some(stream) => stream,
            None => {
                let opened = stream.insert(connection.open_uni().await?);
                opened.write_all(&[PROOF_STREAM]).await?;
                opened
            }
        };
        let frame = [&length_prefix(proof.as_ref())[..], proof.as_ref()].concat();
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

/// Closes the connection once the peer's secret is no longer accepted. `latest_proof` holds the peer's last proof, and
/// is empty until one arrives.
pub(crate) async fn enforce(
    context: Arc<NetContext>,
    connection: Connection,
    mut latest_proof: watch::Receiver<Bytes>,
) -> Result<(), FrameError> {
    let mut secret_changes = context.shared.secrets.subscribe();
    // The last valid proof, which supersedes the certificate. Falling back to it keeps the connection open if the peer
    // switches to a new secret before we accept that secret.
    let mut last_valid_proof = None;
    let address = canonical(connection.remote_address());

    loop {
        let secrets = secret_changes.borrow_and_update().clone();
        let proof = latest_proof.borrow_and_update().clone();
        // Until our secrets change for the first time, the TLS handshake is sufficient.
        if let Some(secrets) = secrets {
            if is_accepted(&connection, &secrets, Some(&proof)) {
                debug!(%address, "the peer proved that it has an accepted secret");
                last_valid_proof = Some(proof);
            } else if !is_accepted(&connection, &secrets, last_valid_proof.as_ref()) {
                warn!(%address, "the peer's secret is no longer accepted; closing the link");
                connection.close(CloseCode::Revoked.code(), b"");
                return Ok(());
            }
        }

        tokio::select! {
            biased;
            Ok(()) = secret_changes.changed() => {}
            Ok(()) = latest_proof.changed() => {}
            else => return Ok(()),
        }
    }
}

/// Returns whether `proof` was made with an accepted secret. Without a proof, checks the peer's certificate instead.
fn is_accepted(connection: &Connection, secrets: &Secrets, proof: Option<&Bytes>) -> bool {
    let mut accepted = secrets.accepted().iter();
    match proof {
        Some(proof) => {
            let channel_binding = channel_binding(connection, !connection.side());
            accepted.any(|secret| hmac::verify(&secret.proof_key, &channel_binding, proof).is_ok())
        }
        None => peer_certificate(connection)
            .is_some_and(|leaf| accepted.any(|secret| secret.ca.has_signed(&leaf))),
    }
}

/// Returns the channel binding that `sender` signs in its proofs.
pub(crate) fn channel_binding(connection: &Connection, sender: Side) -> [u8; 32] {
    let mut bytes = [0; 32];
    connection
        .export_keying_material(&mut bytes, EXPORTER_LABEL, &[sender as u8])
        .expect("a completed TLS 1.3 handshake should be able to export 32 bytes");
    bytes
}
