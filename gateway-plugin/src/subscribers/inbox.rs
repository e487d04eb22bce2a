//! Carries messages from the mesh thread to the tasks that subscribe to each worker's KV events.
//!
//! Messages are coalesced rather than queued: a new one replaces any unread message of the same kind for that worker.
//! The mesh thread therefore never waits, and the inbox only grows with the number of workers (I9: memory is bounded).
//!
//! A *feed* is the replicated sequence of a worker's events. The mesh gives this gateway a *role* for each feed, which
//! determines whether it subscribes. In a *hand-off*, a new subscriber takes over state that a peer has exported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::change::{FeedView, WorkerView};
use covey_crdt::id::{Incarnation, ModelName, ReplicaId, WorkerId};
use covey_mesh::output::FeedCommand;
use covey_mesh::subscriber::Role;
use covey_router::Subscriptions;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::connection::Source;

/// How many peers can wait for one subscriber's state. Any others time out and ask another gateway.
const EXPORTS_MAX: usize = 16;

/// What to subscribe to. Changing any field restarts the subscriber.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// Model to which the events belong.
    pub(super) model: ModelName,
    pub(super) source: Source,
    /// The data-parallel rank, or `None` if the engine has only one.
    pub(super) rank: Option<u16>,
}

/// The unread messages for one worker.
#[derive(Debug, Default)]
pub(super) struct Unread {
    /// Whether the mesh thread has restarted. If so, all other fields come from the new thread.
    pub(super) is_new_node: bool,
    pub(super) replica_id: Option<ReplicaId>,
    pub(super) incarnation: Option<Incarnation>,
    /// The replicated feed, if it has changed. The inner `None` means that it has ended.
    pub(super) feed: Option<Option<FeedView>>,
    pub(super) role: Option<Role>,
    /// Whether the gateway lost its role since the last read, even briefly. The mesh dropped our updates meanwhile.
    pub(super) was_stopped: bool,
    /// The reply to a hand-off request. The inner `None` means that no peer has any state to offer.
    pub(super) handed_off: Option<Option<Bytes>>,
    /// Whether the subscriber must start the feed over in a new generation.
    pub(super) needs_generation: bool,
    /// Peers that have requested the subscriber's state.
    pub(super) exports: BTreeSet<ReplicaId>,
}

/// The unread messages of all subscriptions.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    mailboxes: Mutex<Mailboxes>,
    /// Notified when any worker's replicated record changes.
    pub(crate) records_changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Mailboxes {
    replica_id: Option<ReplicaId>,
    /// One entry for each worker that has a running task.
    by_worker: BTreeMap<WorkerId, Mailbox>,
}

#[derive(Debug)]
struct Mailbox {
    /// `None` tells the task to end.
    target: Option<Target>,
    unread: Unread,
    wake: Arc<Notify>,
}

impl Inbox {
    /// Replaces all targets, and wakes the tasks whose target changed or disappeared. Returns the workers that need a
    /// new task, each with the notifier that the task must wait on.
    pub(super) fn set_targets(
        &self,
        mut targets: BTreeMap<WorkerId, Target>,
    ) -> Vec<(WorkerId, Arc<Notify>)> {
        let mut mailboxes = self.mailboxes.lock();
        for (worker, mailbox) in &mut mailboxes.by_worker {
            let target = targets.remove(worker);
            if mailbox.target != target {
                mailbox.target = target;
                mailbox.wake.notify_one();
            }
        }

        // The remaining targets belong to workers without a task.
        let mut added = Vec::new();
        for (worker, target) in targets {
            let wake = Arc::new(Notify::new());
            wake.notify_one();
            let unread = Unread {
                replica_id: mailboxes.replica_id,
                ..Unread::default()
            };
            let mailbox = Mailbox {
                target: Some(target),
                unread,
                wake: Arc::clone(&wake),
            };
            mailboxes.by_worker.insert(worker.clone(), mailbox);
            added.push((worker, wake));
        }
        added
    }

    /// Returns a worker's target and takes its unread messages.
    pub(super) fn take(&self, worker: &WorkerId) -> (Option<Target>, Unread) {
        match self.mailboxes.lock().by_worker.get_mut(worker) {
            Some(mailbox) => (mailbox.target.clone(), std::mem::take(&mut mailbox.unread)),
            None => (None, Unread::default()),
        }
    }

    /// Unregisters a worker unless it has been given a new target, and returns whether its task must exit. This must be
    /// the task's last action, so that two tasks never publish events for the same worker.
    pub(super) fn close(&self, worker: &WorkerId) -> bool {
        let by_worker = &mut self.mailboxes.lock().by_worker;
        let is_closed = by_worker
            .get(worker)
            .is_none_or(|mailbox| mailbox.target.is_none());
        if is_closed {
            by_worker.remove(worker);
        }
        is_closed
    }

    /// Resets a worker's messages to their initial state for a restarted task, and wakes that task.
    pub(super) fn reset(&self, worker: &WorkerId) {
        let mailboxes = &mut *self.mailboxes.lock();
        if let Some(mailbox) = mailboxes.by_worker.get_mut(worker) {
            mailbox.unread = Unread {
                replica_id: mailboxes.replica_id,
                ..Unread::default()
            };
            mailbox.wake.notify_one();
        }
    }

    /// Updates a worker's unread messages and wakes its task. Does nothing if the worker has no task.
    fn post(&self, worker: &WorkerId, write: impl FnOnce(&mut Unread)) {
        if let Some(mailbox) = self.mailboxes.lock().by_worker.get_mut(worker) {
            write(&mut mailbox.unread);
            mailbox.wake.notify_one();
        }
    }

    /// Sends the gateway's new replica ID to every task. If the mesh thread restarted, older messages are discarded.
    fn post_replica_id(&self, replica_id: ReplicaId, is_new_node: bool) {
        let mut mailboxes = self.mailboxes.lock();
        mailboxes.replica_id = Some(replica_id);
        for mailbox in mailboxes.by_worker.values_mut() {
            if is_new_node {
                mailbox.unread = Unread {
                    is_new_node,
                    ..Unread::default()
                };
            }
            mailbox.unread.replica_id = Some(replica_id);
            mailbox.wake.notify_one();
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

    /// Merges a command into the worker's unread messages.
    fn command(&self, command: FeedCommand) {
        match command {
            FeedCommand::Role { worker, role } => self.post(&worker, |unread| {
                unread.role = Some(role);
                if !role.is_subscribed() {
                    // The subscriber is about to stop, so drop the commands that were meant for it.
                    unread.was_stopped = true;
                    unread.handed_off = None;
                    unread.needs_generation = false;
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
            source: Source::Engine(covey_router::KvEventSource {
                events,
                replay: None,
                topic: String::new(),
            }),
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
        assert_eq!(inbox.mailboxes.lock().by_worker.len(), 1);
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
