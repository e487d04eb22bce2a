//! [`Allowances`] limit the work that each tenant may start between two ticks.
//!
//! The queue's order is updated only once per tick. Without a limit, the first tenant would take all slots that become free
//! at once. If its requests are large, it would then get none for a long time (I14).

use covey_crdt::table::Table;
use covey_prompt::Request;

use super::context::Context;
use super::grant::Grant;
use super::queue::{CREDIT, HEAD_LEN, Queue, Ticket};
use crate::tenants::WORK_DECAY_S;

/// The weighted tokens that are left for the keys and tenants at the front of the queue. The others have no limit.
#[derive(Debug, Default)]
pub(super) struct Allowances(Table<u64, f64>);

impl Allowances {
    /// Allows each tenant to catch up with its heaviest rival, and to pass it by what the rival uses within [`CREDIT`].
    /// That is far more than one tick's work, unless the tenant's requests are much larger than the rival's.
    pub(super) fn new(queue: &Queue, context: &Context<'_>) -> Self {
        let mut by_id = Table::default();

        for ticket in queue.own().in_order().take(HEAD_LEN) {
            for id in [ticket.key, ticket.tenant] {
                if by_id.contains_key(&id) {
                    continue;
                }
                let Some((virtual_time, rival)) = queue.all().heaviest_rival(ticket.key, id) else {
                    continue;
                };

                let now = context.now_with_mesh_time();
                let gap = queue.usage_until(virtual_time, id, context.usage(id), now);
                let credit = context.usage(rival) * CREDIT.as_secs_f64() / WORK_DECAY_S;
                by_id.insert(id, gap + credit);
            }
        }
        Self(by_id)
    }

    /// Returns whether a ticket's key and tenant may both start another request.
    pub(super) fn permit(&self, ticket: &Ticket) -> bool {
        let has_some_left = |id| self.0.get(id).is_none_or(|left| *left > 0.0);
        has_some_left(&ticket.key) && has_some_left(&ticket.tenant)
    }

    /// Deducts the estimated work of a request that has got a worker.
    pub(super) fn spend(&mut self, request: &Request, grant: &Grant) {
        if self.0.is_empty() {
            return;
        }

        let prefill = grant.prefill.as_deref().unwrap_or(grant);
        let reservation = prefill.reservation.as_ref();
        let prompt_tokens = reservation.map_or(0, |reservation| reservation.uncached_tokens);
        let usual_tokens = grant.pool.state.output_tokens().unwrap_or(0);
        let output_tokens = request.expected_output_tokens().min(usual_tokens);
        let tenant = request.tenant;
        let work = prompt_tokens.saturating_add(output_tokens) as f64 / tenant.weight;

        for id in std::iter::once(tenant.id).chain(tenant.named_id) {
            if let Some(left) = self.0.get_mut(&id) {
                *left -= work;
                // The next request is probably as large as this one.
                if *left < work {
                    *left = 0.0;
                }
            }
        }
    }
}
