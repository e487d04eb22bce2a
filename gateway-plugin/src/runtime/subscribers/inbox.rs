//! [`Inbox`]: the messages of the mesh thread for the subscriptions.
//!
//! It is no queue: a message replaces the unread one of the same kind for the same worker. So its
//! size is bounded by the number of workers (I9), and the mesh thread never waits for a reader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::change::{FeedView, WorkerView};
use covey_crdt::id::{Incarnation, ModelName, ReplicaId, WorkerId};
use covey_mesh::feed::Role;
use covey_mesh::output::FeedCommand;
use covey_router::{Source, Subscriptions};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum number of peers that wait for the state of one subscriber. Others ask another gateway
/// after their timeout.
const EXPORTS_MAX: usize = 16;

/// What a subscriber reads. A change needs a new subscriber.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// Model to which the events belong.
    pub(super) model: ModelName,
    pub(super) source: Source,
    /// Data-parallel rank; `None` if the engine has only one.
    pub(super) rank: Option<u16>,
}

/// The unread messages for one worker.
#[derive(Debug, Default)]
pub(super) struct Unread {
    /// Whether a node has started with an empty replica. The other fields are from that node.
    pub(super) is_new_node: bool,
    pub(super) replica_id: Option<ReplicaId>,
    pub(super) incarnation: Option<Incarnation>,
    /// The replicated feed, if it has changed. The inner `None` means that it has ended.
    pub(super) feed: Option<Option<FeedView>>,
    pub(super) role: Option<Role>,
    /// Whether the gateway had no role in between. The node has dropped the ops of that time.
    pub(super) was_stopped: bool,
    /// The reply to a request for a hand-off. The inner `None` means that no peer has a state.
    pub(super) handed_off: Option<Option<Bytes>>,
    pub(super) needs_generation: bool,
    /// Peers that have requested the subscriber's state.
    pub(super) exports: BTreeSet<ReplicaId>,
}

/// The unread messages of all subscriptions.
#[derive(Debug, Default)]
pub(in crate::runtime) struct Inbox {
    slots: Mutex<Slots>,
    /// Notified when the record of any worker has changed.
    pub(in crate::runtime) records_changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Slots {
    replica_id: Option<ReplicaId>,
    /// Has an entry exactly while the worker has a task.
    by_worker: BTreeMap<WorkerId, Slot>,
}

#[derive(Debug)]
struct Slot {
    /// `None` tells the task to end.
    target: Option<Target>,
    unread: Unread,
    wake: Arc<Notify>,
}

impl Inbox {
    /// Replaces all targets. Returns the workers that need a task, and what wakes that task.
    pub(super) fn set_targets(
        &self,
        mut targets: BTreeMap<WorkerId, Target>,
    ) -> Vec<(WorkerId, Arc<Notify>)> {
        let mut slots = self.slots.lock();
        for (worker, slot) in &mut slots.by_worker {
            let target = targets.remove(worker);
            if slot.target != target {
                slot.target = target;
                slot.wake.notify_one();
            }
        }
        let add = |(worker, target): (WorkerId, Target)| {
            let wake = Arc::new(Notify::new());
            wake.notify_one();
            let unread = Unread {
                replica_id: slots.replica_id,
                ..Unread::default()
            };
            let slot = Slot {
                target: Some(target),
                unread,
                wake: Arc::clone(&wake),
            };
            slots.by_worker.insert(worker.clone(), slot);
            (worker, wake)
        };
        targets.into_iter().map(add).collect()
    }

    /// Returns the target of a worker, and takes its unread messages.
    pub(super) fn take(&self, worker: &WorkerId) -> (Option<Target>, Unread) {
        let take = |slot: &mut Slot| (slot.target.clone(), std::mem::take(&mut slot.unread));
        self.slots
            .lock()
            .by_worker
            .get_mut(worker)
            .map(take)
            .unwrap_or_default()
    }

    /// Removes a worker, unless it has a target again. Returns whether its task must end. The task
    /// calls this last, so that two tasks never submit ops for one worker.
    pub(super) fn close(&self, worker: &WorkerId) -> bool {
        let by_worker = &mut self.slots.lock().by_worker;
        let is_closed = by_worker
            .get(worker)
            .is_none_or(|slot| slot.target.is_none());
        if is_closed {
            by_worker.remove(worker);
        }
        is_closed
    }

    /// Replaces the unread messages of a worker with those that a new task needs, and wakes its task.
    pub(super) fn reset(&self, worker: &WorkerId) {
        let slots = &mut *self.slots.lock();
        if let Some(slot) = slots.by_worker.get_mut(worker) {
            slot.unread = Unread {
                replica_id: slots.replica_id,
                ..Unread::default()
            };
            slot.wake.notify_one();
        }
    }

