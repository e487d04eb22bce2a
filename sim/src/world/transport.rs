//! Carries frames between mesh nodes over the virtual network, and applies backpressure when send queues fill up.
//!
//! The simulator identifies gateways by index, while nodes address each other by replica ID. A [`Route`] is one
//! direction and traffic class of a link. Only the first frame on each route has a delivery event scheduled.

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;
use covey_mesh::input::{Input, Link};
use covey_mesh::limits::WIRE_VERSION;

use super::event::Event;
use super::{Checks, World};
use crate::network::{Frame, Route, Sent};

/// A wire version that no gateway can parse.
const NEWER_VERSION: u16 = WIRE_VERSION + 1;
/// The maximum retransmission delay for the first frame after a partition heals.
const RETRANSMIT_US: u64 = 200_000;
/// The maximum time for a gateway to notice that a send queue overflow broke its link.
const OVERFLOW_NOTICE_US: u64 = 500_000;

impl World {
    /// Sends a frame from gateway `from`, whose ID is `replica_id`. The frame is dropped if there is no link to `to`. A
    /// queue overflow or a lost frame breaks the link.
    pub(super) fn send(
        &mut self,
        from: usize,
        replica_id: ReplicaId,
        to: ReplicaId,
        class: Class,
        bytes: Bytes,
    ) {
        let Some(to) = self.linked_slot(from, to) else {
            return;
        };
        self.count_idle_frame(from, to, &bytes);

        let wire_bytes = self.meter_frame(from, to, class, &bytes);

        let bytes = if self.slots[from].is_newer {
            with_newer_version(&bytes)
        } else {
            bytes
        };
        let route = Route { from, to, class };
        let frame = Frame {
            sender: replica_id,
            wire_bytes,
            bytes,
            departure_us: 0,
            sent_us: self.now_us,
            cause: self.outcome.events,
            due_us: 0,
        };

        self.transmit(route, frame);
    }

    /// Reschedules the frames that wait for bandwidth or a retransmission. Must be called whenever a path's properties change.
    pub(super) fn resend_waiting_frames(&mut self) {
        for (route, frame) in self.network.take_unsent(self.now_us) {
            if self.network.is_up(route.from, route.to) {
                self.transmit(route, frame);
            }
        }
    }

    fn transmit(&mut self, route: Route, frame: Frame) {
        let Route { from, to, .. } = route;
        match self.network.send(route, self.now_us, frame) {
            Sent::Queued {
                deliver_us,
                is_blocked,
            } => {
                if is_blocked {
                    self.schedule_after(0, Event::CheckBlocked { node: from, to });
                }
                if let Some(at_us) = deliver_us {
                    let connection = self.network.connection(from, to);
                    self.schedule_at(at_us, Event::Deliver { route, connection });
                }
            }
            Sent::Overflow => {
                self.increment_counter("queue-overflow");
                self.break_link(from, to, OVERFLOW_NOTICE_US);
            }
            Sent::Lost => {
                self.increment_counter("link-lost");
                self.break_link(from, to, self.plan.links.idle_timeout_ms * 1_000);
            }
        }
    }

    /// Delivers a route's next frame and schedules the one after it. Suspends the route instead if it is partitioned or
    /// the receiver is paused.
    pub(super) fn deliver(&mut self, route: Route) {
        let Route { from, to, .. } = route;
        if !self.network.is_reachable(from, to) || self.slots[to].is_paused() {
            self.increment_counter("frame-delayed");
            return self.network.suspend(route);
        }

        let Some((frame, next_us)) = self.network.take(route, self.now_us) else {
            return;
        };
        if let Some(at_us) = next_us {
            let connection = self.network.connection(from, to);
            self.schedule_at(at_us, Event::Deliver { route, connection });
        }

        // Record when status information arrives, so that the checks know what the receiver should report.
        if self.options.checks > Checks::Off {
            match covey_mesh::frame_kind(&frame.bytes) {
                Some("Exchange") => {
                    self.truth
                        .record_exchange(self.now_us, to, frame.sender, frame.sent_us)
                }
                Some("Summary") => {
                    self.truth
                        .record_summary(self.now_us, to, frame.sender, frame.sent_us)
                }
                _ => {}
            }
        }

        // Every working link carries control frames regularly, so they stand in for the driver's periodic measurement.
        if route.class == Class::Control
            && let Some(node) = &mut self.slots[to].node
        {
            node.set_link_quality(frame.sender, self.network.quality(to, from));
        }

        self.handle(
            to,
            Input::Received {
                from: frame.sender,
                bytes: frame.bytes,
            },
        );
    }

    /// Starts the idle timeout on links that just went silent, and resumes routes that can deliver again. Must be
    /// called whenever a partition or a gateway suspension starts or ends.
    pub(super) fn paths_changed(&mut self) {
        self.update_zone_paths();

        for other in 0..self.slots.len() {
            for one in 0..other {
                if !self.network.is_up(one, other) {
                    continue;
                }

                let is_paused = self.slots[one].is_paused() || self.slots[other].is_paused();
                let is_silent = is_paused || !self.network.are_mutually_reachable(one, other);
                if self.network.set_silent(one, other, is_silent, self.now_us) {
                    let since_us = self.now_us;
                    let timeout_ms = self.plan.links.idle_timeout_ms;
                    self.schedule_after(
                        timeout_ms * 1_000,
                        Event::LinkTimeout {
                            one,
                            other,
                            since_us,
                        },
                    );
                }

                self.resume_routes(one, other);
                self.resume_routes(other, one);
            }
        }
    }

    /// Resumes the suspended routes in one direction of a link, if frames can be delivered again.
    fn resume_routes(&mut self, from: usize, to: usize) {
        if !self.network.is_reachable(from, to) || self.slots[to].is_paused() {
            return;
        }

        for class in Class::ALL {
            let route = Route { from, to, class };
            if self.network.resume(route) {
                let delay_us = self.random.links.below(RETRANSMIT_US);
                let connection = self.network.connection(from, to);
                self.schedule_after(delay_us, Event::Deliver { route, connection });
            }
        }
    }

    /// Tells a node to stop pushing updates to a peer whose send queue is nearly full. Reschedules itself until the
    /// queue has drained, and then unblocks the node.
    pub(super) fn check_blocked(&mut self, node: usize, to: usize) {
        let Some(replica_id) = self.replica_ids[to] else {
            return;
        };
        if !self.network.is_up(node, to) || !self.network.is_blocked(node, to) {
            return;
        }

        if self.slots[node].blocked.insert(replica_id) {
            self.increment_counter("blocked");
            self.handle(node, Input::Link(Link::Blocked(replica_id)));
        }

        match self.network.unblock(node, to, self.now_us) {
            Ok(()) => self.unblock(node, replica_id),
            Err(wait_us) => self.schedule_after(wait_us, Event::CheckBlocked { node, to }),
        }
    }

    /// Tells a node that it may push updates to a peer again, if it was blocked.
    pub(super) fn unblock(&mut self, node: usize, replica_id: ReplicaId) {
        if self.slots[node].blocked.remove(&replica_id) {
            self.increment_counter("writable");
            self.handle(node, Input::Link(Link::Writable(replica_id)));
        }
    }
}

/// Returns a copy of `frame` with [`NEWER_VERSION`] in its leading version field.
fn with_newer_version(frame: &Bytes) -> Bytes {
    let mut bytes = frame.to_vec();
    bytes[..2].copy_from_slice(&NEWER_VERSION.to_le_bytes());
    Bytes::from(bytes)
}
