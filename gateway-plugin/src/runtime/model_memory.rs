//! Saves which models each worker serves, in the file `models.json` of the state directory.
//!
//! After a power cycle, a worker that stays down cannot say what it served. With this file, the gateway can report at once
//! which model is missing. Nothing else depends on the file, so an unusable one is replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use covey_router::workers::ModelCard;
use covey_router::{MESH_WORKERS_MAX, Router};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::debug;

const FILE_NAME: &str = "models.json";
/// A larger file is not read. This leaves about 4 kB for each worker.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The base models by worker ID, which is also the format of the file.
type ModelsByWorker = BTreeMap<String, BTreeSet<String>>;

/// Loads the file, and returns the task that keeps it current. `changes` is signalled when the pools have changed.
pub(super) fn start(
    router: &Arc<Router>,
    dir: &Path,
    mut changes: watch::Receiver<()>,
) -> impl Future<Output = ()> + use<> {
    let path = dir.join(FILE_NAME);
    let mut saved = read(&path).unwrap_or_default();
    router.set_earlier_models(saved.clone());

    // Gateways can share the directory, so each has its own temporary file.
    let name = router.config().mesh.name.as_str().replace('/', "-");
    let temporary = dir.join(format!(".{FILE_NAME}.{name:.64}"));
    let router = Arc::clone(router);
    async move {
        while changes.changed().await.is_ok() {
            let current = updated(&saved, &router);
            if current == saved {
                continue;
            }

            match write(temporary.clone(), path.clone(), &current).await {
                Ok(()) => saved = current,
                // A failing disk also fails the saves of the replica, which raises an incident.
                Err(error) => debug!("cannot save {}: {error}", path.display()),
            }
        }
    }
}

fn read(path: &Path) -> Option<ModelsByWorker> {
    path.metadata()
        .ok()
        .filter(|file| file.is_file() && file.len() <= FILE_BYTES_MAX)?;
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

async fn write(temporary: PathBuf, path: PathBuf, models: &ModelsByWorker) -> io::Result<()> {
    let json = serde_json::to_vec(models)?;
    spawn_blocking(move || {
        std::fs::write(&temporary, json)?;
        std::fs::rename(temporary, path)
    })
    .await?
}

/// Adds the models that the workers serve now. Workers that are not listed stay while there is room, because service
/// discovery may not have found them yet.
fn updated(saved: &ModelsByWorker, router: &Router) -> ModelsByWorker {
    let mut models = saved.clone();
    let mut listed = BTreeSet::new();
    for worker in router.fleet_snapshot().workers() {
        let description = worker.description();
        let bases: BTreeSet<_> = description
            .models
            .iter()
            .map(|card| ModelCard::base(&card.base).id())
            .collect();
        if !bases.is_empty() {
            models.insert(worker.id().to_string(), bases);
        }
        listed.insert(worker.id().to_string());
    }

    if models.len() > MESH_WORKERS_MAX {
        models.retain(|worker, _| listed.contains(worker));
    }
    models
}