    fn post(&self, worker: &WorkerId, write: impl FnOnce(&mut Unread)) {
        if let Some(slot) = self.slots.lock().by_worker.get_mut(worker) {
            write(&mut slot.unread);
            slot.wake.notify_one();
        }
    }

    fn post_replica_id(&self, replica_id: ReplicaId, is_new_node: bool) {
        let mut slots = self.slots.lock();
        slots.replica_id = Some(replica_id);
        for slot in slots.by_worker.values_mut() {
            if is_new_node {
                slot.unread = Unread {
                    is_new_node,
                    ..Unread::default()
                };
            }
            slot.unread.replica_id = Some(replica_id);
            slot.wake.notify_one();
        }
    }
}

impl Subscriptions for Inbox {
    fn started(&self, replica_id: ReplicaId) {
        self.post_replica_id(replica_id, true);
    }

    fn replica_id_changed(&self, replica_id: ReplicaId) {
        self.post_replica_id(replica_id, false);
    }

    fn command(&self, command: FeedCommand) {
        match command {
            FeedCommand::Role { worker, role } => self.post(&worker, |unread| {
                unread.role = Some(role);
                if !role.ingests() {
                    // The unread commands were for the subscriber that stops now.
                    unread.was_stopped = true;
                    (unread.handed_off, unread.needs_generation) = (None, false);
                }
            }),
            FeedCommand::Export { to, worker } => self.post(&worker, |unread| {
                if unread.exports.len() < EXPORTS_MAX {
                    unread.exports.insert(to);
                }
            }),
            FeedCommand::HandedOff { worker, state } => self.post(&worker, |unread| {
                // A later reply without a state does not discard an earlier state.
                unread.handed_off = Some(state.or(unread.handed_off.take().flatten()));
            }),
            FeedCommand::OpenGeneration { worker } => {
                self.post(&worker, |unread| unread.needs_generation = true);
            }
        }
    }

    fn feed(&self, worker: &WorkerId, feed: Option<&FeedView>) {
        self.post(worker, |unread| unread.feed = Some(feed.cloned()));
    }

    fn record(&self, view: &WorkerView) {
        self.records_changed.notify_one();
        self.post(&view.worker, |unread| {
            unread.incarnation = Some(view.incarnation.clone())
        });
    }
}

#[cfg(test)]
mod tests {
    use covey_router::Endpoint;

    use super::*;

    fn inbox_of(worker: &WorkerId) -> (Inbox, BTreeMap<WorkerId, Target>) {
        let events = Endpoint::parse("tcp://h:1").expect("an endpoint");
        let target = Target {
            model: ModelName::new("m").expect("a name"),
            source: Source {
                events,
                replay: None,
                topic: String::new(),
            },
            rank: None,
        };
        let (inbox, targets) = (Inbox::default(), BTreeMap::from([(worker.clone(), target)]));
        assert_eq!(inbox.set_targets(targets.clone()).len(), 1);
        (inbox, targets)
    }

    #[test]
    fn unread_messages_are_merged_and_an_interrupted_role_is_not_lost() {
        let worker = WorkerId::new("w", 0).expect("a name");
        let (inbox, _) = inbox_of(&worker);
        for n in 0..1_000 {
            for role in [Role::Off, Role::Publisher] {
                inbox.command(FeedCommand::Role {
                    worker: worker.clone(),
                    role,
                });
            }
            inbox.command(FeedCommand::Export {
                to: ReplicaId(n),
                worker: worker.clone(),
            });
            inbox.feed(
                &WorkerId::new(&format!("other-{n}"), 0).expect("a name"),
                None,
            );
        }
        assert_eq!(inbox.slots.lock().by_worker.len(), 1);
        let (_, unread) = inbox.take(&worker);
        assert_eq!(
            (unread.role, unread.was_stopped),
            (Some(Role::Publisher), true)
        );
        assert_eq!(unread.exports.len(), EXPORTS_MAX);
    }

    #[test]
    fn a_worker_that_returns_at_once_does_not_get_a_second_task() {
        let worker = WorkerId::new("w", 0).expect("a name");
        let (inbox, targets) = inbox_of(&worker);
        inbox.set_targets(BTreeMap::new());
        assert!(inbox.set_targets(targets.clone()).is_empty() && !inbox.close(&worker));
        inbox.set_targets(BTreeMap::new());
        assert!(inbox.close(&worker));
        assert_eq!(inbox.set_targets(targets).len(), 1);
    }
}
