//! The tasks that read and write the QUIC streams of a *link* (an authenticated connection to a peer).
//!
//! Each traffic class (control, push and repair) has its own stream in each direction, which avoids head-of-line
//! blocking between classes. Further streams carry reauthentication proofs, application questions and membership
//! gossip. If a stream fails, the whole link is closed, so that no frame is lost silently.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tracing::{debug, info, warn};

use crate::authentication::identity::Identity;
use crate::discovery::dial_plan::LinkEnd;
use crate::links::context::{Event, NetContext};
use crate::links::link::{LinkId, SendQueues};
use crate::links::reauthentication::{PROOF_STREAM, enforce, read_proofs, send_proofs};
use crate::shared::peer_rpc::{self, Outbox, QUESTION_STREAM};
use crate::statistics::link_failure::LinkFailure;
use crate::transport::close_code::{CloseCode, classify_error};
use crate::transport::framing::{FrameError, Hello, read_frame, read_kind, with_header};
use crate::transport::quic::canonical;

/// A connection on which both sides have sent their hello.
pub(crate) struct EstablishedConnection {
    pub(crate) peer: Identity,
    /// The negotiated wire version.
    pub(crate) version: u16,
    pub(crate) hello: Hello,
    pub(crate) control_out: SendStream,
    pub(crate) control_in: RecvStream,
}

/// Returns a class's QUIC stream priority. Small control messages go first, and bulk repair traffic goes last.
pub(crate) const fn priority(class: Class) -> i32 {
    match class {
        Class::Control => 2,
        Class::Push => 1,
        Class::Repair => -1,
    }
}

/// Closes a connection because the peer violated the framing rules.
pub(crate) fn close_for_violation(context: &NetContext, connection: &Connection, violation: &str) {
    let address = canonical(connection.remote_address());
    context.counters().frames_malformed.add(1);
    if context.may_log(address, LinkFailure::Protocol) {
        warn!(%address, violation, "the peer violated the protocol; closing the link");
    }
    connection.close(CloseCode::Protocol.code(), violation.as_bytes());
}

/// Runs a connection's stream tasks until it closes, and then notifies the driver loop.
///
/// Nothing starts until the driver loop confirms through `acceptance` that it wants this connection.
pub(crate) async fn serve(
    context: Arc<NetContext>,
    id: LinkId,
    connection: Connection,
    established: EstablishedConnection,
    queues: Arc<SendQueues>,
    acceptance: oneshot::Receiver<()>,
) {
    if acceptance.await.is_err() {
        return;
    }

    let replica_id = established.peer.replica_id;
    let (outbox, question_frames) = context
        .shared
        .peer_rpc
        .add_link(established.peer.name.clone());
    let streams = Arc::new(Streams {
        outbox,
        context,
        id,
        connection,
        queues,
        replica_id,
        version: established.version,
        proof: watch::Sender::default(),
        received: AtomicU8::new(0),
    });

    let mut tasks = JoinSet::new();
    let context = &streams.context;
    let connection = &streams.connection;
    let proof = streams.proof.subscribe();
    tasks.spawn(enforce(Arc::clone(context), connection.clone(), proof));
    tasks.spawn(peer_rpc::write(connection.clone(), question_frames));
    tasks.spawn(send_proofs(Arc::clone(context), connection.clone()));

    tasks.spawn(Arc::clone(&streams).write(Class::Control, Some(established.control_out)));
    tasks.spawn(Arc::clone(&streams).write(Class::Push, None));
    tasks.spawn(Arc::clone(&streams).write(Class::Repair, None));
    // The handshake already accepted the peer's control stream, so a second one must be rejected.
    streams.mark_opened(1 << Class::Control as u8);
    tasks.spawn(Arc::clone(&streams).read(Class::Control, established.control_in));

    let membership = Arc::clone(&streams.context.membership);
    let membership_task = membership.serve(streams.connection.clone(), replica_id);
    // The membership stream must stay open as long as the connection, so even a clean end is an error.
    tasks.spawn(async move {
        match membership_task.await {
            Err(FrameError::Finished) => Err(FrameError::Truncated),
            result => result,
        }
    });

    let error = streams.run(&mut tasks).await;
    let end = link_end(&error);
    debug!(peer = %established.peer.name, %replica_id, error = error.to_string(), ?end, "connection ended");

    let closed = Event::Closed {
        link: id,
        replica_id: streams.replica_id,
        reason: classify_error(&error),
        end,
    };
    // This fails only if the loop has ended.
    let _ = streams.context.events.send(closed).await;
}

/// Tells a peer's goodbye and its refusal from the other ways in which a connection ends.
fn link_end(error: &ConnectionError) -> LinkEnd {
    let ConnectionError::ApplicationClosed(close) = error else {
        return LinkEnd::Lost;
    };

    if close.error_code == CloseCode::Leaving.code() {
        LinkEnd::Goodbye
    } else if close.error_code == CloseCode::Refused.code() {
        LinkEnd::Refused
    } else {
        LinkEnd::Lost
    }
}

