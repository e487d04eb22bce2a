//! Start of a connection after the TLS handshake: identification of the peer and exchange of hellos.
//!
//! A link is established only after both hellos, because with TLS 1.3 a dialler is connected before the peer has
//! checked the dialler's certificate.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;
use quinn::Connection;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::warn;

use crate::context::{Event, NetContext};
use crate::framing::{FrameError, Hello, prefix, read_kind};
use crate::identity::Identity;
use crate::link::{Link, LinkId, Queues};
use crate::metrics::LinkFailure;
use crate::refusals::RefusalCause;
use crate::streams::{Greeted, close_for_breach, priority, serve};
use crate::tls::{peer_identity, wire_version};
use crate::transport::{CloseCode, HANDSHAKE_TIMEOUT, canonical, failure};

/// Time for which a dialler waits for the peer to close the connection after a mismatch.
const MISMATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// A failed connection attempt.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Failed {
    pub(crate) why: LinkFailure,
    /// The peer, if it was identified.
    pub(crate) replica_id: Option<ReplicaId>,
}

/// Identifies the peer, exchanges hellos and passes the link to the loop. Returns the peer's replica ID. `dial` is the
/// number of the connection if this side dialled.
pub(crate) async fn establish(
    context: &Arc<NetContext>,
    connection: Connection,
    dial: Option<u64>,
) -> Result<ReplicaId, Failed> {
    let (peer, version) = identify(context, &connection).await?;
    let replica_id = peer.replica_id;
    let failed = |why| Failed {
        why,
        replica_id: Some(replica_id),
    };
    if dial.is_some() && context.plan().keeps_link(replica_id, context.now()) {
        connection.close(CloseCode::Duplicate.code(), b"");
        return Err(failed(LinkFailure::Duplicate));
    }
    let greeted = match timeout(
        HANDSHAKE_TIMEOUT,
        greet(context, &connection, peer, version, dial),
    )
    .await
    {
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

/// Returns the peer's identity and the wire version of the link.
async fn identify(
    context: &NetContext,
    connection: &Connection,
) -> Result<(Identity, u16), Failed> {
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
    if let Some(version) = wire_version(connection, &context.local) {
        return Ok((peer, version));
    }
    refuse_mismatch(context, connection, &peer).await;
    Err(Failed {
        why: LinkFailure::Mismatch,
        replica_id: Some(peer.replica_id),
    })
}

/// Closes a connection without a common protocol, and reports whether wire versions or hash keys are the cause.
async fn refuse_mismatch(context: &NetContext, connection: &Connection, peer: &Identity) {
    let address = canonical(connection.remote_address());
    // If the dialler closed first, the peer might never complete its handshake, and could not report the cause.
    if connection.side().is_client() {
        let _ = timeout(MISMATCH_TIMEOUT, connection.closed()).await;
    }
    connection.close(CloseCode::Mismatch.code(), b"");
    let (name, ours, theirs) = (&peer.name, context.local.identity.versions, peer.versions);
    let (cause, problem) = if ours.overlaps(theirs) {
        let problem = "has an accepted mesh secret but another hash key; use the same hash key file on every gateway";
        (RefusalCause::HashKey, problem.to_owned())
    } else {
        let age = if theirs.max < ours.min { "old" } else { "new" };
        let problem = format!(
            "is too {age}: it has {theirs}, and this gateway has {ours}; upgrade the older one, and skip no wire version"
        );
        (RefusalCause::Version(theirs), problem)
    };
    let refusals = &context.shared.refusals;
    refusals.record(address, cause, context.now());
    if context.may_log(address, LinkFailure::Mismatch) {
        warn!(peer = %name, %address, "the peer {problem}");
    }
}

/// Opens the control streams and exchanges hellos.
async fn greet(
    context: &NetContext,
    connection: &Connection,
    peer: Identity,
    version: u16,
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
    let kind = read_kind(&mut control_in).await.map_err(ended)?;
    let hello = if kind == Class::Control as u8 {
        Hello::read(&mut control_in).await
    } else {
        Ok(None)
    };
    match hello {
        Ok(Some(hello)) if hello.replica_id == peer.replica_id => Ok(Greeted {
            peer,
            version,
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
