//! Start of a connection after the TLS handshake: identification of the peer and exchange of hellos.
//!
//! A link is established only after both hellos, because with TLS 1.3 a dialler is connected before the peer has
//! checked the dialler's certificate. Not here: dialling and accepting (`dial`), the streams afterwards (`streams`).

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use quinn::{Connection, ConnectionError};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::warn;

use super::context::{Context, Event};
use super::framing::{FrameError, Hello, prefix, read_class};
use super::identity::Identity;
use super::link::{Link, LinkId, Queues};
use super::metrics::LinkFailure;
use super::streams::{Greeted, close_for_breach, priority, serve};
use super::tls::{peer_identity, uses_protocol};
use super::transport::{CloseCode, HANDSHAKE_TIMEOUT, canonical, failure};
use crate::class::Class;

/// Time for which a dialler waits for the peer's protocol name after a mismatch.
const MISMATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// A failed connection attempt.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Failed {
    pub(super) why: LinkFailure,
    /// The peer, if it was identified.
    pub(super) replica_id: Option<ReplicaId>,
}

/// Identifies the peer, exchanges hellos and passes the link to the loop. Returns the peer's replica ID. `dial` is the number
/// of the connection if this side dialled.
pub(super) async fn establish(
    context: &Arc<Context>,
    connection: Connection,
    dial: Option<u64>,
) -> Result<ReplicaId, Failed> {
    let peer = identify(context, &connection).await?;
    let replica_id = peer.replica_id;
    let failed = |why| Failed {
        why,
        replica_id: Some(replica_id),
    };
    if dial.is_some() && context.plan().keeps_link(replica_id, context.now()) {
        connection.close(CloseCode::Duplicate.code(), b"");
        return Err(failed(LinkFailure::Duplicate));
    }
    let greeted = match timeout(HANDSHAKE_TIMEOUT, greet(context, &connection, peer, dial)).await {
        Ok(greeted) => greeted.map_err(failed)?,
        Err(_) => {
            connection.close(CloseCode::Protocol.code(), b"no hello");
            return Err(failed(LinkFailure::TimedOut));
        }
    };
    let (id, queues) = (LinkId(context.next_number()), Arc::new(Queues::new()));
    let (is_kept, kept) = oneshot::channel();
    let link = Link {
        id,
        peer: greeted.peer.clone(),
        dialer: if dial.is_some() {
            context.local.identity.replica_id
        } else {
            replica_id
        },
        dial: dial.unwrap_or(greeted.hello.dial),
        advertised: canonical(greeted.hello.advertised),
        connection: connection.clone(),
        queues: Arc::clone(&queues),
        since: context.now(),
        task: context.spawn(serve(
            Arc::clone(context),
            id,
            connection,
            greeted,
            queues,
            kept,
        )),
    };
    let event = Event::Established {
        link: Box::new(link),
        is_kept,
    };
    context
        .events
        .send(event)
        .await
        .map_err(|_| failed(LinkFailure::Closed))?;
    Ok(replica_id)
}

/// Returns the peer's identity if both sides use the same protocol.
async fn identify(context: &Context, connection: &Connection) -> Result<Identity, Failed> {
    let address = canonical(connection.remote_address());
    let Some(peer) = peer_identity(connection) else {
        connection.close(
            CloseCode::Protocol.code(),
            b"the certificate identifies no gateway",
        );
        return Err(Failed {
            why: LinkFailure::Protocol,
            replica_id: None,
        });
    };
    if peer.replica_id == context.local.identity.replica_id {
        connection.close(CloseCode::OwnAddress.code(), b"");
        return Err(Failed {
            why: LinkFailure::OwnAddress,
            replica_id: Some(peer.replica_id),
        });
    }
    let protocol = &context.local.protocol;
    if uses_protocol(connection, protocol) {
        return Ok(peer);
    }
    // The dialler waits for the peer's close reason, so that at least one log contains both names.
    let theirs = if connection.side().is_client() {
        timeout(MISMATCH_TIMEOUT, connection.closed())
            .await
            .ok()
            .and_then(|error| mismatched_protocol(&error))
    } else {
        None
    };
    connection.close(CloseCode::Mismatch.code(), protocol.as_bytes());
    if context.may_log(address, LinkFailure::Mismatch) {
        warn!(
            peer = %peer.name, %address, ours = protocol, theirs = theirs.as_deref().unwrap_or("unknown"),
            "the peer has the same mesh secret but another hash key or wire version; \
             use the same hash key file on every gateway, or complete the upgrade"
        );
    }
    Err(Failed {
        why: LinkFailure::Mismatch,
        replica_id: Some(peer.replica_id),
    })
}

/// Returns the peer's protocol name from its close reason.
fn mismatched_protocol(error: &ConnectionError) -> Option<String> {
    if let ConnectionError::ApplicationClosed(close) = error
        && close.error_code == CloseCode::Mismatch.code()
        && close.reason.len() <= 64
    {
        return Some(
            String::from_utf8_lossy(&close.reason)
                .escape_debug()
                .to_string(),
        );
    }
    None
}

/// Opens the control streams and exchanges hellos.
async fn greet(
    context: &Context,
    connection: &Connection,
    peer: Identity,
    dial: Option<u64>,
) -> Result<Greeted, LinkFailure> {
    let local = &context.local;
    let hello = Hello {
        replica_id: local.identity.replica_id,
        dial: dial.unwrap_or(0),
        advertised: local.advertised,
    }
    .encode();
    let ended = |_| {
        connection
            .close_reason()
            .map_or(LinkFailure::Closed, |error| failure(&error))
    };
    let mut control_out = connection
        .open_uni()
        .await
        .map_err(|error| failure(&error))?;
    let _ = control_out.set_priority(priority(Class::Control));
    let mut first = vec![Class::Control as u8];
    first.extend_from_slice(&prefix(&hello));
    first.extend_from_slice(&hello);
    control_out
        .write_all(&first)
        .await
        .map_err(|_| ended(FrameError::Ended))?;
    // Streams arrive in the order in which they were opened, so the first one is the control stream.
    let mut control_in = connection
        .accept_uni()
        .await
        .map_err(|error| failure(&error))?;
    let class = read_class(&mut control_in).await.map_err(ended)?;
    let hello = match class {
        Some(Class::Control) => Hello::read(&mut control_in).await,
        Some(Class::Push | Class::Repair) | None => Ok(None),
    };
    match hello {
        Ok(Some(hello)) if hello.replica_id == peer.replica_id => Ok(Greeted {
            peer,
            hello,
            is_dialler: dial.is_some(),
            control_out,
            control_in,
        }),
        Ok(_) | Err(FrameError::TooLong { .. }) => {
            close_for_breach(context, connection, "invalid hello");
            Err(LinkFailure::Protocol)
        }
        Err(error @ (FrameError::Ended | FrameError::Cut | FrameError::Finished)) => {
            Err(ended(error))
        }
    }
}
