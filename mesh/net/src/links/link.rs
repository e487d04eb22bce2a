//! A *link*: an authenticated connection to a peer, with one send queue per traffic class.
//!
//! Two gateways can dial each other at the same time. This module also has the tie-breaking rule that lets both of them
//! keep the same connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;
use covey_mesh::input::MonoTime;
use covey_mesh::status::LinkQuality;
use quinn::Connection;
use tokio::task::AbortHandle;
use tracing::debug;

use crate::authentication::identity::Identity;
use crate::discovery::dial_plan::CONCURRENT_DIAL_WINDOW;
use crate::links::loss_meter::{LossMeter, PacketCounts};
use crate::links::send_queue::SendQueue;
use crate::statistics::link_snapshot::LinkSnapshot;
use crate::transport::close_code::CloseCode;
use crate::transport::quic::{HANDSHAKE_TIMEOUT, canonical};

/// Once a link is this old, a second connection from the peer cannot be explained by simultaneous dials.
pub(crate) const SETTLED_AGE: Duration = Duration::from_secs(4);
const _: () = assert!(
    SETTLED_AGE.as_millis() >= CONCURRENT_DIAL_WINDOW.as_millis() + HANDSHAKE_TIMEOUT.as_millis()
);
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
const FLUSH_POLL: Duration = Duration::from_millis(5);

/// Distinguishes successive connections to the same peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkId(pub(crate) u64);

/// The send queues of a link.
#[derive(Debug)]
pub(crate) struct SendQueues([SendQueue; 3]);

impl SendQueues {
    pub(crate) fn new() -> Self {
        Self(Class::ALL.map(SendQueue::new))
    }

    pub(crate) fn get(&self, class: Class) -> &SendQueue {
        &self.0[class as usize]
    }

    /// Rejects further frames.
    pub(crate) fn close(&self) {
        for queue in &self.0 {
            queue.close();
        }
    }

    /// Returns whether the queues are closed and the peer has received all frames.
    pub(crate) fn are_drained(&self) -> bool {
        self.0.iter().all(SendQueue::is_drained)
    }
}

/// An established connection with a peer.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) id: LinkId,
    pub(crate) peer: Identity,
    /// The side that dialled.
    pub(crate) dialer: ReplicaId,
    /// The dialler's sequence number for this connection.
    pub(crate) dial: u64,
    /// Address at which the peer accepts connections.
    pub(crate) advertised: SocketAddr,
    pub(crate) connection: Connection,
    pub(crate) queues: Arc<SendQueues>,
    pub(crate) since: MonoTime,
    pub(crate) loss: LossMeter,
    /// The task that serves the streams.
    pub(crate) task: AbortHandle,
}

/// Which of two connections to the same peer to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Preferred {
    /// Keep the new connection.
    New,
    /// Keep the existing connection.
    Existing,
    /// Either the peer lost the existing connection, or a cloned process is using its replica ID (P12). The caller must
    /// check whether the existing connection still carries traffic.
    Undecided,
}

impl Link {
    /// Compares this new connection with the existing link to the same peer.
    pub(crate) fn compare(&self, existing: &Self) -> Preferred {
        compare(self.peer.replica_id, self.origin(), existing.origin())
    }

    const fn origin(&self) -> Origin {
        Origin {
            dialer: self.dialer,
            dial: self.dial,
            since: self.since,
        }
    }

    /// Closes the connection and aborts its task, so no `Closed` event is sent.
    pub(crate) fn close(&self, code: CloseCode) {
        debug!(peer = %self.peer.name, address = %self.remote(), ?code, "closing a connection");
        self.connection.close(code.code(), b"");
        self.task.abort();
    }

