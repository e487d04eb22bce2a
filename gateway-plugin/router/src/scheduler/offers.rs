//! [`Offers`] connects a queue [round](super::queue::Round), which knows only tickets, to this gateway's requests.

use covey_crdt::table::Table;

use super::admission::{Admission, AdmissionState, NotStarted};
use super::context::Context;
use super::entry::Entry;
use super::grant::Grant;
use super::queue::{Group, Queue, Requests, Ticket};
use super::rules::Position;
use crate::workers::{Role, WorkerNo};

/// Answers a round's questions, and collects what came of its offers.
pub(super) struct Offers<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) queue: &'a Queue,
    pub(super) entries: &'a Table<u64, Box<Entry>>,
    pub(super) state: &'a mut AdmissionState,
    /// The role of the workers that provide headroom in this round.
    pub(super) cache_role: Role,
    /// The results by ticket ID. The scheduler applies them afterwards, because the round is reading the queue.
    pub(super) results: Vec<(u64, Result<Grant, NotStarted>)>,
}

impl Requests for Offers<'_> {
    fn group_filter(&self, group: Group) -> impl Fn(WorkerNo) -> bool {
        move |worker| {
            let worker = self.context.fleet.worker(worker);
            worker.is_some_and(|worker| self.context.is_awaited_by(group, worker, self.cache_role))
        }
    }

    fn request_filter(&self, ticket: &Ticket) -> impl Fn(WorkerNo) -> bool {
        let is_eligible = self.entries[&ticket.id].worker_filter(self.context);

        move |worker| {
            let worker = self.context.fleet.worker(worker);
            worker.is_some_and(|worker| {
                is_eligible(worker)
                    && self
                        .state
                        .backoffs
                        .allows(ticket.tenant, worker, self.context.now_us)
            })
        }
    }

    fn is_starving(&self, ticket: &Ticket) -> bool {
        let context = self.context;
        let limit_us = context.starvation_limit_us();
        let interval_us = context
            .eviction_interval_us(ticket.tokens.into())
            .min(limit_us);

        self.queue.age_us(ticket, context.now()) >= limit_us
            && self.queue.standstill_us(context.now_us) >= interval_us
    }

    fn offer(&mut self, ticket: &Ticket, worker: WorkerNo) -> Option<WorkerNo> {
        let now_us = self.context.now_us;
        let entry = &self.entries[&ticket.id];
        let admission = Admission {
            context: self.context,
            queue: self.queue,
            state: self.state,
            request: &entry.submission.request,
            model: self.context.model(entry.submission.model())?,
            position: Position::Offered {
                worker,
                has_headroom: ticket.tokens > 0,
            },
            affinity_waited_us: entry.affinity_waited_us(now_us),
        };
        let result = admission.try_start(&entry.submission, &entry.attempt(now_us));

        // Headroom is taken from the prefill worker, if there is one.
        let started_on = result.as_ref().ok().map(|grant| match &grant.prefill {
            Some(prefill) if ticket.tokens > 0 => prefill.worker.no(),
            Some(_) | None => grant.worker.no(),
        });
        self.results.push((ticket.id, result));
        started_on
    }
}