/// State shared by the stream tasks of one connection.
struct Streams {
    context: Arc<NetContext>,
    id: LinkId,
    connection: Connection,
    queues: Arc<SendQueues>,
    replica_id: ReplicaId,
    version: u16,
    /// The peer's most recent reauthentication proof.
    proof: watch::Sender<Bytes>,
    outbox: Outbox,
    /// A bit set of the streams that the peer has opened: one bit per class, [`PROOF_STREAM`] and [`QUESTION_STREAM`].
    received: AtomicU8,
}

impl Streams {
    /// Accepts streams and supervises the tasks until the connection ends.
    async fn run(self: &Arc<Self>, tasks: &mut JoinSet<Result<(), FrameError>>) -> ConnectionError {
        loop {
            tokio::select! {
                biased;
                stream = self.connection.accept_uni() => match stream {
                    Ok(stream) => { tasks.spawn(Arc::clone(self).read_new(stream)); }
                    Err(error) => return error,
                },
                Some(ended) = tasks.join_next() => match ended {
                    Ok(Ok(()) | Err(FrameError::ConnectionLost | FrameError::Finished)) => {}
                    // Streams are not reopened: a new link replaces them.
                    Ok(Err(error @ (FrameError::TooLong { .. } | FrameError::Truncated))) => {
                        close_for_violation(&self.context, &self.connection, &error.to_string());
                    }
                    Err(error) => {
                        info!(%error, "a stream task failed; closing the link");
                        self.connection.close(CloseCode::Protocol.code(), b"");
                    }
                },
            }
        }
    }

    /// Marks a kind of incoming stream as opened. Returns `false` if the peer had already opened one.
    fn mark_opened(&self, bit: u8) -> bool {
        self.received.fetch_or(bit, Ordering::Relaxed) & bit == 0
    }

    /// Passes a new incoming stream to the reader for its kind. An unknown or duplicate kind closes the connection.
    async fn read_new(self: Arc<Self>, mut stream: RecvStream) -> Result<(), FrameError> {
        let kind = read_kind(&mut stream).await?;
        match Class::ALL.get(usize::from(kind)) {
            Some(class) if self.mark_opened(1 << kind) => self.read(*class, stream).await,
            None if kind == PROOF_STREAM && self.mark_opened(PROOF_STREAM) => {
                read_proofs(stream, &self.proof).await
            }
            None if kind == QUESTION_STREAM && self.mark_opened(QUESTION_STREAM) => {
                self.context
                    .shared
                    .peer_rpc
                    .read(stream, &self.outbox)
                    .await
            }
            Some(_) | None => {
                close_for_violation(
                    &self.context,
                    &self.connection,
                    "unknown or duplicate stream type",
                );
                Err(FrameError::ConnectionLost)
            }
        }
    }

    /// Forwards the frames of one traffic class to the driver loop until the stream ends.
    async fn read(self: Arc<Self>, class: Class, mut stream: RecvStream) -> Result<(), FrameError> {
        let counters = self.context.counters();
        loop {
            let bytes = read_frame(&mut stream).await?;
            counters.frames_in.add(class, 1);
            counters.bytes_in.add(class, bytes.len() as u64);

            let frame = Event::Frame {
                link: self.id,
                from: self.replica_id,
                bytes,
            };
            self.context
                .events
                .send(frame)
                .await
                .map_err(|_| FrameError::ConnectionLost)?;
        }
    }

    /// Writes the frames from one class's send queue until the queue is closed and empty. If `stream` is `None`, it is
    /// opened when the first frame is ready.
    async fn write(
        self: Arc<Self>,
        class: Class,
        mut stream: Option<SendStream>,
    ) -> Result<(), FrameError> {
        let counters = self.context.counters();
        let queue = self.queues.get(class);

        loop {
            let batch = queue.pop().await;
            if batch.frames.is_empty() {
                break;
            }
            let stream = match &mut stream {
                Some(stream) => stream,
                None => stream.insert(self.open(class).await?),
            };

            counters.bytes_out.add(
                class,
                batch.frames.iter().map(|frame| frame.len() as u64).sum(),
            );
            let mut chunks: Vec<_> = batch
                .frames
                .into_iter()
                .flat_map(|frame| with_header(frame, self.version))
                .collect();
            stream.write_all_chunks(&mut chunks).await?;

            // Only pushes need this signal. Bulk data is sent on request, so its receiver sets the pace.
            if batch.is_writable && class == Class::Push {
                let writable = Event::Writable {
                    link: self.id,
                    to: self.replica_id,
                };
                self.context
                    .events
                    .send(writable)
                    .await
                    .map_err(|_| FrameError::ConnectionLost)?;
            }
        }

        // Wait for the peer to acknowledge all data before reporting the queue as drained.
        if let Some(mut stream) = stream {
            let _ = stream.finish();
            let _ = stream.stopped().await;
        }
        queue.set_drained();
        Ok(())
    }

    async fn open(&self, class: Class) -> Result<SendStream, FrameError> {
        let mut stream = self.connection.open_uni().await?;
        let _ = stream.set_priority(priority(class));
        stream.write_all(&[class as u8]).await?;
        Ok(stream)
    }
}
