//! Collects the status of all KV event subscriptions for the `/feeds` endpoint.
//!
//! A *feed* is the replicated sequence of one worker's KV events. Every gateway has a copy, but only the gateways that
//! are assigned a role for the feed run a *subscriber* that reads from the engine.

use std::collections::{BTreeMap, HashMap};

use covey_crdt::change::FeedView;
use covey_crdt::id::WorkerId;
use covey_mesh::inspection::Hex128;
use covey_mesh::subscriber::{FeedHealth, Role};
use parking_lot::Mutex;
use serde::Serialize;

use super::runner::RunnerReport;

/// The status of one worker's feed, and of this gateway's subscriber for it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SubscriberView {
    /// The worker's ID.
    pub worker: String,
    /// This gateway's role for the feed.
    pub role: Role,
    /// The subscriber's health, or `None` if this gateway does not subscribe.
    pub state: Option<FeedHealth>,
    /// Which lifetime of the worker's cache the feed describes.
    pub incarnation: Option<u64>,
    /// The sequence number of the next batch in the replicated feed.
    pub position: Option<u64>,
    /// Whether the feed is at a batch boundary. In the middle of a batch, it may not match any real cache state.
    pub is_last: bool,
    /// The feed's generation, which increases when the feed has to start over, for example after a gap.
    pub generation: Option<u32>,
    /// The replica ID of the gateway that started the generation, or a hash of the engine's first batch in generation 0.
    pub generation_replica_id: Option<Hex128>,
    /// Number of stored blocks on all tiers.
    pub blocks: Option<usize>,
    /// A digest of the stored blocks, for comparing gateways.
    pub contents: Option<Hex128>,
    /// Whether the feed contains all blocks of the cache.
    pub is_complete: bool,
    /// Why the subscriber is disconnected from the engine, if it is.
    pub trouble: Option<String>,
    /// The subscriber's counters, by name.
    pub counted: BTreeMap<&'static str, u64>,
}

/// This gateway's role and latest subscriber report for each feed.
#[derive(Default)]
pub(super) struct FeedBoard {
    feeds: Mutex<HashMap<WorkerId, Entry>>,
}

#[derive(Clone, Default)]
struct Entry {
    role: Role,
    report: Option<RunnerReport>,
}

impl FeedBoard {
    pub(super) fn set_role(&self, worker: &WorkerId, role: Role) {
        self.feeds.lock().entry(worker.clone()).or_default().role = role;
    }

    pub(super) fn set_report(&self, worker: &WorkerId, report: RunnerReport) {
        self.feeds.lock().entry(worker.clone()).or_default().report = Some(report);
    }

    pub(super) fn remove(&self, worker: &WorkerId) {
        self.feeds.lock().remove(worker);
    }

    /// Combines the local subscriber's report with the state of the replicated feed (`view`).
    pub(super) fn view(&self, worker: &WorkerId, view: Option<FeedView>) -> SubscriberView {
        let Entry { role, report } = self.feeds.lock().get(worker).cloned().unwrap_or_default();
        let counters = report
            .as_ref()
            .map(|report| report.counters.clone())
            .unwrap_or_default();

        SubscriberView {
            worker: worker.to_string(),
            role,
            state: report.as_ref().map(|report| report.state.health),
            incarnation: view.as_ref().map(|view| view.key.incarnation.counter),
            position: view.as_ref().map(|view| view.key.position),
            is_last: view.as_ref().is_some_and(|view| view.is_last),
            generation: view.as_ref().map(|view| view.key.generation.counter),
            generation_replica_id: view
                .as_ref()
                .map(|view| Hex128(view.key.generation.replica_id)),
            blocks: view.as_ref().map(|view| view.blocks),
            contents: view.as_ref().map(|view| Hex128(view.contents.0)),
            is_complete: view.is_some_and(|view| view.is_complete),
            trouble: report.and_then(|report| report.connection_error),
            counted: BTreeMap::from([
                ("batches", counters.batches),
                ("duplicates", counters.duplicates),
                ("events", counters.events),
                ("gaps", counters.gaps),
                ("generations", counters.generations),
                ("hand_offs", counters.hand_offs),
                ("reconnects", counters.reconnects),
                ("refused_events", counters.refused_events),
                ("refused_ranks", counters.refused_ranks),
                ("replays", counters.replays),
                ("restarts", counters.restarts),
            ]),
        }
    }
}
