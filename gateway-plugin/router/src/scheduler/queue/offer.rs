//! [`Offer`]: the free slots and the room in the caches of a pool, and which waiting requests get them.
//!
//! The assignment is pure. Each gateway computes it for the requests of all gateways, and admits only its own. So no
//! two of them fill the same room, without a leader or a lock.

use std::collections::BTreeSet;

use super::lines::{FairQueue, Ticket};
use crate::workers::WorkerNo;

/// Requests without room after which the others get slots by their waiting time alone. It bounds the work of a tick.
const PASSED_MAX: usize = 256;

/// What one worker can take. The order of the fields makes all gateways prefer the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Headroom {
    /// Tokens that fit into its cache without evicting live conversations; negative if it is overfull.
    pub(crate) tokens: i64,
    pub(crate) id_hash: u64,
    pub(crate) worker: WorkerNo,
    pub(crate) slots: u32,
}

/// When the first request gets in although there is no room, so that conversations take turns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Aging {
    /// Time that it must have waited.
    pub(crate) after_us: u64,
    /// Time for which the queue must have stood still, for each of its tokens. It bounds the cost of all turns.
    pub(crate) us_per_token: f64,
}

/// What the workers of a pool can take now.
pub(crate) struct Offer<'a> {
    pub(crate) rooms: Vec<Headroom>,
    /// Returns whether a worker is in the scope of a request.
    pub(crate) is_in_scope: &'a dyn Fn(u32, WorkerNo) -> bool,
    /// `None` if the caches were not looked at. Requests are then admitted until the first one needs room.
    pub(crate) turns: Option<Aging>,
}

/// A request that can go to a worker.
pub(super) struct Assignment {
    pub(super) ticket: Ticket,
    pub(super) worker: WorkerNo,
    /// Whether no request before it is left without room.
    pub(super) is_in_order: bool,
}

impl Offer<'_> {
    /// Assigns workers to the first requests. `has_turn` tells whether a request gets in without room.
    pub(super) fn assign(
        self,
        lines: &FairQueue,
        has_turn: impl Fn(&Ticket) -> bool,
    ) -> Vec<Assignment> {
        let mut open: BTreeSet<Headroom> = self
            .rooms
            .into_iter()
            .filter(|room| room.slots > 0)
            .collect();
        let (mut reserved, mut assigned) = (BTreeSet::new(), Vec::new());
        let (mut passed, mut is_first) = (0, true);
        // A request that needs no room leaves the slots of the largest rooms to those that do.
        let take_slot = |rooms: &mut BTreeSet<Headroom>, scope| {
            let smallest = *rooms
                .iter()
                .find(|it| (self.is_in_scope)(scope, it.worker))?;
            Some(take(rooms, smallest, 0))
        };
        // The scopes whose workers are all taken. Without it, each of their requests would visit all others.
        let mut closed = BTreeSet::new();
        for (nth, &ticket) in lines.in_order().enumerate() {
            let need = ticket.need();
            let worker = if self.turns.is_none()
                && (ticket.tokens > 0 || nth > assigned.len() + PASSED_MAX)
            {
                return assigned;
            } else if closed.contains(&need) {
                passed += 1;
                None
            } else if ticket.tokens == 0 {
                let worker = take_slot(&mut open, ticket.scope)
                    .or_else(|| take_slot(&mut reserved, ticket.scope));
                closed.extend(worker.is_none().then_some(need));
                worker
            } else {
                let largest = open
                    .iter()
                    .rfind(|it| (self.is_in_scope)(ticket.scope, it.worker))
                    .copied();
                let has_turn =
                    largest.is_some() && std::mem::take(&mut is_first) && has_turn(&ticket);
                match largest {
                    Some(room) if room.tokens >= ticket.tokens.into() || has_turn => {
                        Some(take(&mut open, room, ticket.tokens))
                    }
                    // It reserves the largest room, and later requests use the other workers.
                    largest => {
                        reserved.extend(largest.and_then(|it| open.take(&it)));
                        closed.extend(largest.is_none().then_some(need));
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
        assigned.extend(rest.take(PASSED_MAX).filter_map(|&ticket| {
            Some(Assignment {
                ticket,
                worker: take_slot(&mut reserved, ticket.scope)?,
                is_in_order: false,
            })
        }));
        assigned
    }
}

/// Takes a slot and tokens of one of `rooms`.
fn take(rooms: &mut BTreeSet<Headroom>, room: Headroom, tokens: u32) -> WorkerNo {
    rooms.remove(&room);
    let rest = Headroom {
        tokens: room.tokens.saturating_sub(tokens.into()),
        slots: room.slots - 1,
        ..room
    };
    rooms.extend((rest.slots > 0).then_some(rest));
    room.worker
}
