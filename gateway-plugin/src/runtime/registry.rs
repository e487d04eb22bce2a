//! Workers that operators add, drain and remove while gateways run. The labels of a worker's record contain its address and state,
//! so that every gateway of the mesh applies them.
//!
//! A gateway can miss the tombstone between a removal and a new addition. The labels therefore contain the counter of the incarnation at
//! the addition, and the highest counter wins.
//!
//! Not here: workers in the configuration (`config`), the effect of a drained worker on routing (`plugin`).

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use covey_crdt::change::WorkerView;
use covey_crdt::id::WorkerId;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::router::DRAINED;
use crate::runtime::covey::{Covey, StartError};
use crate::runtime::runner::Source;
use crate::runtime::workers::WorkerSpec;
use crate::runtime::zmtp::Endpoint;

/// Pause between two comparisons of the records with the workers of this gateway.
const PAUSE: Duration = Duration::from_millis(250);
/// Prefixes of the labels that describe an added worker.
const KEYS: [&str; 5] = ["added=", "url=", "events=", "replay=", "topic="];

/// A worker that an operator added on one of the gateways.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddedWorker {
    /// The worker.
    pub spec: WorkerSpec,
    /// Endpoints of its KV events.
    pub events: Option<Source>,
}

/// The added workers of this gateway.
pub(crate) type Added = BTreeMap<WorkerId, Entry>;

/// An added worker.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) worker: AddedWorker,
    /// Whether it was added here, and has no record yet. Only then, an earlier removal does not apply to it.
    is_new: bool,
    /// Counter of the worker's first incarnation after the addition; 0 while it is new.
    counter: u64,
}

impl Entry {
    /// Returns the entry of a record; `None` if no operator added the worker.
    fn of(record: &WorkerView) -> Option<Self> {
        let counter = record
            .labels
            .iter()
            .find_map(|label| label.strip_prefix("added=")?.parse().ok());
        Some(Self {
            worker: AddedWorker::of(record)?,
            is_new: false,
            counter: counter.unwrap_or_default(),
        })
    }

    /// Returns the key that orders additions with the same ID. The labels break ties between concurrent additions.
    fn order(&self) -> (u64, Vec<Arc<str>>) {
        (self.counter, self.worker.labels().collect())
    }

    /// Returns the labels of the record, with this addition instead of any other.
    fn labels(&self, record: &WorkerView) -> Vec<Arc<str>> {
        let others = record
            .labels
            .iter()
            .filter(|label| !KEYS.iter().any(|key| label.starts_with(key)))
            .cloned();
        others
            .chain(self.worker.labels())
            .chain([format!("added={}", self.counter).into()])
            .collect()
    }
}

impl AddedWorker {
    fn labels(&self) -> impl Iterator<Item = Arc<str>> {
        let events = self.events.iter().flat_map(|source| {
            let replay = source
                .replay
                .iter()
                .map(|replay| format!("replay={replay}"));
            replay.chain([
                format!("events={}", source.events),
                format!("topic={}", source.topic),
            ])
        });
        events
            .chain([format!("url={}", self.spec.url)])
            .map(Arc::from)
    }

    /// Returns the worker of a record; `None` if no operator added it.
    fn of(record: &WorkerView) -> Option<Self> {
        let label = |key| {
            record
                .labels
                .iter()
                .find_map(|label| label.strip_prefix(key))
        };
        let endpoint = |key| label(key).and_then(|text| Endpoint::parse(text).ok());
        let spec = WorkerSpec {
            id: record.worker.clone(),
            ..WorkerSpec::parse(label("url=")?).ok()?
        };
        let topic = label("topic=").unwrap_or_default().to_owned();
        let events = endpoint("events=").map(|events| Source {
            events,
            replay: endpoint("replay="),
            topic,
        });
        Some(Self { spec, events })
    }
}

/// Uses the workers that other gateways added, until the task is aborted.
pub(crate) async fn watch(covey: Arc<Covey>) {
    loop {
        sleep(PAUSE).await;
        if covey.compare_added()
            && let Err(error) = covey.change(|given| given)
        {
            warn!("a worker that was added on another gateway cannot be used: {error}");
        }
    }
}

