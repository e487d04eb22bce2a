//! [`Allowances`] limit the work that each tenant may start between two ticks.
//!
//! The queue's order is updated only once per tick. Without a limit, the first tenant would take all slots that become free
//! at once. If its requests are large, it would then get none for a long time (I14).

use covey_crdt::table::Table;
use covey_prompt::Request;

use super::context::Context;
use super::grant::Grant;
use super::queue::{CREDIT, HEAD_LEN, Queue, Ticket, TicketId};
use crate::tenants::WORK_DECAY_S;

/// The allowances of the keys and tenants at the front of the queue. The others have no limit.
#[derive(Debug, Default)]
pub(super) struct Allowances {
    /// The weighted tokens that are left, by the ID of the key or the tenant.
    left: Table<u64, f64>,
    /// The started requests that may not have been charged to their tenant's usage yet.
    starts: Vec<Start>,
}

#[derive(Clone, Copy, Debug)]
struct Start {
    ticket: Ticket,
    /// The estimated work, in weighted tokens.
    work: f64,
}

impl Allowances {
    /// Allows each tenant to catch up with the heaviest one that waits, and to pass it by what that one uses within
    /// [`CREDIT`]. That is far more than one tick's work, unless requests are large compared with the usage.
    pub(super) fn renew(
        &mut self,
        queue: &Queue,
        context: &Context<'_>,
        is_uncharged: impl Fn(TicketId) -> bool,
    ) {
        self.left.clear();
        for ticket in queue.own().in_order().take(HEAD_LEN) {
            for id in [ticket.key, ticket.tenant] {
                if !self.left.contains_key(&id)
                    && let Some((virtual_time, heaviest)) = queue.all().heaviest(ticket.key, id)
                {
                    let now = context.now_with_mesh_time();
                    let gap = queue.usage_until(virtual_time, id, context.usage(id), now);
                    let credit = context.usage(heaviest) * CREDIT.as_secs_f64() / WORK_DECAY_S;
                    self.left.insert(id, gap + credit);
                }
            }
        }

        for start in std::mem::take(&mut self.starts) {
            if is_uncharged(start.ticket.id) {
                self.deduct(start);
            }
        }
    }

    /// Returns whether a ticket's key and tenant may both start another request.
    pub(super) fn permit(&self, ticket: &Ticket) -> bool {
        let has_some_left = |id| self.left.get(id).is_none_or(|left| *left > 0.0);
        has_some_left(&ticket.key) && has_some_left(&ticket.tenant)
    }

    /// Deducts the estimated work of a request that has got a worker.
    pub(super) fn spend(&mut self, ticket: Ticket, request: &Request, grant: &Grant) {
        if self.left.is_empty() {
            return;
        }

        let prefill = grant.prefill.as_deref().unwrap_or(grant);
        let reservation = prefill.reservation.as_ref();
        let prompt_tokens = reservation.map_or(0, |reservation| reservation.uncached_tokens);
        let usual_tokens = grant.pool.state.output_tokens().unwrap_or(0);
        let output_tokens = request.expected_output_tokens().min(usual_tokens);

        let work = prompt_tokens.saturating_add(output_tokens) as f64 / request.tenant.weight;
        self.deduct(Start { ticket, work });
    }

    fn deduct(&mut self, start: Start) {
        let ticket = start.ticket;
        let named = (ticket.tenant != ticket.key).then_some(ticket.tenant);

        for id in std::iter::once(ticket.key).chain(named) {
            if let Some(left) = self.left.get_mut(&id) {
                *left -= start.work;
                // The next request is probably as large as this one.
                if *left < start.work {
                    *left = 0.0;
                }
            }
        }
        self.starts.push(start);
    }
}
