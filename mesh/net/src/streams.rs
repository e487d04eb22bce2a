//! The streams of a link: one per traffic class and direction, the proofs of secrets, the questions of hosts, and the membership stream.
//!
//! A stream that fails closes the whole link, so no frame is lost silently.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::context::{Event, NetContext};
use crate::framing::{FrameError, Hello, read_frame, read_kind, with_header};
use crate::identity::Identity;
use crate::link::{LinkId, Queues};
use crate::metrics::LinkFailure;
use crate::questions::{self, Outbox, QUESTION_STREAM};
use crate::reauthentication::{PROOF_STREAM, enforce, read_proofs, send_proofs};
use crate::transport::{CloseCode, canonical, failure};

/// A connection on which both sides have sent their hello.
pub(crate) struct Greeted {
    pub(crate) peer: Identity,
    /// Wire version of the link.
    pub(crate) version: u16,
    pub(crate) hello: Hello,
    /// Whether this side dialled.
    pub(crate) is_dialler: bool,
    pub(crate) control_out: SendStream,
    pub(crate) control_in: RecvStream,
}

/// Returns the priority of a class. Repair has the lowest; membership and control messages are small.
pub(crate) const fn priority(class: Class) -> i32 {
    match class {
        Class::Control => 2,
        Class::Push => 1,
        Class::Repair => -1,
    }
}

/// Closes a connection after its peer broke the framing rules.
pub(crate) fn close_for_breach(context: &NetContext, connection: &Connection, breach: &str) {
    let address = canonical(connection.remote_address());
    context.counters().frames_malformed.add(1);
    if context.may_log(address, LinkFailure::Protocol) {
        warn!(%address, breach, "the peer broke the protocol; closing the link");
    }
    connection.close(CloseCode::Protocol.code(), breach.as_bytes());
}

/// Serves a connection until it ends. `kept` yields whether the loop keeps the connection.
pub(crate) async fn serve(
    context: Arc<NetContext>,
    id: LinkId,
    connection: Connection,
    greeted: Greeted,
    queues: Arc<Queues>,
    kept: oneshot::Receiver<bool>,
) {
    if kept.await != Ok(true) {
        return;
    }
    let replica_id = greeted.peer.replica_id;
    let (outbox, frames) = context.shared.questions.add_link(greeted.peer.name);
    let streams = Arc::new(Streams {
        outbox,
        context,
        id,
        connection,
        queues,
        replica_id,
        version: greeted.version,
        proof: watch::Sender::default(),
        received: AtomicU8::new(0),
    });
    let mut tasks = JoinSet::new();
    let (context, connection) = (&streams.context, &streams.connection);
    let proof = streams.proof.subscribe();
    tasks.spawn(enforce(Arc::clone(context), connection.clone(), proof));
    tasks.spawn(questions::write(connection.clone(), frames));
    tasks.spawn(send_proofs(Arc::clone(context), connection.clone()));
    tasks.spawn(Arc::clone(&streams).write(Class::Control, Some(greeted.control_out)));
    tasks.spawn(Arc::clone(&streams).write(Class::Push, None));
    tasks.spawn(Arc::clone(&streams).write(Class::Repair, None));
    streams.is_first(1 << Class::Control as u8);
    tasks.spawn(Arc::clone(&streams).read(Class::Control, greeted.control_in));
    let membership = Arc::clone(&streams.context.membership);
    let peer = canonical(greeted.hello.advertised);
    let served = membership.serve(streams.connection.clone(), greeted.is_dialler, peer);
    // The membership stream must not end before the connection.
    tasks.spawn(async move {
        served.await.map_err(|error| {
            if error == FrameError::Finished {
                FrameError::Cut
            } else {
                error
            }
        })
    });
    let error = streams.run(&mut tasks).await;
    let is_refused = matches!(&error, ConnectionError::ApplicationClosed(close)
        if close.error_code == CloseCode::Refused.code() || close.error_code == CloseCode::Leaving.code());
    let closed = Event::Closed {
        link: id,
        replica_id: streams.replica_id,
        why: failure(&error),
        is_refused,
    };
    // This fails only if the loop has ended.
    let _ = streams.context.events.send(closed).await;
}

/// The streams of one connection.
struct Streams {
    context: Arc<NetContext>,
    id: LinkId,
    connection: Connection,
    queues: Arc<Queues>,
    replica_id: ReplicaId,
    version: u16,
    /// The last proof of a secret that the peer has sent.
    proof: watch::Sender<Bytes>,
    outbox: Outbox,
    /// The incoming streams: one bit for each class, [`PROOF_STREAM`] and [`QUESTION_STREAM`].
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
                    Ok(Ok(()) | Err(FrameError::Ended | FrameError::Finished)) => {}
                    // Streams are not reopened: a new link replaces them.
                    Ok(Err(error @ (FrameError::TooLong { .. } | FrameError::Cut))) => {
                        close_for_breach(&self.context, &self.connection, &error.to_string());
                    }
                    Err(error) => {
                        info!(%error, "a stream task failed; closing the link");
                        self.connection.close(CloseCode::Protocol.code(), b"");
                    }
                },
            }
        }
    }

    /// Records an incoming stream. Returns whether it is the first one with this bit.
    fn is_first(&self, bit: u8) -> bool {
        self.received.fetch_or(bit, Ordering::Relaxed) & bit == 0
    }

    async fn read_new(self: Arc<Self>, mut stream: RecvStream) -> Result<(), FrameError> {
        let kind = read_kind(&mut stream).await?;
        match Class::ALL.get(usize::from(kind)) {
            Some(class) if self.is_first(1 << kind) => self.read(*class, stream).await,
            None if kind == PROOF_STREAM && self.is_first(PROOF_STREAM) => {
                read_proofs(stream, &self.proof).await
            }
            None if kind == QUESTION_STREAM && self.is_first(QUESTION_STREAM) => {
                self.context
                    .shared
                    .questions
                    .read(stream, &self.outbox)
                    .await
            }
            Some(_) | None => {
                close_for_breach(
                    &self.context,
                    &self.connection,
                    "a stream without class, or a second one of a class",
                );
                Err(FrameError::Ended)
            }
        }
    }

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
                .map_err(|_| FrameError::Ended)?;
        }
    }

    async fn write(
        self: Arc<Self>,
        class: Class,
        stream: Option<SendStream>,
    ) -> Result<(), FrameError> {
        let mut stream = stream;
        let (counters, queue) = (self.context.counters(), self.queues.of(class));
        loop {
            let batch = queue.pop().await;
            if batch.frames.is_empty() {
                break;
            }
            let stream = match &mut stream {
                Some(stream) => stream,
                None => stream.insert(self.open(class).await?),
            };
            counters.frames_out.add(class, batch.frames.len() as u64);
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
            if batch.is_writable && class == Class::Push {
                let writable = Event::Writable {
                    link: self.id,
                    to: self.replica_id,
                };
                self.context
                    .events
                    .send(writable)
                    .await
                    .map_err(|_| FrameError::Ended)?;
            }
        }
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
