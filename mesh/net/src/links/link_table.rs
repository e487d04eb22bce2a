//! The table of *links* (authenticated connections), with at most one per peer.
//!
//! The table runs on the driver loop, where it turns connection events into inputs for the protocol state machine (the
//! *node*). The node never retransmits, so it relies on one guarantee: every frame is delivered in order, or else the
//! link is reported as down.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;
use covey_mesh::input::{Input, Link as LinkInput, Member, MonoTime};
use covey_mesh::limits::PEERS_MAX;
use covey_mesh::status::LinkQuality;
use tokio::sync::oneshot;
use tracing::{debug, info, warn};

use crate::discovery::dial_plan::{LinkEnd, NewLink};
use crate::discovery::membership::MemberChange;
use crate::discovery::refusals::RefusalCause;
use crate::links::context::{Event, NetContext};
use crate::links::failure_detector::FailureDetector;
use crate::links::link::{Link, LinkId, Preferred};
use crate::links::send_queue::Queued;
use crate::statistics::link_failure::LinkFailure;
use crate::statistics::link_snapshot::LinkSnapshot;
use crate::transport::close_code::CloseCode;

/// The hard limit on links. It exceeds [`PEERS_MAX`] so that the node sees surplus peers and can report them.
const LINKS_MAX: usize = PEERS_MAX + 44;
/// How long an [`Undecided`] connection waits for the peer to acknowledge a probe on the existing link.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// The current links, and the inputs that they have produced for the node.
pub(crate) struct LinkTable {
    context: Arc<NetContext>,
    links: BTreeMap<ReplicaId, Link>,
    undecided: BTreeMap<ReplicaId, Undecided>,
    detector: FailureDetector,
    inputs: VecDeque<Input>,
}

/// A second connection from a peer that already has a long-standing link.
///
/// If the existing link still carries traffic, two processes share a replica ID, and one must take a new ID (P12).
/// Otherwise, the peer lost the link and is reconnecting.
struct Undecided {
    link: Link,
    accept_sender: oneshot::Sender<()>,
    /// Frames received on the existing link before this connection was established.
    received: u64,
    until: MonoTime,
}

impl LinkTable {
    pub(crate) fn new(context: Arc<NetContext>) -> Self {
        Self {
            context,
            links: BTreeMap::new(),
            undecided: BTreeMap::new(),
            detector: FailureDetector::default(),
            inputs: VecDeque::new(),
        }
    }

    /// Returns the next input for the node. The caller must drain these after calling any other method.
    pub(crate) fn poll_input(&mut self) -> Option<Input> {
        self.inputs.pop_front()
    }

    /// Handles an event from a connection's tasks. Late events from a connection that was replaced are ignored.
    pub(crate) fn on_event(&mut self, event: Event) {
        match event {
            Event::Established {
                link,
                accept_sender,
            } => self.on_established(*link, accept_sender),
            Event::Frame { link, from, bytes } => {
                if self.is_current(from, link) {
                    if self.detector.on_frame(from, self.context.now()) {
                        debug!(replica_id = %from, "the peer is live");
                        self.inputs.push_back(Input::Member(Member::Up(from)));
                    }
                    self.inputs.push_back(Input::Received { from, bytes });
                }
            }
            Event::Writable { link, to } => {
                if self.is_current(to, link) {
                    self.inputs.push_back(Input::Link(LinkInput::Writable(to)));
                }
            }
            Event::Closed {
                link,
                replica_id,
                reason,
                end,
            } => {
                if self.is_current(replica_id, link) {
                    self.on_closed(replica_id, reason, end);
                }
            }
        }
    }

    /// Passes a membership change to the dial plan.
    pub(crate) fn on_member(&self, change: MemberChange) {
        let mut plan = self.context.plan();
        let now = self.context.now();
        let platform = &*self.context.shared.platform;
        match change {
            // This is an earlier process on this host.
            MemberChange::Discovered(_, address) | MemberChange::Up(_, address)
                if self.context.local.address.is_own(platform, address) => {}
            MemberChange::Discovered(replica_id, address) => {
                debug!(%replica_id, %address, "member discovered");
                plan.on_discovered(replica_id, address, now);
            }
            MemberChange::Up(replica_id, address) => {
                debug!(%replica_id, %address, "member up");
                plan.on_member_up(replica_id, address, now);
            }
            MemberChange::Down(replica_id) => {
                debug!(%replica_id, "member down");
                plan.on_member_down(replica_id, now);
            }
        }
        self.context.plan_changed.notify_one();
    }

