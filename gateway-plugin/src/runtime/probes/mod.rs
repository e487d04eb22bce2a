//! Runs one probe task per engine. The router's [`Prober`](covey_router::probes::Prober) decides what to request and
//! what the replies mean, so this module only supplies HTTP and timers.

mod driver;
#[cfg(feature = "fuzzing")]
pub(super) mod fuzzing;

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_router::workers::Worker;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

pub(super) use self::driver::{Context, STARTS_MAX};
use crate::supervisor::supervise;

/// Keeps one probe task running per engine URL, until this task is aborted.
pub(super) async fn run(context: Context, changes: watch::Receiver<()>) {
    let context = Arc::new(context);
    // The original receiver never marks a change as seen, so a restarted task picks up the workers immediately.
    supervise("probe scheduler", || {
        follow_workers(&context, changes.clone())
    })
    .await;
}

/// Starts and stops probe tasks whenever the set of workers changes.
async fn follow_workers(context: &Arc<Context>, mut changes: watch::Receiver<()>) {
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<String, (Vec<Arc<Worker>>, AbortHandle)> = BTreeMap::new();

    while changes.changed().await.is_ok() {
        while tasks.try_join_next().is_some() {}

        let mut engines: BTreeMap<String, Vec<Arc<Worker>>> = BTreeMap::new();
        for worker in context.router.fleet_snapshot().workers() {
            if worker.spec().is_hosted {
                continue;
            }
            engines
                .entry(worker.spec().url.clone())
                .or_default()
                .push(Arc::clone(worker));
        }

        // Stop the tasks whose engine was removed or now has different ranks.
        running.retain(|url, (ranks, task)| {
            let is_unchanged = engines
                .get(url)
                .is_some_and(|current| are_same_workers(current, ranks));
            if !is_unchanged {
                task.abort();
            }
            is_unchanged
        });

        for (url, ranks) in engines {
            if running.contains_key(&url) {
                continue;
            }
            let task = tasks.spawn(supervise("probes", {
                let context = Arc::clone(context);
                let url = url.clone();
                let ranks = ranks.clone();
                move || driver::run(Arc::clone(&context), url.clone(), ranks.clone())
            }));
            running.insert(url, (ranks, task));
        }
    }
}

fn are_same_workers(left: &[Arc<Worker>], right: &[Arc<Worker>]) -> bool {
    left.iter()
        .map(Arc::as_ptr)
        .eq(right.iter().map(Arc::as_ptr))
}
