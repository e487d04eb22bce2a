//! A [`Round`] hands out the workers' free capacity to queued requests, in fair queue order.
//!
//! Every gateway runs rounds over the tickets of all gateways, but starts only its own requests. It leaves the capacity
//! that falls to a peer's ticket unused. The gateways thus share the workers without a leader or a lock (I16).
//!
//! A round runs under the scheduler's lock, so its work is bounded whatever the length of the queue. Capacity that it
//! does not get to is handed out in the next one.

use std::collections::BTreeSet;

use covey_crdt::mutant;
use covey_crdt::table::Set;

use super::Queue;
use super::fair_queue::{Group, Ticket, TicketId};
use crate::workers::WorkerNo;

/// The most tickets that a round passes over in fair queue order, and the most groups that it visits afterwards.
const PASSED_MAX: usize = 256;
/// The most requests that a round starts, and the most that may decline their worker in one of its three stages.
const STARTS_MAX: usize = 256;
const DECLINES_MAX: usize = 32;
/// The most pairs of a ticket and a worker that one stage examines.
const STEPS_MAX: usize = 16_384;

/// The free capacity of one worker. The field order makes all gateways prefer the same worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Opening {
    /// The tokens that fit into the KV cache without evicting live conversations. Negative if it is overfull.
    pub(crate) headroom: i64,
    pub(crate) id_hash: u64,
    pub(crate) worker: WorkerNo,
    pub(crate) slots: u32,
}

/// What a round needs to know about the requests behind the tickets.
pub(crate) trait Requests {
    /// Returns a test for the workers that the tickets of a group wait for.
    fn group_filter(&self, group: Group) -> impl Fn(WorkerNo) -> bool;

    /// Returns a test for the workers that one of this gateway's requests can use right now.
    fn request_filter(&self, ticket: &Ticket) -> impl Fn(WorkerNo) -> bool;

    /// Returns whether one of this gateway's requests has waited so long that it may start without headroom.
    fn is_starving(&self, ticket: &Ticket) -> bool;

    /// Offers a worker to one of this gateway's requests. Returns the worker on which the request has started, which can
    /// be a better one, or `None` if it keeps waiting.
    fn offer(&mut self, ticket: &Ticket, worker: WorkerNo) -> Option<WorkerNo>;
}

/// What a round has assigned.
#[derive(Debug, Default)]
pub(crate) struct Assigned {
    /// The tickets that were offered a worker, including those of peers.
    pub(super) tickets: Set<TicketId>,
    pub(super) starts: usize,
    /// Whether the first request that needed headroom has started at this gateway.
    pub(super) has_moved: bool,
}

/// The state of one round.
pub(crate) struct Round<'a, R> {
    queue: &'a Queue,
    requests: &'a mut R,
    open: BTreeSet<Opening>,
    /// The workers whose headroom is being saved up for a large prompt. Their slots remain available.
    earmarked: BTreeSet<Opening>,
    /// The groups that can use none of the remaining workers.
    exhausted: BTreeSet<Group>,
    /// Whether no ticket that needs headroom has been matched with a worker yet.
    is_first_for_headroom: bool,
    /// Whether a ticket has been left without headroom.
    has_passed_for_headroom: bool,
    assigned: Assigned,
    declines: usize,
    steps: usize,
}

impl<'a, R: Requests> Round<'a, R> {
    pub(crate) fn new(
        queue: &'a Queue,
        openings: impl IntoIterator<Item = Opening>,
        requests: &'a mut R,
    ) -> Self {
        Self {
            queue,
            requests,
            open: openings
                .into_iter()
                .filter(|opening| opening.slots > 0)
                .collect(),
            earmarked: BTreeSet::new(),
            exhausted: BTreeSet::new(),
            is_first_for_headroom: true,
            has_passed_for_headroom: false,
            assigned: Assigned::default(),
            declines: 0,
            steps: 0,
        }
    }

    /// Runs the round. `sample` are tickets from anywhere in the queue, which get the capacity that nobody else can use.
    pub(crate) fn run(self, sample: &[Ticket]) -> Assigned {
        let tickets = self.queue.all.in_order();
        self.serve_in_order(tickets, sample)
    }

    /// Runs a round whose openings have unknown headroom. It stops at the first ticket that needs some, so that later
    /// tickets cannot take that ticket's slot.
    pub(crate) fn run_for_slots(self) -> Assigned {
        let tickets = self
            .queue
            .all
            .in_order()
            .take_while(|ticket| ticket.tokens == 0);
        self.serve_in_order(tickets, &[])
    }

    fn serve_in_order(
        mut self,
        tickets: impl Iterator<Item = &'a Ticket>,
        sample: &[Ticket],
    ) -> Assigned {
        let mut passed = 0;
        for ticket in tickets {
            if !self.serve(ticket) {
                passed += 1;
            }

            if self.is_over() {
                break;
            }
            if passed == PASSED_MAX || self.is_stage_over() {
                self.serve_behind_blocked_front(sample);
                break;
            }
        }
        self.assigned
    }

