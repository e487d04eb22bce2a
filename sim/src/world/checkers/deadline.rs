//! [`Deadline`]: once faults stop, the mesh converges within a bounded time (I10).
//!
//! The bound is the sum of all timeouts and transfers that can occur in sequence in the worst case, and grows with the repair
//! work that turns out to be needed. A *repair session* is an anti-entropy transfer, in which a gateway fetches missing state
//! from a peer called the *donor*.

use covey_crdt::id::ReplicaId;
use covey_mesh::limits::{
    ALL_JOINING_WAIT, EXCHANGE_PERIOD, JOIN_ALONE_AFTER, PERMIT_RETRY_DELAY, REPAIR_TIMEOUT,
    SETTLE_TIME, STUCK_AFTER, TAKEOVER_DELAY,
};
use covey_mesh::node::Node;
use covey_mesh::time::millis;

use crate::check::invariants::Violation;
use crate::scenario::{Defect, Plan};
use crate::world::hosts::{Host, running};
use crate::world::links::Links;
use crate::world::timeline::Timeline;

/// The time for both ends to notice that a link is down.
const LINKS_DOWN_MS: u64 = 6_000;
/// The time to wait for the next connection attempt and complete its handshake.
const RECONNECT_MS: u64 = 1_500;

/// The base convergence bound, excluding state transfer. Allows for broken links to reconnect, a gateway to join, a
/// repair session to time out, and replicas to give up twice on operations that were lost (rule P6).
pub const CONVERGE_MS: u64 = LINKS_DOWN_MS
    + RECONNECT_MS
    + millis(JOIN_ALONE_AFTER)
    + millis(ALL_JOINING_WAIT)
    + millis(REPAIR_TIMEOUT)
    + millis(PERMIT_RETRY_DELAY)
    + 2 * millis(STUCK_AFTER)
    + 4 * millis(EXCHANGE_PERIOD);

/// Extra time when KV events are enabled. Allows for subscriber roles to settle, a handoff and replays to fail, and a
/// standby subscriber to take over.
const FEEDS_MS: u64 = 2 * millis(SETTLE_TIME) + millis(TAKEOVER_DELAY) + 20_000;

/// The worst-case number of consecutive repair sessions: two that complete, each after an aborted one.
const SESSIONS: u64 = 4;

// Approximate encoded sizes, for estimating how long a repair session takes.
const SEGMENT_BYTES: u64 = 48;
const RECORD_BYTES: u64 = 64;
const BLOCK_BYTES: u64 = 8;

/// The time that the mesh may take to converge.
pub(crate) struct Deadline {
    /// Counts from the end of the fault phase.
    pub(crate) bound_ms: u64,
    /// Whether the bound includes the spreading of the effects of lost operations.
    allows_propagation: bool,
    /// Whether the bound includes a repair from a permanently slow gateway.
    allows_slow_donor: bool,
}

impl Deadline {
    /// Starts with the part of the bound that is known before the run.
    pub(crate) fn new(plan: &Plan) -> Self {
        let defect_delays_ms = plan.broken.iter().filter_map(|broken| match broken.defect {
            // A stalled donor is abandoned after the session timeout, and each stall can outlast that timeout.
            Defect::Slow { for_ms, .. } => Some(for_ms + millis(REPAIR_TIMEOUT)),
            Defect::Dead
            | Defect::Isolated
            | Defect::NoInbound
            | Defect::NoOutbound
            | Defect::Clock { .. } => None,
        });
        let feeds_ms = if plan.feeds.is_some() { FEEDS_MS } else { 0 };

        Self {
            bound_ms: CONVERGE_MS + defect_delays_ms.max().unwrap_or(0) + feeds_ms,
            allows_propagation: false,
            allows_slow_donor: false,
        }
    }

    /// Extends the bound by the repairs that the replicas may need when the recovery starts.
    pub(crate) fn allow_repairs(&mut self, plan: &Plan, hosts: &[Host], links: &Links) {
        self.bound_ms += repair_ms(plan, hosts, links);
    }

