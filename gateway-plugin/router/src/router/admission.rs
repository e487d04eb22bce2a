//! Admission: requests wait in the gateway while requests already wait in every engine of their pool.
//!
//! A request that waits here goes to the first worker that is free, and urgent requests overtake others. In the queue
//! of an engine, it would be bound to that engine. Each pool has its own queue, so an overloaded model does not delay
//! the others.

use std::sync::Arc;
use std::time::Duration;

use covey_prompt::{Client, Request};

use super::mesh_link::MeshLink;
use crate::config::Config;
use crate::fleet::{Needs, Pool, Roster, Worker, eligibility, sum};
use crate::shares::Limit;
use crate::worker_spec::Role;

/// Returns whether a new request has to join the queue of the pool.
pub(super) fn must_wait(pool: &Pool, roster: &Roster, link: &MeshLink, now_us: u64) -> bool {
    // New requests do not overtake those that wait.
    pool.waiting() > 0 || is_full(pool, roster, link, now_us)
}

/// Admits the next request if a worker can take it. It is called when a request ends, and when an admitted one counts
/// as load, so that the decision about the next one includes it.
pub(super) fn admit(pool: &Pool, roster: &Roster, link: &MeshLink, now_us: u64) {
    if !is_full(pool, roster, link, now_us) {
        pool.state.queue.admit_first(now_us);
    }
}

/// Returns how long a request would wait if it joined the queue now; `None` if that is not known yet.
pub(super) fn expected_wait(
    pool: &Pool,
    roster: &Roster,
    request: &Request,
    now_us: u64,
) -> Option<Duration> {
    let workers = roster.of(pool.workers());
    let in_flight = workers.map(|it| u64::from(it.own_load().requests)).sum();
    let queue = &pool.state.queue;
    let interval_us = queue.admission_interval_us(in_flight, now_us)?;
    let ahead = queue.ahead(request.client, request.priority) as u64;
    Some(Duration::from_micros(interval_us.saturating_mul(ahead)))
}

/// Returns the number of requests that can wait for one pool.
pub(super) fn places(roster: &Roster, config: &Config, client: Client) -> Limit {
    // An overloaded pool must leave room for the requests of the others.
    let parts = roster.models().pools().len().clamp(1, 2);
    Limit {
        amount: config.waiting_max.div_ceil(parts) as u64,
        is_shared: !client.is_alone,
    }
}

/// Returns whether the pool has eligible workers, and requests wait in the engines of all of them.
fn is_full(pool: &Pool, roster: &Roster, link: &MeshLink, now_us: u64) -> bool {
    let (reading, view) = (link.reading(), link.view());
    let needs = Needs {
        role: Some(Role::Both),
        now_us,
        random: now_us,
        ..Needs::default()
    };
    let is_eligible =
        |worker: &&Arc<Worker>| eligibility(worker, reading.worker(worker.no()), &needs).is_ok();
    let is_worker_full = |worker: &Arc<Worker>| {
        let own = worker.own_load();
        let mut all = sum(own, reading.others(worker.no()));
        if view.is_partitioned() {
            all = sum(
                all,
                worker
                    .load
                    .external(all.queued_tokens, &pool.state.pace, now_us),
            );
        }
        worker
            .load
            .slots
            .is_full(all.requests, own.requests, view.gateways())
    };
    let mut eligible = roster.of(pool.workers()).filter(is_eligible).peekable();
    eligible.peek().is_some() && eligible.all(is_worker_full)
}
