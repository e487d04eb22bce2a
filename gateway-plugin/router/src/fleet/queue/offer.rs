//! [`Offer`]: the free slots and the room in the caches of a pool, and which waiting requests get them.
//!
//! The assignment is pure. Each gateway computes it for the requests of all gateways, and admits only its own. So no
//! two of them fill the same room, without a leader or a lock.

use std::collections::BTreeSet;

use super::lines::{Lines, Ticket};
use crate::fleet::worker::WorkerNo;

/// Requests without room after which the others get slots by their waiting time alone. It bounds the work of a tick.
const PASSED_MAX: usize = 256;

/// What one worker can take. The order of the fields makes all gateways prefer the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Room {
    /// Tokens that fit into its cache without evicting live conversations; negative if it is overfull.
    pub(crate) tokens: i64,
    pub(crate) id_hash: u64,
    pub(crate) worker: WorkerNo,
    pub(crate) slots: u32,
}

/// When the first request gets in although there is no room, so that conversations take turns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turns {
    /// Time that it must have waited.
    pub(crate) after_us: u64,
    /// Time for which the queue must have stood still, for each of its tokens. It bounds the cost of all turns.
    pub(crate) us_per_token: f64,
}

/// What the workers of a pool can take now.
#[derive(Debug)]
pub(crate) struct Offer {
    pub(crate) rooms: Vec<Room>,
    /// `None` if the caches were not looked at. Requests are then admitted until the first one needs room.
    pub(crate) turns: Option<Turns>,
}

/// A request that can go to a worker.
pub(super) struct Assignment {
    pub(super) ticket: Ticket,
    pub(super) worker: WorkerNo,
    /// Whether no request before it is left without room.
    pub(super) is_in_order: bool,
}

impl Offer {
    /// Assigns workers to the first requests. `has_turn` tells whether a request gets in without room.
    pub(super) fn assign(
        self,
        lines: &Lines,
        has_turn: impl Fn(&Ticket) -> bool,
    ) -> Vec<Assignment> {
        let mut open: BTreeSet<Room> = self
            .rooms
            .into_iter()
            .filter(|room| room.slots > 0)
            .collect();
        let (mut reserved, mut assigned) = (BTreeSet::new(), Vec::new());
        let (mut passed, mut is_first) = (0, true);
        // A request that needs no room leaves the slots of the largest rooms to those that do.
        let take_slot =
            |rooms: &mut BTreeSet<Room>| rooms.pop_first().map(|room| take(rooms, room, 0));
        for &ticket in lines.in_order() {
            let worker = if ticket.tokens == 0 {
                take_slot(&mut open).or_else(|| take_slot(&mut reserved))
            } else if self.turns.is_none() {
                return assigned;
            } else {
                let has_turn = std::mem::take(&mut is_first) && has_turn(&ticket);
                match open.pop_last() {
                    Some(room) if room.tokens >= ticket.tokens.into() || has_turn => {
                        Some(take(&mut open, room, ticket.tokens))
                    }
                    // It reserves the largest room, and later requests use the other workers.
                    largest => {
                        reserved.extend(largest);
                        passed += 1;
                        None
                    }
                }
            };
            assigned.extend(worker.map(|worker| Assignment {
                ticket,
                worker,
                is_in_order: passed == 0,
            }));
            if open.is_empty() && (reserved.is_empty() || lines.slot_only().is_empty()) {
                return assigned;
            }
            if open.is_empty() && passed >= PASSED_MAX {
                break;
            }
        }
        let served: BTreeSet<u64> = assigned.iter().map(|it| it.ticket.id).collect();
        let rest = lines
            .slot_only()
            .iter()
            .filter(|it| !served.contains(&it.id));
        assigned.extend(rest.map_while(|&ticket| {
            Some(Assignment {
                ticket,
                worker: take_slot(&mut reserved)?,
                is_in_order: false,
            })
        }));
        assigned
    }
}

/// Takes a slot and tokens of a room, and puts the rest into `rooms`.
fn take(rooms: &mut BTreeSet<Room>, room: Room, tokens: u32) -> WorkerNo {
    let rest = Room {
        tokens: room.tokens.saturating_sub(tokens.into()),
        slots: room.slots - 1,
        ..room
    };
    rooms.extend((rest.slots > 0).then_some(rest));
    room.worker
}
