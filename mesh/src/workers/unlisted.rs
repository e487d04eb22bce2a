//! [`Unlisted`]: decides what happens to the workers that no linked gateway has in its worker list (R5).
//!
//! Silence is not evidence (I22). A crashed gateway looks like one that is cut off, so no timeout can show that its
//! workers are gone. Without an operator's command, a worker is therefore removed in only two cases:
//!
//! - It has *departed*: this gateway is in the worker's zone and has stopped listing it, and no peer disagrees.
//! - The replica is crowded, and the worker is among those that have been unlisted longest.
//!
//! A gateway that restarts forgets the departures that it saw, so a restart can only prevent a removal.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_crdt::mutant;
use covey_crdt::replica::Replica;
use covey_crdt::stored::{StoredKey, StoredOp};
use covey_crdt::timestamp::Timestamp;
use covey_crdt::worker::is_maintenance;

use crate::context::Context;
use crate::limits::{EXPIRY_PERIOD, UNLISTED_GRACE, WORKERS_KEPT};
use crate::log::Logs;
use crate::mesh_event::MeshEvent;
use crate::soft_state::loads::Loads;
use crate::time::{MonoTime, millis};
use crate::workers::Workers;

/// What this gateway knows about the workers that it does not list.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unlisted {
    /// The workers in this gateway's zone that it has stopped listing.
    departures: BTreeMap<WorkerId, Departure>,
    /// The workers that are missing from every linked gateway's list.
    absences: BTreeMap<WorkerId, Absence>,
}

/// How long a worker has been unlisted, and how long its feed has stood still.
#[derive(Clone, Debug)]
struct Absence {
    since: MonoTime,
    feed_head: Option<StoredKey>,
    feed_moved_at: MonoTime,
}

/// First-hand evidence that a worker has left.
#[derive(Clone, Debug)]
struct Departure {
    /// The incarnation that left. A later one may be a new engine at the same address.
    incarnation: Incarnation,
    /// When this gateway stopped listing the worker.
    noticed_at: MonoTime,
    /// When any linked gateway was last seen to list the worker.
    last_listed_at: MonoTime,
}

impl Unlisted {
    /// Records that this gateway has stopped listing a worker in its own zone.
    pub(crate) fn record_departure(&mut self, now: MonoTime, replica: &Replica, worker: &WorkerId) {
        let record = replica.record(worker);
        let Some(record) = record.filter(|record| !record.incarnation.is_removed()) else {
            return;
        };

        let departure = Departure {
            incarnation: record.incarnation.clone(),
            noticed_at: now,
            last_listed_at: now,
        };
        self.departures.insert(worker.clone(), departure);
    }

    /// Forgets the departures that a peer still disputed when its link went down. Losing the link does not mean that
    /// the peer has changed its mind. `heard_at` is when the peer's last frame arrived.
    pub(crate) fn on_link_down(&mut self, loads: &Loads, peer: ReplicaId, heard_at: MonoTime) {
        self.departures.retain(|worker, departure| {
            let is_disputed =
                loads.listing(worker, peer).is_listed && heard_at >= departure.noticed_at;
            !is_disputed
        });
    }

    /// Removes the departed workers that nobody has listed for [`UNLISTED_GRACE`], or only follows the peers' lists
    /// while `may_remove` is `false`.
    ///
    /// Every gateway that saw a departure does this, so that it does not depend on any one of them staying up.
    pub(crate) fn remove_departed(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        loads: &Loads,
        workers: &mut Workers,
        may_remove: bool,
    ) {
        // Gateways wait for different times, so that the first removal usually makes the others unnecessary.
        let stagger = Duration::from_millis(ctx.replica_id.0 as u64 % millis(EXPIRY_PERIOD));
        let grace = UNLISTED_GRACE + stagger;

        self.departures.retain(|worker, departure| {
            let record = logs.replica.record(worker);
            let is_same = record.is_some_and(|record| record.incarnation == departure.incarnation);
            if !is_same || loads.local.is_listed(worker) {
                return false;
            }
            if loads.is_listed(worker) {
                departure.last_listed_at = ctx.now;
                return true;
            }

            if may_remove && ctx.now.since(departure.last_listed_at) >= grace {
                remove(ctx, logs, workers, worker);
                return false;
            }
            true
        });
    }

