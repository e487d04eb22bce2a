//! Reads the KV events of workers. Each worker with a model and an event endpoint has one task, so a
//! slow engine does not affect others.
//!
//! ```text
//! engine ──▶ connection ──▶ runner ──▶ subscription ──▶ outbox ──▶ mesh thread
//!                                           ▲                           │
//!                                           └────────── inbox ◀─────────┘
//! ```
//! Backpressure propagates from right to left, so a slow mesh thread eventually pauses reads from the socket. The cycle
//! cannot deadlock, because the inbox coalesces messages and never blocks the mesh thread.
//!
//! [`covey_events`] interprets the events, and `covey-mesh` decides which gateways subscribe to each worker.

mod board;
mod connection;
mod feed;
mod inbox;
mod outbox;
mod runner;
mod subscription;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use self::board::SubscriberView;
#[cfg(feature = "routing")]
pub(crate) use self::connection::split_message;
pub use self::feed::KvEventFeed;
pub(crate) use self::inbox::Inbox;
use self::inbox::Target;
pub(crate) use self::subscription::Context;
use self::subscription::Subscription;
use crate::supervisor::supervise;
#[cfg(feature = "fuzzing")]
pub use covey_events::zmtp::read_zmtp;
use covey_router::workers::Worker;

/// Keeps one subscription task running per worker with a KV event endpoint, until this task is aborted.
pub(crate) async fn run(context: Arc<Context>, changes: watch::Receiver<()>) {
    // The inbox expects a task for each of its workers, so the subscriptions must survive a restart of their parent.
    let tasks = Mutex::new(JoinSet::new());
    supervise("subscription scheduler", || {
        follow_workers(&context, &tasks, changes.clone())
    })
    .await;
}

/// Updates the inbox whenever the workers change, and spawns tasks for new ones. Tasks for removed workers exit on
/// their own.
async fn follow_workers(
    context: &Arc<Context>,
    tasks: &Mutex<JoinSet<()>>,
    mut changes: watch::Receiver<()>,
) {
    while changes.changed().await.is_ok() {
        let mut tasks = tasks.lock();
        while tasks.try_join_next().is_some() {}

        let fleet = context.router.fleet_snapshot();
        let targets: BTreeMap<_, _> = fleet
            .workers()
            .filter_map(|worker| Some((worker.id().clone(), target(context, worker)?)))
            .collect();

        for (worker, wake) in context.inbox.set_targets(targets) {
            tasks.spawn(Subscription::run_supervised(
                Arc::clone(context),
                worker,
                wake,
            ));
        }
    }
}

/// Returns what to subscribe to for a worker, or `None` while its model or event endpoint is unknown.
fn target(context: &Context, worker: &Worker) -> Option<Target> {
    let description = worker.description();
    Some(Target {
        model: description.base()?.clone(),
        source: context.source(worker)?,
        rank: worker.spec().rank(),
    })
}
