//! The mesh handshake, which turns a TLS connection into a *link* that can carry protocol frames.
//!
//! Each side identifies the peer from its certificate and then sends a hello frame. The hellos are needed because a TLS
//! 1.3 client completes its handshake before the server has checked the client certificate.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;
use quinn::Connection;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::authentication::identity::Identity;
use crate::authentication::tls::{peer_identity, wire_version};
use crate::discovery::refusals::RefusalCause;
use crate::links::context::{Event, NetContext};
use crate::links::link::{Link, LinkId, SendQueues};
use crate::links::loss_meter::LossMeter;
use crate::links::streams::{EstablishedConnection, close_for_violation, priority, serve};
use crate::statistics::link_failure::LinkFailure;
use crate::transport::close_code::{CloseCode, classify_error};
use crate::transport::framing::{FrameError, Hello, length_prefix, read_kind};
use crate::transport::quic::{HANDSHAKE_TIMEOUT, canonical};

/// How long a dialler waits for an incompatible peer to close the connection.
const MISMATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// A failed connection attempt.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ConnectError {
    pub(crate) reason: LinkFailure,
    /// The peer, if it was identified.
    pub(crate) replica_id: Option<ReplicaId>,
}

impl ConnectError {
    /// Creates the error for an attempt that failed before the peer was identified.
    pub(crate) const fn unidentified(reason: LinkFailure) -> Self {
        Self {
            reason,
            replica_id: None,
        }
    }
}

/// Runs the mesh handshake, hands the new link to the driver loop, and returns the peer's replica ID.
///
/// `dial` is the sequence number of an outgoing connection, or `None` for an incoming one.
pub(crate) async fn establish(
    context: &Arc<NetContext>,
    connection: Connection,
    dial: Option<u64>,
) -> Result<ReplicaId, ConnectError> {
    let (peer, version) = identify(context, &connection).await?;
    let replica_id = peer.replica_id;
    let connect_error = |reason| ConnectError {
        reason,
        replica_id: Some(replica_id),
    };

    // Abandon the dial if we already have a link to this peer that takes precedence.
    if dial.is_some() && context.plan().keeps_link(replica_id, context.now()) {
        connection.close(CloseCode::Duplicate.code(), b"");
        return Err(connect_error(LinkFailure::Duplicate));
    }

    let hello_exchange = exchange_hellos(context, &connection, peer, version, dial);
    let Ok(established) = timeout(HANDSHAKE_TIMEOUT, hello_exchange).await else {
        connection.close(CloseCode::TimedOut.code(), b"no hello");
        return Err(connect_error(LinkFailure::TimedOut));
    };
    let established = established.map_err(connect_error)?;
    debug!(
        peer = %established.peer.name, %replica_id, address = %canonical(connection.remote_address()),
        advertised = %established.hello.advertised, wire_version = version, dialled = dial.is_some(),
        "handshake complete"
    );

    // The task that serves the streams waits on `acceptance` until the driver loop accepts the link.
    let id = LinkId(context.next_number());
    let queues = Arc::new(SendQueues::new());
    let (accept_sender, acceptance) = oneshot::channel();
    let link = Link {
        id,
        peer: established.peer.clone(),
        dialer: if dial.is_some() {
            context.local.identity.replica_id
        } else {
            replica_id
        },
        dial: dial.unwrap_or(established.hello.dial),
        advertised: canonical(established.hello.advertised),
        connection: connection.clone(),
        queues: Arc::clone(&queues),
        since: context.now(),
        loss: LossMeter::default(),
        task: context.spawn(serve(
            Arc::clone(context),
            id,
            connection,
            established,
            queues,
            acceptance,
        )),
    };

    let event = Event::Established {
        link: Box::new(link),
        accept_sender,
    };
    context
        .events
        .send(event)
        .await
        .map_err(|_| connect_error(LinkFailure::Closed))?;
    Ok(replica_id)
}

/// Returns the peer's identity and the negotiated wire version. Closes the connection if the peer is not a gateway, is
/// this gateway itself, is not the one that was dialled, or is incompatible.
async fn identify(
    context: &NetContext,
    connection: &Connection,
) -> Result<(Identity, u16), ConnectError> {
    let Some(peer) = peer_identity(connection) else {
        connection.close(CloseCode::Protocol.code(), b"not a gateway certificate");
        return Err(ConnectError::unidentified(LinkFailure::Protocol));
    };

    if peer.replica_id == context.local.identity.replica_id {
        connection.close(CloseCode::OwnAddress.code(), b"");
        return Err(ConnectError {
            reason: LinkFailure::OwnAddress,
            replica_id: Some(peer.replica_id),
        });
    }

    let address = canonical(connection.remote_address());
    if connection.side().is_client()
        && !context.plan().accepts(address, &peer.name, peer.replica_id)
    {
        connection.close(CloseCode::AddressReused.code(), b"");
        return Err(ConnectError::unidentified(LinkFailure::AddressReused));
    }

    let local = &context.local;
    if let Some(version) = wire_version(connection, local.identity.versions, local.key_id) {
        return Ok((peer, version));
    }
    refuse_mismatch(context, connection, &peer).await;
    Err(ConnectError {
        reason: LinkFailure::Mismatch,
        replica_id: Some(peer.replica_id),
    })
}

