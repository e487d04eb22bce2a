//! Asks the workers for their health, models, metrics and event endpoints, and passes the results
//! to [`Probes`](covey_router::Probes).
//!
//! Each engine has one task with four loops. They are separate because a busy engine answers some
//! routes slowly, and these must not delay the others.
//!
//! The router decides when a probe is due. Two gateways own each engine, and the others only check its health rarely.
//!
//! | route | when, at an owner | loop |
//! |---|---|---|
//! | `/health` | every `health_interval` | `health` |
//! | `/v1/models` | every `probe_interval`, and on request | `describer` |
//! | `/metrics` | every `probe_interval`, and on request | `reporter` |
//! | those of the engine's kind, such as `/server_info` | after a start, and once a minute | `describer` |
//!
//! The kinds and the parsers are in [`covey_router::engine`].

mod describer;
mod engine;
#[cfg(feature = "fuzzing")]
pub(super) mod fuzzing;
mod health;
mod reporter;

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use self::describer::Describer;
use self::engine::Engine;
pub(super) use self::engine::{Context, STARTS_MAX};
use self::reporter::Reporter;
use crate::supervisor::supervise;
use covey_router::fleet::Worker;

/// Starts the probes of new URLs and stops those of removed ones, until the task is aborted.
pub(super) async fn run(context: Context, changes: watch::Receiver<()>) {
    let context = Arc::new(context);
    // The original receiver never marks a change as seen, so a restarted task reads the workers at once.
    supervise("probe scheduler", || {
        follow_workers(&context, changes.clone())
    })
    .await;
}

async fn follow_workers(context: &Arc<Context>, mut changes: watch::Receiver<()>) {
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<String, (Vec<Arc<Worker>>, AbortHandle)> = BTreeMap::new();
    while changes.changed().await.is_ok() {
        while tasks.try_join_next().is_some() {}
        let mut engines: BTreeMap<String, Vec<Arc<Worker>>> = BTreeMap::new();
        for worker in context.router.roster().workers() {
            engines
                .entry(worker.spec().url.clone())
                .or_default()
                .push(Arc::clone(worker));
        }
        running.retain(|url, (ranks, task)| {
            let is_same = |new: &Vec<_>| {
                new.iter()
                    .map(Arc::as_ptr)
                    .eq(ranks.iter().map(Arc::as_ptr))
            };
            if engines.get(url).is_some_and(is_same) {
                return engines.remove(url).is_some();
            }
            task.abort();
            false
        });
        for (url, ranks) in engines {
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