    /// Avoids head-of-line blocking when the front of the queue cannot use the free workers. Jumps to the first tickets
    /// of each group, and then to `sample`.
    fn serve_behind_blocked_front(&mut self, sample: &[Ticket]) {
        let all = &self.queue.all;
        let openings = self.open.iter().chain(&self.earmarked);
        let bound_groups = openings.flat_map(|opening| all.groups(Some(opening.id_hash)));

        let mut groups: Vec<_> = bound_groups
            .chain(all.groups(None))
            .take(PASSED_MAX)
            .collect();
        groups.sort_by_key(|(_, tickets)| tickets.first());

        self.start_stage();
        for (_, tickets) in groups {
            for ticket in tickets {
                if !self.serve(ticket) {
                    break;
                }
            }
        }

        // The newest tickets go first, because the older ones were probably blocked in earlier rounds too.
        let mut sample = sample.to_vec();
        sample.sort_by_key(|ticket| ticket.since);

        self.start_stage();
        for ticket in sample.iter().rev() {
            self.serve(ticket);
        }
    }

    /// Gives the next stage a work budget of its own, so that blocked tickets cannot use up the whole round.
    const fn start_stage(&mut self) {
        self.declines = 0;
        self.steps = 0;
    }

    const fn is_stage_over(&self) -> bool {
        self.declines >= DECLINES_MAX || self.steps >= STEPS_MAX
    }

    fn is_over(&self) -> bool {
        let has_wanted_slots =
            !self.earmarked.is_empty() && self.queue.all.needing_only_a_slot() > 0;

        (self.open.is_empty() && !has_wanted_slots) || self.assigned.starts >= STARTS_MAX
    }

    /// Tries to assign a worker to a ticket. Returns `false` if the ticket is passed over.
    fn serve(&mut self, ticket: &Ticket) -> bool {
        if self.is_over() || self.is_stage_over() {
            return false;
        }
        if self.assigned.tickets.contains(&ticket.id) {
            return true;
        }
        let Some(opening) = self.find_opening(ticket) else {
            return false;
        };

        if ticket.tokens > 0 && !self.may_take_headroom(ticket, opening) {
            // Without this, a stream of small prompts would starve a large one.
            self.open.remove(&opening);
            self.earmarked.insert(opening);
            self.has_passed_for_headroom = true;
            return false;
        }

        self.assigned.tickets.insert(ticket.id);
        if !self.queue.is_own(ticket) {
            self.take(opening, ticket.tokens);
        } else if let Some(worker) = self.requests.offer(ticket, opening.worker) {
            self.on_started(ticket, opening, worker);
        } else {
            self.declines += 1;
        }
        true
    }

    fn may_take_headroom(&mut self, ticket: &Ticket, opening: Opening) -> bool {
        let is_first = std::mem::take(&mut self.is_first_for_headroom);

        // Only a request's own gateway decides that it is starving, because the gateways' speed estimates differ.
        opening.headroom >= ticket.tokens.into()
            || (is_first && self.queue.is_own(ticket) && self.requests.is_starving(ticket))
    }

    /// Returns the usable worker with the most headroom. A ticket that needs only a slot gets the one with the least.
    fn find_opening(&mut self, ticket: &Ticket) -> Option<Opening> {
        let group = ticket.group();
        if self.exhausted.contains(&group) {
            return None;
        }

        let group_can_use = self.requests.group_filter(group);
        let request_can_use = self
            .queue
            .is_own(ticket)
            .then(|| self.requests.request_filter(ticket));
        let peer_workers = self.queue.peer_workers(ticket);

        let mut suits_group = false;
        let is_usable = |opening: &&Opening| {
            self.steps += 1;
            if !group_can_use(opening.worker) {
                return false;
            }

            suits_group = true;
            match &request_can_use {
                Some(can_use) => can_use(opening.worker),
                None if mutant::is_active("peers-use-every-worker") => true,
                None => peer_workers.is_some_and(|workers| workers.contains(opening.id_hash)),
            }
        };
        let found = if group.needs_headroom {
            self.open.iter().rfind(is_usable)
        } else {
            self.open.iter().chain(&self.earmarked).find(is_usable)
        };

        if !suits_group {
            self.exhausted.insert(group);
        }
        found.copied()
    }

    fn on_started(&mut self, ticket: &Ticket, offered: Opening, worker: WorkerNo) {
        self.assigned.starts += 1;
        self.assigned.has_moved |= ticket.tokens > 0 && !self.has_passed_for_headroom;

        if worker == offered.worker {
            return self.take(offered, ticket.tokens);
        }

        self.steps += self.open.len() + self.earmarked.len();
        let mut openings = self.open.iter().chain(&self.earmarked);
        if let Some(&opening) = openings.find(|opening| opening.worker == worker) {
            self.take(opening, ticket.tokens);
        }
    }

    /// Deducts one slot and some headroom from an opening.
    fn take(&mut self, opening: Opening, tokens: u32) {
        let openings = if self.open.contains(&opening) {
            &mut self.open
        } else {
            &mut self.earmarked
        };
        openings.remove(&opening);

        if opening.slots > 1 {
            openings.insert(Opening {
                headroom: opening.headroom.saturating_sub(tokens.into()),
                slots: opening.slots - 1,
                ..opening
            });
        }
    }
}
