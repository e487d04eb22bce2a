//! [`Offers`] connects a queue [round](super::queue::Round), which knows only tickets, to this gateway's requests.

use std::time::Duration;

use covey_crdt::table::Table;

use super::admission::{Admission, AdmissionState, NotStarted};
use super::context::Context;
use super::entry::Entry;
use super::grant::Grant;
use super::queue::{Group, Queue, Requests, Ticket, TicketId};
use super::rules::Position;
use super::spillover::Spillover;
use crate::clock::micros;
use crate::config::Role;
use crate::workers::WorkerNo;

/// How long running conversations may keep a new one waiting before aging lets it in. This does not follow the queue
/// timeout, because a short timeout would then admit everything and make the caches thrash.
pub(super) const STARVATION: Duration = Duration::from_secs(150);
/// Cache hits are essential if a miss takes this many times as long as the rest of a turn.
const ESSENTIAL_MISS_COST: f64 = 1.7;
/// How steeply a long wait outweighs cache hits that are not essential.
const AGING_EXPONENT: f64 = 2.5;
/// The number of workers from which the worth of cache hits is estimated.
const SAMPLED_WORKERS: usize = 16;

/// Answers a round's questions, and collects what came of its offers.
pub(super) struct Offers<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) queue: &'a Queue,
    pub(super) entries: &'a Table<TicketId, Box<Entry>>,
    pub(super) spillover: Spillover<'a>,
    pub(super) state: &'a mut AdmissionState,
    /// The role of the workers that provide headroom in this round.
    pub(super) cache_role: Role,
    /// The results by ticket ID. The scheduler applies them afterwards, because the round is reading the queue.
    pub(super) results: Vec<(TicketId, Result<Grant, NotStarted>)>,
}

impl Offers<'_> {
    /// Starts a request before its turn if it has become cheap, or if most of its prompt has been cached meanwhile.
    pub(super) fn recheck(&mut self, ticket: &Ticket) {
        let position = Position::Waiting {
            tokens: ticket.tokens,
        };
        if let Some(Ok(grant)) = self.try_start(ticket, position) {
            self.results.push((ticket.id, Ok(grant)));
        }
    }

    /// Returns `None` if the request's model has left the pool.
    fn try_start(
        &mut self,
        ticket: &Ticket,
        position: Position,
    ) -> Option<Result<Grant, NotStarted>> {
        let now = self.context.now;
        let entry = &self.entries[&ticket.id];
        let admission = Admission {
            context: self.context,
            queue: self.queue,
            state: self.state,
            request: &entry.submission.request,
            model: self.context.model(entry.submission.model())?,
            position,
            affinity_waited: entry.affinity_waited(now),
        };
        Some(admission.try_start(&entry.submission, &entry.attempt(now)))
    }
}

impl Requests for Offers<'_> {
    fn group_filter(&self, group: Group) -> impl Fn(WorkerNo) -> bool {
        move |worker| {
            let worker = self.context.fleet.worker(worker);
            worker.is_some_and(|worker| self.context.is_awaited_by(group, worker, self.cache_role))
        }
    }

    fn request_filter(&self, ticket: &Ticket) -> impl Fn(WorkerNo) -> bool {
        let entry = &self.entries[&ticket.id];
        let can_use = self.spillover.queued_filter(*ticket, entry);
        let has_allowance = self.state.allowances.permit(ticket);

        move |worker| {
            let worker = self.context.fleet.worker(worker);
            has_allowance && worker.is_some_and(|worker| can_use(worker))
        }
    }

    fn is_starving(&self, ticket: &Ticket) -> bool {
        let context = self.context;
        let entry = &self.entries[&ticket.id];
        let age = self.queue.age(ticket, context.now_with_mesh_time());

        // With a short queue timeout, no single request gets old, however long the queue stands still.
        let standstill = self.queue.standstill(context.now);
        let waited = age.saturating_sub(entry.head_start).max(standstill);
        if waited < STARVATION {
            return false;
        }

        // Such admissions evict live conversations. The more those are worth, the more strictly they are rationed.
        // As the wait grows, only cache hits that are essential justify it.
        let worth = hit_worth(context);
        let urgency = AGING_EXPONENT * micros(waited) as f64 / micros(STARVATION) as f64;
        let interval_us =
            micros(context.eviction_interval(ticket.tokens.into())) as f64 * worth.powf(urgency);
        standstill >= STARVATION.min(Duration::from_micros(interval_us as u64))
    }

    fn offer(&mut self, ticket: &Ticket, worker: WorkerNo) -> Option<WorkerNo> {
        let position = Position::Offered {
            worker,
            has_headroom: ticket.tokens > 0,
        };
        let result = self.try_start(ticket, position)?;

        if let Ok(grant) = &result {
            let request = &self.entries[&ticket.id].submission.request;
            self.state.allowances.spend(*ticket, request, grant);
        }

        // Headroom is taken from the prefill worker, if there is one.
        let started_on = result.as_ref().ok().map(|grant| match &grant.prefill {
            Some(prefill) if ticket.tokens > 0 => prefill.worker.no(),
            Some(_) | None => grant.worker.no(),
        });
        self.results.push((ticket.id, result));
        started_on
    }
}

/// Returns how much the pool's throughput depends on cache hits, from 0 to 1.
fn hit_worth(context: &Context<'_>) -> f64 {
    let mut miss_cost = 0.0;
    let mut count = 0;
    for worker in context
        .healthy_workers(context.pool.cache_role)
        .take(SAMPLED_WORKERS)
    {
        miss_cost += worker.learned.kv_control().relative_miss_cost();
        count += 1;
    }
    (miss_cost / f64::from(count.max(1)) / ESSENTIAL_MISS_COST).min(1.0)
}
