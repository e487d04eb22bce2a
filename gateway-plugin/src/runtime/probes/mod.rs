//! Polls the engines for their health, models, metrics and KV event endpoints, and passes the results to
//! [`Probes`](covey_router::Probes).
//!
//! Each engine has one task, shared by its data-parallel ranks. The task runs four independent loops, so that a slow
//! endpoint on a busy engine does not delay the others.
//!
//! The router decides when each probe is due. Two gateways, the engine's *owners*, probe it on behalf of the mesh. The
//! other gateways only run an occasional health check.
//!
//! | endpoint | schedule on an owner | module |
//! |---|---|---|
//! | `/health` | every `health_interval` | `health` |
//! | `/v1/models` | every `probe_interval`, and on request | `describer` |
//! | `/metrics` | every `probe_interval`, and on request | `reporter` |
//! | engine-specific, such as `/server_info` | after an engine starts, and once a minute | `describer` |
//!
//! The engine-specific endpoints and parsers are defined in [`covey_router::engine`].

mod describer;
mod engine;
#[cfg(feature = "fuzzing")]
pub(super) mod fuzzing;
mod health;
mod reporter;

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_router::workers::Worker;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use self::describer::Describer;
use self::engine::Engine;
pub(super) use self::engine::{Context, STARTS_MAX};
use self::reporter::Reporter;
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
                move || {
                    probe(Engine::new(
                        Arc::clone(&context),
                        url.clone(),
                        ranks.clone(),
                    ))
                }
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

/// Runs all probe loops for one engine.
async fn probe(engine: Engine) {
    let describer = Describer::new(&engine);
    let reporter = Reporter::new(&engine, &describer);
    tokio::join!(
        health::watch(&engine, &describer, &reporter),
        describer.watch_models(),
        describer.watch_server_info(),
        reporter.watch(),
    );
}
