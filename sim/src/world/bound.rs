//! The time within which the mesh must converge after the faults (I10): the sum of the steps that can follow each
//! other.

use covey_mesh::limits::{
    ALL_JOINING_MS, ALONE_MS, EXCHANGE_MS, PERMIT_RETRY_MS, SESSION_MS, SETTLE_MS, STUCK_MS, Sizes,
    TAKEOVER_MS,
};

use crate::scenario::{Defect, Plan};

/// Both sides notice that a link is down, in milliseconds.
const LINKS_DOWN_MS: u64 = 6_000;
/// Time between two connection attempts and a handshake in milliseconds.
const RECONNECT_MS: u64 = 1_500;

/// Time without the transfer of state: broken links are replaced, a gateway joins, a repair session times out, and
/// replicas stop waiting for lost ops twice (P6).
pub const CONVERGE_MS: u64 = LINKS_DOWN_MS
    + RECONNECT_MS
    + ALONE_MS
    + ALL_JOINING_MS
    + SESSION_MS
    + PERMIT_RETRY_MS
    + 2 * STUCK_MS
    + 4 * EXCHANGE_MS;

/// Additional time with engine events: owners settle, a transfer fails, replays fail, and a standby publishes.
const FEEDS_MS: u64 = 2 * SETTLE_MS + TAKEOVER_MS + 20_000;

/// Returns the part that depends on the plan alone.
pub(super) fn of_plan(plan: &Plan) -> u64 {
    // A donor that stops is given up after the session timeout, and every stop can last longer than that.
    let slow = plan.broken.iter().filter_map(|broken| match broken.defect {
        Defect::Slow { for_ms, .. } => Some(for_ms + SESSION_MS),
        // Alone, a gateway cannot know that its clock is ahead. The others hold its ops until their clocks reach the
        // timestamps.
        Defect::Clock { ms } => u64::try_from(ms).ok(),
        Defect::Dead | Defect::Isolated | Defect::NoInbound | Defect::NoOutbound => None,
    });
    CONVERGE_MS + slow.max().unwrap_or(0) + if plan.feeds.is_some() { FEEDS_MS } else { 0 }
}

/// Repair sessions that can follow each other: one that is aborted and one that is completed, twice.
pub(super) const SESSIONS: u64 = 4;

/// Returns the further sessions that spread the effects of lost ops, which no log has. Each gateway can hold different
/// ones and runs one session at a time, so a round of sessions at most doubles the gateways whose state it has.
pub(super) fn spreading_sessions(gateways: usize) -> u64 {
    gateways.next_power_of_two().ilog2().into()
}

/// Returns the time of one repair session over a state of this size.
pub(super) fn of_session(bytes: u64, records: u64, sizes: &Sizes, round_trip_ms: u64) -> u64 {
    let sizes = sizes.bounded();
    let (reply_bytes, window) = (sizes.reply_bytes.max(1) as u64, sizes.window_workers as u64);
    let trips = bytes / reply_bytes + records / window + 2;
    trips * round_trip_ms + bytes * 1_000 / sizes.repair_bytes_per_s
}
