//! Computes the deadline for invariant I10: once faults stop, the mesh converges within a bounded time.
//!
//! The bound is the sum of all timeouts and transfers that can occur in sequence in the worst case. A repair session is
//! an anti-entropy transfer, in which a gateway fetches missing state from a peer called the donor.

use covey_mesh::limits::{
    ALL_JOINING_WAIT, EXCHANGE_PERIOD, JOIN_ALONE_AFTER, PERMIT_RETRY_DELAY, REPAIR_TIMEOUT,
    SETTLE_TIME, STUCK_AFTER, Sizes, TAKEOVER_DELAY,
};
use covey_mesh::time::millis;

use crate::scenario::{Defect, Plan};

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

/// Returns the part of the convergence bound that is known before the run starts.
pub(super) fn initial_ms(plan: &Plan) -> u64 {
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

    CONVERGE_MS + defect_delays_ms.max().unwrap_or(0) + feeds_ms
}

/// The worst-case number of consecutive repair sessions: two that complete, each after an aborted one.
pub(super) const SESSIONS: u64 = 4;

/// Returns how many extra sessions it takes to spread the effects of operations that are no longer in any log.
///
/// Each gateway may hold different effects and runs one session at a time, so a round of sessions at most doubles the
/// number of gateways whose state it has merged.
pub(super) fn propagation_sessions(gateways: usize) -> u64 {
    gateways.next_power_of_two().ilog2().into()
}

/// Estimates the duration of a repair session that transfers `bytes` bytes in `records` worker records.
pub(super) fn session_ms(bytes: u64, records: u64, sizes: &Sizes, round_trip_ms: u64) -> u64 {
    let sizes = sizes.bounded();
    let reply_bytes = sizes.reply_bytes.max(1) as u64;
    let window = sizes.window_workers as u64;

    let round_trips = bytes / reply_bytes + records / window + 2;
    round_trips * round_trip_ms + bytes * 1_000 / sizes.repair_bytes_per_s
}