impl Covey {
    pub(crate) fn added(&self) -> MutexGuard<'_, Added> {
        self.added.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a worker on all gateways of the mesh. The others use it when this gateway has read its metrics. Call it within a tokio
    /// runtime.
    ///
    /// # Errors
    /// [`StartError::Config`] if it is in conflict with another worker.
    pub fn add_worker(self: &Arc<Self>, worker: AddedWorker) -> Result<(), StartError> {
        if self
            .config()
            .workers
            .iter()
            .any(|other| other.id == worker.spec.id || other.url == worker.spec.url)
        {
            return Err(StartError::Config(
                "its ID or URL belongs to another worker",
            ));
        }
        self.added().insert(
            worker.spec.id.clone(),
            Entry {
                worker,
                is_new: true,
                counter: 0,
            },
        );
        self.change(|given| given)
    }

    /// Sets whether the gateways of the mesh send no new requests to a worker. It applies until its engine restarts. Returns `false` if
    /// the mesh thread is busy.
    #[must_use]
    pub fn drain_worker(&self, worker: &WorkerId, is_drained: bool) -> bool {
        let record = self
            .plugin()
            .records()
            .into_iter()
            .find(|record| record.worker == *worker);
        let labels = record.map(|record| record.labels).unwrap_or_default();
        let others = labels.into_iter().filter(|label| **label != *DRAINED);
        self.plugin().worker_labelled(
            worker,
            others.chain(is_drained.then(|| DRAINED.into())).collect(),
        )
    }

    /// Removes a worker and its coverage from the mesh. Gateways that have it in their configuration continue to use it. Returns `false`
    /// if the mesh thread is busy. Call it within a tokio runtime.
    #[must_use]
    pub fn remove_worker(self: &Arc<Self>, worker: &WorkerId) -> bool {
        if self.added().remove(worker).is_some() {
            // The configuration was valid with this worker.
            let _ = self.change(|given| given);
        }
        self.plugin().worker_removed(worker)
    }

    /// Returns whether a removed worker can return because this gateway reaches it: it is in the configuration, or was added here after
    /// its removal.
    pub(crate) fn may_return(&self, worker: &WorkerId) -> bool {
        self.added().get(worker).is_some_and(|entry| entry.is_new) || self.is_given(worker)
    }

    /// Compares the added workers with the records. Returns whether the workers of this gateway must change.
    fn compare_added(&self) -> bool {
        let (mut added, mut has_changed) = (self.added(), false);
        for record in self.plugin().records() {
            let (id, is_removed) = (&record.worker, record.incarnation.is_removed());
            match (added.get_mut(id), Entry::of(&record)) {
                (Some(entry), _) if is_removed => {
                    if !entry.is_new {
                        info!(worker = %id, "the worker was removed on another gateway");
                        added.remove(id);
                        has_changed = true;
                    }
                }
                (Some(entry), published) => {
                    if std::mem::take(&mut entry.is_new) {
                        entry.counter = record.incarnation.counter;
                    }
                    match published {
                        Some(published) if published.order() == entry.order() => {}
                        Some(published) if published.order() > entry.order() => {
                            info!(worker = %id, url = published.worker.spec.url, "the worker was added again on another gateway");
                            *entry = published;
                            has_changed = true;
                        }
                        // The record is new, the engine has restarted, or another gateway has published an earlier addition.
                        Some(_) | None => {
                            // If the mesh thread is busy, the next comparison repeats it.
                            let _ = self.plugin().worker_labelled(id, entry.labels(&record));
                        }
                    }
                }
                (None, Some(entry)) if !is_removed => {
                    info!(worker = %id, url = entry.worker.spec.url, "the worker was added on another gateway");
                    added.insert(id.clone(), entry);
                    has_changed = true;
                }
                (None, _) => {}
            }
        }
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use covey_crdt::id::Incarnation;

    use super::*;

    #[test]
    fn the_labels_of_a_record_contain_the_worker() {
        let endpoint =
            |port: u16| Endpoint::parse(&format!("tcp://10.0.0.9:{port}")).expect("an endpoint");
        for replay in [None, Some(endpoint(5558))] {
            let events = Some(Source {
                events: endpoint(5557),
                replay,
                topic: "kv".to_owned(),
            });
            let spec = WorkerSpec::parse("http://10.0.0.9:8000").expect("a URL");
            let worker = AddedWorker { spec, events };
            let record = WorkerView {
                worker: worker.spec.id.clone(),
                incarnation: Incarnation::unknown(),
                capacity_tokens: None,
                labels: worker.labels().chain([DRAINED.into()]).collect(),
            };
            assert_eq!(AddedWorker::of(&record), Some(worker));
            assert_eq!(
                AddedWorker::of(&WorkerView {
                    labels: vec![DRAINED.into()],
                    ..record
                }),
                None
            );
        }
    }
}
