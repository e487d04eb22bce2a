//! I18: every attempt holds one reservation, a lone gateway stays within the concurrency limit that follows from stated
//! slots, and a queued request keeps its place during a short outage.

use std::time::Duration;

use covey_router::{OUTAGE_GRACE, concurrency_limit};

use super::Violation;

/// Checks that gateway `name` has neither leaked a reservation nor started an attempt without one.
pub(crate) fn check_held(
    name: &str,
    worker: usize,
    reservations: usize,
    attempts: usize,
) -> Option<Violation> {
    let message = format_args!(
        "{name} holds {reservations} reservations on w{worker} for {attempts} attempts"
    );
    Violation::unless(reservations == attempts, "I18", message)
}

/// Checks that a lone gateway may have this many `attempts` on a worker that states its `slots`.
pub(crate) fn check_limit(worker: usize, slots: u32, attempts: usize) -> Option<Violation> {
    let limit = concurrency_limit(slots);
    let message =
        format_args!("w{worker} has {attempts} attempts, but its concurrency limit is {limit}");
    Violation::unless(attempts <= limit as usize, "I18", message)
}

/// Checks that gateway `name` may reject a queued request for lack of workers, after the request has `waited` so long.
pub(crate) fn check_dropped(name: &str, waited: Duration) -> Option<Violation> {
    let message =
        format_args!("{name} dropped a queued request after {waited:.1?} because of an outage");
    Violation::unless(waited >= OUTAGE_GRACE, "I18", message)
}