    /// Extends the bound, at most once, because operations are lost and only repair can spread their effects.
    ///
    /// Each gateway may hold different effects and runs one session at a time, so a round of sessions at most doubles the
    /// number of gateways whose state it has merged.
    pub(crate) fn allow_propagation(&mut self, timeline: &Timeline, hosts: &[Host], links: &Links) {
        if timeline.is_recovering() && !self.allows_propagation {
            self.allows_propagation = true;
            let rounds = u64::from(hosts.len().next_power_of_two().ilog2());
            self.bound_ms += rounds * session_ms(&timeline.plan, hosts, links, 0);
        }
    }

    /// Extends the bound, at most once, if `donor` is permanently slow and has operations that no healthy gateway can provide.
    pub(crate) fn allow_slow_donor(
        &mut self,
        timeline: &Timeline,
        hosts: &[Host],
        links: &Links,
        donor: ReplicaId,
    ) {
        if timeline.is_recovering()
            && !self.allows_slow_donor
            && let Some((host, node)) = running(hosts).find(|(_, node)| node.replica_id() == donor)
            && let Some(Defect::Slow { for_ms, .. }) = timeline.plan.defect(host.index)
        {
            let has_unique_ops = node.vector().replica_ids().any(|(writer, seq)| {
                let mut healthy =
                    running(hosts).filter(|(host, _)| timeline.is_healthy(host.index));
                healthy.all(|(_, other)| other.vector().seq(writer) < seq)
            });
            if has_unique_ops {
                self.allows_slow_donor = true;
                self.bound_ms += session_ms(&timeline.plan, hosts, links, for_ms);
            }
        }
    }

    /// Checks that there is still time for the gateways to resolve their `difference`.
    pub(crate) fn check(&self, timeline: &Timeline, difference: &str) -> Option<Violation> {
        let bound_ms = self.bound_ms;
        let message = format!("not converged {bound_ms} ms after the faults: {difference}");
        let is_late = timeline.now_us > timeline.faults_end_us() + bound_ms * 1_000;
        is_late.then(|| Violation::new("I10", message))
    }
}

/// Returns the worst-case duration of consecutive repair sessions.
pub(crate) fn repair_ms(plan: &Plan, hosts: &[Host], links: &Links) -> u64 {
    SESSIONS * session_ms(plan, hosts, links, 0)
}

/// Estimates how long a repair session takes to transfer the largest replica, if each reply is delayed by `stall_ms`.
fn session_ms(plan: &Plan, hosts: &[Host], links: &Links, stall_ms: u64) -> u64 {
    let replica_sizes = running(hosts).map(|(_, node)| replica_size(node));
    let (bytes, records) = replica_sizes.max().unwrap_or_default();

    let mut sizes = plan.sizes;
    if let Some(bytes_per_s) = links.network.lowest_bandwidth() {
        sizes.repair_bytes_per_s = sizes.repair_bytes_per_s.min(bytes_per_s);
    }
    let sizes = sizes.bounded();

    let round_trips =
        bytes / sizes.reply_bytes.max(1) as u64 + records / sizes.window_workers as u64 + 2;
    let round_trip_ms = links.network.longest_round_trip_ms() + stall_ms;
    round_trips * round_trip_ms + bytes * 1_000 / sizes.repair_bytes_per_s
}

/// Returns the approximate encoded bytes of a node's replica, and its number of worker records.
fn replica_size(node: &Node) -> (u64, u64) {
    let replica = node.replica();
    let holders = replica.holders();
    let segments: usize = holders
        .map(|(_, _, placed)| placed.segments(None).count())
        .sum();
    let records = replica.counts().workers + replica.counts().removed;

    let bytes = segments as u64 * SEGMENT_BYTES
        + records * RECORD_BYTES
        + replica.chains().blocks() * BLOCK_BYTES;
    (bytes, records)
}