    /// Bounds the memory of all unlisted workers, including those whose departure nobody saw (I9). Expires their feeds
    /// after `ttl` without a new op, and removes the oldest workers if the replica has more than [`WORKERS_KEPT`].
    pub(crate) fn collect(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        loads: &Loads,
        workers: &mut Workers,
        ttl: Duration,
    ) {
        let mut previous = std::mem::take(&mut self.absences);
        for worker in loads.unlisted(&logs.replica) {
            if keeps_worker_out(&logs.replica, worker) {
                continue;
            }

            let mut absence = previous.remove(worker).unwrap_or(Absence {
                since: ctx.now,
                feed_head: None,
                feed_moved_at: ctx.now,
            });

            // In a partial partition, a live worker's feed still arrives through other gateways.
            let feed_head = logs.feed_head(worker);
            if absence.feed_head.as_ref() != feed_head {
                absence.feed_head = feed_head.cloned();
                absence.feed_moved_at = ctx.now;
            }
            self.absences.insert(worker.clone(), absence);
        }

        // The wait gives service discovery and newly linked peers time to report their lists.
        let mut candidates = Vec::new();
        for (worker, absence) in &self.absences {
            if ctx.now.since(absence.since) < UNLISTED_GRACE {
                continue;
            }

            candidates.push((absence.since, worker));
            if ctx.now.since(absence.feed_moved_at) >= ttl {
                expire_feed(ctx, logs, worker);
            }
        }

        let mut excess = (logs.replica.counts().workers as usize).saturating_sub(WORKERS_KEPT);
        if mutant::is_active("silence-removes-workers") {
            excess = candidates.len();
        }
        if excess == 0 {
            return;
        }

        // A gateway that has restarted found all these workers at once, so their last use has to break the tie.
        candidates.sort_by_cached_key(|(since, worker)| (*since, last_use(&logs.replica, worker)));
        for (_, worker) in candidates.into_iter().take(excess) {
            remove(ctx, logs, workers, worker);
        }
    }
}

/// Returns whether `id` is the maintenance record of a disabled worker, which only an operator may end (I25).
fn keeps_worker_out(replica: &Replica, id: &WorkerId) -> bool {
    let meta = replica.record(id).and_then(|record| record.meta.as_ref());
    is_maintenance(id) && meta.is_some_and(|meta| !meta.labels.is_empty())
}

fn remove(ctx: &mut Context, logs: &mut Logs, workers: &mut Workers, worker: &WorkerId) {
    workers.remove(ctx, logs, worker.clone());
    ctx.record_event(MeshEvent::UnlistedRemoved {
        worker: worker.clone(),
    });
}

/// Returns the time of a worker's newest placement. Once its placements have expired, their watermark stands in for it.
fn last_use(replica: &Replica, worker: &WorkerId) -> Option<Timestamp> {
    let totals = replica.totals(worker)?;
    totals.newest.max(totals.watermark)
}

/// Discards the blocks in a worker's feed by opening an empty generation. If the worker was only cut off, its
/// subscriber answers with a higher generation that has all the blocks again (P11).
fn expire_feed(ctx: &mut Context, logs: &mut Logs, worker: &WorkerId) {
    let Some(feed) = logs.replica.feed(worker).filter(|feed| feed.blocks() > 0) else {
        return;
    };

    let key = StoredKey {
        incarnation: feed.key.incarnation.clone(),
        generation: feed.key.generation.next(ctx.replica_id),
        position: 0,
        part: 0,
    };
    let op = StoredOp {
        worker: worker.clone(),
        key,
        resets_state: true,
        is_last: true,
        is_complete: false,
        layout: None,
        lanes: Vec::new(),
    };

    // An op that resets the state cannot follow a gap.
    let _ = logs.publish_feed_op(ctx, &op);
}