    /// Closes the connection after the peer has received the queued frames, or after a timeout.
    pub(crate) async fn close_after_flush(self, code: CloseCode) {
        self.queues.close();
        let flushed = async {
            while !self.queues.are_drained() && !self.has_ended() {
                tokio::time::sleep(FLUSH_POLL).await;
            }
        };
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, flushed).await;
        self.close(code);
    }

    /// Returns whether the connection has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.task.is_finished() || self.connection.close_reason().is_some()
    }

    /// Returns how many QUIC frames the peer has sent. The count includes acknowledgements, so it grows whenever we
    /// send something to a live peer.
    pub(crate) fn received(&self) -> u64 {
        let frames = self.connection.stats().frame_rx;
        frames.acks + frames.stream + frames.ping
    }

    pub(crate) fn remote(&self) -> SocketAddr {
        canonical(self.connection.remote_address())
    }

    /// Samples the connection's counters, and returns its round-trip time and recent packet loss.
    pub(crate) fn measure(&mut self, now: MonoTime) -> LinkQuality {
        let path = self.connection.stats().path;
        let counts = PacketCounts {
            at: now,
            sent: path.sent_packets,
            lost: path.lost_packets,
        };
        LinkQuality {
            rtt_us: path.rtt.as_micros() as u64,
            loss_permille: self.loss.update(counts),
        }
    }

    /// Returns the link's statistics for metrics and status reports.
    pub(crate) fn snapshot(&self, now: MonoTime) -> LinkSnapshot {
        LinkSnapshot {
            name: self.peer.name.to_string(),
            replica_id: self.peer.replica_id.to_string(),
            address: self.remote(),
            rtt: self.connection.rtt(),
            queued_bytes: Class::ALL
                .iter()
                .map(|class| self.queues.get(*class).bytes() as u64)
                .sum(),
            age: now.since(self.since),
        }
    }
}

/// Who opened a connection and when, which is all that tie-breaking needs.
#[derive(Clone, Copy)]
struct Origin {
    dialer: ReplicaId,
    dial: u64,
    since: MonoTime,
}

/// Chooses between two connections to `peer`. After simultaneous dials, the connection opened by the smaller replica ID
/// wins. If the same side opened both, the later dial wins.
fn compare(peer: ReplicaId, new: Origin, existing: Origin) -> Preferred {
    if new.dialer == peer && new.since.since(existing.since) >= SETTLED_AGE {
        return Preferred::Undecided;
    }

    let new_wins = if new.dialer == existing.dialer {
        new.dial > existing.dial
    } else {
        new.dialer < existing.dialer
    };
    if new_wins {
        Preferred::New
    } else {
        Preferred::Existing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTLED_MS: u64 = SETTLED_AGE.as_millis() as u64;
    const SMALL: ReplicaId = ReplicaId(1);
    const LARGE: ReplicaId = ReplicaId(2);

    const fn origin(dialer: ReplicaId, dial: u64, since_ms: u64) -> Origin {
        Origin {
            dialer,
            dial,
            since: MonoTime::from_ms(since_ms),
        }
    }

    #[test]
    fn after_simultaneous_dials_both_sides_keep_the_same_connection() {
        for peer in [SMALL, LARGE] {
            assert_eq!(
                compare(peer, origin(SMALL, 1, 3_000), origin(LARGE, 1, 0)),
                Preferred::New
            );
            assert_eq!(
                compare(peer, origin(LARGE, 1, 3_000), origin(SMALL, 1, 0)),
                Preferred::Existing
            );
            assert_eq!(
                compare(peer, origin(LARGE, 2, 3_000), origin(LARGE, 1, 0)),
                Preferred::New
            );
            assert_eq!(
                compare(peer, origin(LARGE, 1, 3_000), origin(LARGE, 2, 0)),
                Preferred::Existing
            );
        }
    }

    #[test]
    fn a_connection_that_the_peer_dials_after_the_link_has_settled_is_undecided() {
        assert_eq!(
            compare(LARGE, origin(LARGE, 1, SETTLED_MS), origin(SMALL, 1, 0)),
            Preferred::Undecided
        );
        // A dial by this gateway is no evidence that the peer has lost the link.
        assert_eq!(
            compare(SMALL, origin(LARGE, 1, SETTLED_MS), origin(SMALL, 1, 0)),
            Preferred::Existing
        );
    }
}