/// Closes a connection to an incompatible peer, and reports whether the wire version or the hash key differs.
async fn refuse_mismatch(context: &NetContext, connection: &Connection, peer: &Identity) {
    let address = canonical(connection.remote_address());
    // If the dialler closed first, the peer might never complete its handshake, and could not report the cause.
    if connection.side().is_client() {
        let _ = timeout(MISMATCH_TIMEOUT, connection.closed()).await;
    }
    connection.close(CloseCode::Mismatch.code(), b"");
    if connection.side().is_client() && !context.plan().is_seed(address) {
        return;
    }

    // Negotiation needs a common version and the same hash key. If the versions overlap, the key must differ.
    let name = &peer.name;
    let our_versions = context.local.identity.versions;
    let their_versions = peer.versions;
    let (cause, problem) = if our_versions.overlaps(their_versions) {
        let problem = "has an accepted mesh secret but a different hash key; copy the same secret file to every gateway, and restart those whose file you replace";
        (RefusalCause::HashKey, problem.to_owned())
    } else {
        let age = if their_versions.max < our_versions.min {
            "old"
        } else {
            "new"
        };
        let problem = format!(
            "is too {age}: it supports {their_versions}, but this gateway supports {our_versions}; upgrade the older gateway, without skipping a wire version"
        );
        (RefusalCause::Version(their_versions), problem)
    };

    let refusals = &context.shared.refusals;
    refusals.record(address, cause, context.now());
    if context.may_log(address, LinkFailure::Mismatch) {
        warn!(peer = %name, %address, "connection refused: the peer {problem}");
    }
}

/// Opens the control streams and exchanges hellos.
async fn exchange_hellos(
    context: &NetContext,
    connection: &Connection,
    peer: Identity,
    version: u16,
    dial: Option<u64>,
) -> Result<EstablishedConnection, LinkFailure> {
    let local = &context.local;
    let remote = canonical(connection.remote_address());
    local
        .address
        .learn_route(&*context.shared.platform, &[remote]);

    let is_from_memory = dial.is_some() && !context.plan().is_seed(remote);
    let hello = Hello {
        replica_id: local.identity.replica_id,
        dial: dial.unwrap_or(0),
        advertised: local.address.advertised().ok_or(LinkFailure::Unreachable)?,
        cluster: local.cluster,
        is_from_memory,
    }
    .encode();

    let mut control_out = connection
        .open_uni()
        .await
        .map_err(|error| classify_error(&error))?;
    let _ = control_out.set_priority(priority(Class::Control));
    let preamble = [&[Class::Control as u8], &length_prefix(&hello)[..], &hello].concat();
    control_out
        .write_all(&preamble)
        .await
        .map_err(|_| close_reason(connection))?;

    // Streams arrive in the order in which they were opened, so the first one is the control stream.
    let mut control_in = connection
        .accept_uni()
        .await
        .map_err(|error| classify_error(&error))?;
    let kind = read_kind(&mut control_in)
        .await
        .map_err(|_| close_reason(connection))?;
    let hello = if kind == Class::Control as u8 {
        Hello::read(&mut control_in).await
    } else {
        Ok(None)
    };

    match hello {
        // Gateways of different clusters often have the same names, such as those of a StatefulSet's pods.
        Ok(Some(hello))
            if hello.cluster != local.cluster && (is_from_memory || hello.is_from_memory) =>
        {
            connection.close(CloseCode::AddressReused.code(), b"");
            Err(LinkFailure::AddressReused)
        }
        Ok(Some(hello)) if hello.replica_id == peer.replica_id => Ok(EstablishedConnection {
            peer,
            version,
            hello,
            control_out,
            control_in,
        }),
        Ok(_) | Err(FrameError::TooLong { .. }) => {
            close_for_violation(context, connection, "invalid hello");
            Err(LinkFailure::Protocol)
        }
        Err(FrameError::ConnectionLost | FrameError::Truncated | FrameError::Finished) => {
            Err(close_reason(connection))
        }
    }
}

/// Explains a stream error by the reason that its connection closed, if there is one.
fn close_reason(connection: &Connection) -> LinkFailure {
    connection
        .close_reason()
        .map_or(LinkFailure::Closed, |error| classify_error(&error))
}