    /// Records that a linked peer belongs to the cluster `peer_cluster`. The node closes the link next.
    pub(crate) fn on_other_cluster(&self, peer: ReplicaId, peer_cluster: &str) {
        if let Some(link) = self.links.get(&peer) {
            let cause = RefusalCause::Cluster(peer_cluster.to_owned());
            let refusals = &self.context.shared.refusals;
            refusals.record(link.remote(), cause, self.context.now());
        }
    }

    fn is_current(&self, replica_id: ReplicaId, id: LinkId) -> bool {
        self.links
            .get(&replica_id)
            .is_some_and(|link| link.id == id)
    }

    /// Decides whether to keep a newly established connection. `accept_sender` tells its task to start serving streams.
    fn on_established(&mut self, link: Link, accept_sender: oneshot::Sender<()>) {
        let replica_id = link.peer.replica_id;
        let existing = self
            .links
            .get(&replica_id)
            .filter(|existing| !existing.has_ended());
        let Some(existing) = existing else {
            if self.links.len() >= LINKS_MAX {
                link.close(CloseCode::Refused);
            } else {
                self.accept(link, accept_sender);
            }
            return;
        };

        match link.compare(existing) {
            Preferred::New => self.accept(link, accept_sender),
            Preferred::Existing => link.close(CloseCode::Duplicate),
            Preferred::Undecided => {
                debug!(peer = %link.peer.name, %replica_id, "the peer connected again; probing its existing link");

                // Have the node probe the existing link, and hold the new connection until the result is known.
                let undecided = Undecided {
                    link,
                    accept_sender,
                    received: existing.received(),
                    until: self.context.now() + PROBE_TIMEOUT,
                };
                self.inputs
                    .push_back(Input::Link(LinkInput::Probe(replica_id)));
                if let Some(earlier) = self.undecided.insert(replica_id, undecided) {
                    earlier.link.close(CloseCode::Duplicate);
                }
            }
        }
    }

    /// Makes `link` the peer's current link, and closes any previous one.
    fn accept(&mut self, link: Link, accept_sender: oneshot::Sender<()>) {
        let replica_id = link.peer.replica_id;
        if let Some(existing) = self.remove(replica_id, LinkFailure::Duplicate, LinkEnd::Lost) {
            existing.close(CloseCode::Duplicate);
        }

        let now = self.context.now();
        let new_link = NewLink {
            replica_id,
            name: link.peer.name.clone(),
            dialer: link.dialer,
            remote: link.remote(),
            advertised: link.advertised,
        };
        self.context.plan().on_link_up(new_link, now);
        self.context.plan_changed.notify_one();
        info!(peer = %link.peer.name, %replica_id, address = %link.remote(), "link up");

        // If the task has ended, the next tick removes the link.
        let _ = accept_sender.send(());
        self.links.insert(replica_id, link);
        self.inputs
            .push_back(Input::Link(LinkInput::Up(replica_id)));
    }

    /// Returns when [`Self::handle_timeouts`] must next be called.
    pub(crate) fn next_timeout(&self) -> Option<MonoTime> {
        self.undecided
            .values()
            .map(|undecided| undecided.until)
            .chain(self.detector.next_check())
            .min()
    }

    /// Reports silent peers as down, and resolves the undecided connections whose wait is over.
    pub(crate) fn handle_timeouts(&mut self, now: MonoTime) {
        for peer in self.detector.check(now) {
            debug!(replica_id = %peer, "the peer is silent; suspecting it");
            self.inputs.push_back(Input::Member(Member::Down(peer)));
        }
        self.context
            .counters()
            .members_live
            .set(self.detector.live_count() as u64);

        let due: Vec<_> = self
            .undecided
            .extract_if(.., |_, undecided| undecided.until <= now)
            .collect();
        for (replica_id, undecided) in due {
            let existing_is_alive = self
                .links
                .get(&replica_id)
                .is_some_and(|link| !link.has_ended() && link.received() > undecided.received);
            if existing_is_alive {
                let peer = &undecided.link.peer;
                warn!(
                    peer = %peer.name, %replica_id, address = %undecided.link.remote(),
                    "two processes use the same replica ID, for example after a machine was cloned; refusing the second process"
                );
                undecided.link.close(CloseCode::ReplicaIdTaken);
            } else {
                self.accept(undecided.link, undecided.accept_sender);
            }
        }
    }

