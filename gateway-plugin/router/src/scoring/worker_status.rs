//! Describes every listed worker for one request, for an embedding gateway that has its own routing policy.

use covey_crdt::id::WorkerId;
use covey_prompt::Request;

use super::candidates::Candidates;
use super::holders::Holder;
use super::scorer::Scorer;
use super::{Attempt, Moment};
use crate::clock::Clock;
use crate::index::IndexSnapshot;
use crate::random::mix;
use crate::workers::{Ineligible, Needs, WorkerNo, eligibility};

/// What a routing policy needs to know about one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerStatus {
    /// The worker.
    pub worker: WorkerId,
    /// Whether the worker may get the request, or else why not. This includes the drains that were ordered at any gateway.
    pub eligibility: Result<(), Ineligible>,
    /// The prompt's tokens that the worker could reuse. See [`Holder::tokens`].
    pub reusable_tokens: u64,
    /// The requests that all connected gateways have in flight at the worker.
    pub requests: u32,
    /// The uncached prompt tokens of those requests that have no first token yet.
    pub queued_tokens: u64,
}

/// Returns the current state of every listed worker. `holders` are those of the `request`, longest prefix first.
pub(crate) fn find_statuses(
    scorer: &Scorer,
    clock: &Clock,
    request: &Request,
    holders: &[Holder],
) -> Vec<WorkerStatus> {
    // Load the index before the fleet, so that the worker numbers in the index have not been reused.
    let index = scorer.link.index_snapshot();
    let fleet = scorer.fleet.snapshot();

    let now = clock.now();
    let moment = Moment {
        now,
        random: mix(now.as_micros()),
    };
    let attempt = Attempt::default();
    let needs = fleet
        .models()
        .find(request.model.as_deref())
        .map(|model| Needs {
            // The host decides which worker has which role in a request.
            role: None,
            in_grace: holder_in_grace(clock, request, holders, &index),
            ..Candidates::needs(model, request, &attempt, moment)
        });

    let mut by_number = Vec::new();
    for holder in holders {
        let slot = holder.number.0 as usize;
        by_number.resize(by_number.len().max(slot + 1), None);
        by_number[slot] = Some(holder);
    }

    let statuses = fleet.workers().map(|worker| {
        let holder = by_number.get(worker.no().0 as usize).copied().flatten();
        let holder = holder.filter(|holder| holder.worker == *worker.id());
        let load = worker.local_load().plus(index.peer_load(worker.no()));

        WorkerStatus {
            worker: worker.id().clone(),
            eligibility: match &needs {
                Some(needs) => eligibility(worker, index.record(worker), needs),
                None => Err(Ineligible::OtherModel),
            },
            reusable_tokens: holder.map_or(0, Holder::tokens),
            requests: load.requests,
            queued_tokens: load.queued_tokens,
        }
    });
    statuses.collect()
}

/// Returns the drained worker at which the request's conversation can continue during the grace period.
fn holder_in_grace(
    clock: &Clock,
    request: &Request,
    holders: &[Holder],
    index: &IndexSnapshot,
) -> Option<WorkerNo> {
    let longest = holders.first()?.tokens();
    let deepest = holders
        .iter()
        .take_while(|holder| holder.tokens() == longest);
    super::selection::first_in_grace(clock, request, deepest.map(|holder| holder.number), index)
}
