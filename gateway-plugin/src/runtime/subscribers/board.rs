//! [`FeedBoard`]: the state of all feeds, for operators.

use std::collections::{BTreeMap, HashMap};

use covey_crdt::change::FeedView;
use covey_crdt::id::WorkerId;
use covey_mesh::feed::{FeedHealth, Role};
use covey_mesh::inspection::Hex128;
use covey_router::Router;
use parking_lot::Mutex;
use serde::Serialize;

use super::runner::RunnerReport;

/// The subscriber of this gateway for a feed, with the replicated position, as `/feeds` shows it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SubscriberView {
    /// Name of the worker.
    pub worker: String,
    /// Role of this gateway for the feed.
    pub role: Role,
    /// State of the subscriber; `None` if this gateway does not read the events.
    pub state: Option<FeedHealth>,
    /// Incarnation of the worker in the replicated feed.
    pub incarnation: Option<u64>,
    /// Number of the next batch in the replicated feed.
    pub position: Option<u64>,
    /// Whether the replicated feed is at the end of a batch. Between the ops of one batch, the engine's cache never had
    /// this state.
    pub is_last: bool,
    /// Generation of the feed.
    pub generation: Option<u32>,
    /// Replica ID of the gateway that started the generation, in hexadecimal digits; zero for the first generation.
    pub generation_replica_id: Option<Hex128>,
    /// Number of stored blocks on all tiers.
    pub blocks: Option<usize>,
    /// Digest of the stored blocks, in hexadecimal digits. It is equal on gateways with equal sets.
    pub contents: Option<Hex128>,
    /// Whether the feed contains all blocks of the cache.
    pub is_complete: bool,
    /// Reason why there is no connection to the engine.
    pub trouble: Option<String>,
    /// Counters of the subscriber.
    pub counted: BTreeMap<&'static str, u64>,
}

/// Roles and reports of all feeds.
#[derive(Default)]
pub(in crate::runtime) struct FeedBoard {
    feeds: Mutex<HashMap<WorkerId, (Role, Option<RunnerReport>)>>,
}

impl FeedBoard {
    pub(super) fn set_role(&self, worker: &WorkerId, role: Role) {
        self.feeds.lock().entry(worker.clone()).or_default().0 = role;
    }

    pub(super) fn set_report(&self, worker: &WorkerId, report: RunnerReport) {
        self.feeds.lock().entry(worker.clone()).or_default().1 = Some(report);
    }

    pub(super) fn remove(&self, worker: &WorkerId) {
        self.feeds.lock().remove(worker);
    }

    /// Returns the feeds of the listed workers that have an event endpoint.
    pub(in crate::runtime) fn views(&self, router: &Router) -> Vec<SubscriberView> {
        let roster = router.roster();
        let workers = roster
            .workers()
            .filter(|worker| worker.description().events.is_some());
        workers
            .map(|worker| self.view(worker.id(), router.link().feed(worker.id())))
            .collect()
    }

    fn view(&self, worker: &WorkerId, view: Option<FeedView>) -> SubscriberView {
        let (role, report) = self.feeds.lock().get(worker).cloned().unwrap_or_default();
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
            trouble: report.and_then(|report| report.trouble),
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