    /// Removes a closed link. If an undecided connection from the same peer is waiting, it takes over.
    fn on_closed(&mut self, replica_id: ReplicaId, failure: LinkFailure, end: LinkEnd) {
        self.remove(replica_id, failure, end);
        if failure == LinkFailure::ReplicaIdTaken {
            self.inputs.push_back(Input::ReplicaIdTaken);
        }
        if let Some(undecided) = self.undecided.remove(&replica_id) {
            self.accept(undecided.link, undecided.accept_sender);
        }
    }

    /// Removes a peer's link, and notifies the dial plan and the node. This does not close the connection.
    fn remove(&mut self, replica_id: ReplicaId, reason: LinkFailure, end: LinkEnd) -> Option<Link> {
        let link = self.links.remove(&replica_id)?;
        self.detector.remove(replica_id);
        info!(peer = %link.peer.name, %replica_id, address = %link.remote(), reason = reason.name(), "link down");

        self.context
            .plan()
            .on_link_down(replica_id, end, self.context.now());
        self.context.plan_changed.notify_one();
        self.inputs
            .push_back(Input::Link(LinkInput::Down(replica_id)));
        Some(link)
    }

    /// Queues a frame for a peer. A nearly full push queue tells the node to pause. An overflow closes the link,
    /// because the node must learn that a frame was lost.
    pub(crate) fn send(&mut self, to: ReplicaId, class: Class, frame: Bytes) {
        let result = self
            .links
            .get(&to)
            .map(|link| link.queues.get(class).push(frame));
        match result {
            Some(Queued::Ok) => {}
            Some(Queued::Blocked) => {
                if class == Class::Push {
                    self.inputs.push_back(Input::Link(LinkInput::Blocked(to)));
                }
            }
            Some(Queued::Overflow) => {
                self.context.counters().frames_dropped.add(class, 1);
                if let Some(link) = self.remove(to, LinkFailure::Overloaded, LinkEnd::Lost) {
                    link.close(CloseCode::Overloaded);
                }
            }
            Some(Queued::Closed) | None => self.context.counters().frames_dropped.add(class, 1),
        }
    }

    /// Closes the link with a peer that the node has refused, after the queued frames have been sent.
    pub(crate) fn close(&mut self, peer: ReplicaId) {
        if let Some(link) = self.remove(peer, LinkFailure::Closed, LinkEnd::Refused) {
            self.context
                .spawn(link.close_after_flush(CloseCode::Refused));
        }
    }

    /// Removes links whose task exited without a `Closed` event, and returns statistics for the remaining ones.
    pub(crate) fn tick(&mut self, now: MonoTime) -> Vec<LinkSnapshot> {
        let finished: Vec<ReplicaId> = self
            .links
            .iter()
            .filter(|(_, link)| link.task.is_finished())
            .map(|(replica_id, _)| *replica_id)
            .collect();
        for replica_id in finished {
            if let Some(link) = self.remove(replica_id, LinkFailure::Closed, LinkEnd::Lost) {
                link.close(CloseCode::Protocol);
            }
        }

        self.links.values().map(|link| link.snapshot(now)).collect()
    }

    /// Measures the link to each peer.
    pub(crate) fn measure(
        &mut self,
        now: MonoTime,
    ) -> impl Iterator<Item = (ReplicaId, LinkQuality)> {
        self.links
            .iter_mut()
            .map(move |(peer, link)| (*peer, link.measure(now)))
    }

    /// Rejects further frames. Queued frames are still sent.
    pub(crate) fn close_queues(&self) {
        for link in self.links.values() {
            link.queues.close();
        }
    }

    /// Returns whether all peers have received all frames, or their links have ended.
    pub(crate) fn are_drained(&self) -> bool {
        self.links
            .values()
            .all(|link| link.has_ended() || link.queues.are_drained())
    }
}
