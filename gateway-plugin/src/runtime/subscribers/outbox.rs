//! Passes the output of the subscribers on to the mesh node, in order, and reports their state.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::WorkerId;
use covey_crdt::stored::StoredOp;
use covey_mesh::feed::{FeedHealth, FeedReport as Reported};
use covey_mesh::input::Local;
use covey_mesh::net::Mesh;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::kv_events::subscriber::{SubscriberEvent, Why};
use crate::router::FeedState;
use crate::runtime::covey::Covey;
use crate::runtime::runner::{FeedReport, Sink};

/// Pause before an input is submitted again, if the queue of the node was full.
const RETRY: Duration = Duration::from_millis(2);

/// Receives the output of all subscribers.
pub(super) struct Outbox {
    pub(super) covey: Arc<Covey>,
    pub(super) inputs: UnboundedSender<Local>,
}

impl Outbox {
    pub(super) fn submit(&self, input: Local) {
        let _ = self.inputs.send(input);
    }
}

/// Submits inputs to the node in order. If its queue is full, this waits.
pub(super) async fn submit_all(mesh: Mesh, mut inputs: UnboundedReceiver<Local>) {
    while let Some(input) = inputs.recv().await {
        while !mesh.submit(input.clone()) {
            sleep(RETRY).await;
        }
    }
}

impl Sink for Outbox {
    fn ingested(&self, op: StoredOp) {
        self.submit(Local::FeedOp(Box::new(op)));
    }

    fn reset(&self, worker: &WorkerId) {
        info!(%worker, "the engine restarted: its placements are removed");
        self.submit(Local::Reset {
            worker: worker.clone(),
        });
    }

    fn probe(&self, worker: &WorkerId) {
        if let Some(worker) = self.covey.workers().find(worker) {
            worker.request_probe();
        }
    }

    fn ask_hand_off(&self, worker: &WorkerId) {
        self.submit(Local::RequestHandOff {
            worker: worker.clone(),
        });
    }

    fn record_event(&self, worker: &WorkerId, event: SubscriberEvent) {
        match event {
            SubscriberEvent::Generation {
                why: Why::Restart,
                position,
            } => {
                info!(%worker, position, "the engine restarted: a new generation of its events starts");
            }
            SubscriberEvent::Generation {
                why: Why::Raised,
                position,
            } => {
                info!(%worker, position, "an operator removed the worker's coverage: a new generation of its events starts");
            }
            SubscriberEvent::Generation {
                why: Why::Recovered,
                position,
            } => {
                info!(%worker, position, "all events of the engine are available again: a new generation starts");
            }
            SubscriberEvent::Generation {
                why: why @ (Why::Outrun | Why::Stranded),
                position,
            } => {
                warn!(%worker, position, why = why.name(), "another generation of the events was replicated: starting a higher one");
            }
            SubscriberEvent::Generation {
                why: why @ (Why::Late | Why::Gap),
                position,
            } => {
                info!(%worker, position, why = why.name(), "events are not available, after a restart or a gap: a new generation starts");
            }
            SubscriberEvent::Gap { from, to } => {
                info!(%worker, from, to, "events are missing: requesting them again")
            }
            SubscriberEvent::HandedOff { position } => {
                info!(%worker, position, "received the state of the events from another gateway")
            }
            SubscriberEvent::HandOffRefused => {
                warn!(%worker, "the state that another gateway sent cannot be used")
            }
        }
    }

    fn report(&self, worker: &WorkerId, report: FeedReport) {
        let health = report.state.health;
        let state = if health == FeedHealth::Exact {
            FeedState::Complete
        } else {
            FeedState::Partial
        };
        self.covey.feed_changed(worker, state, report.block_tokens);
        let reported = Reported {
            health,
            since_ms: report.state_ms,
            proven_ms: Some(report.proven_ms),
            lag_ms: report.lag_ms,
            position: report.key.as_ref().map_or(0, |key| key.position),
        };
        self.submit(Local::FeedReport {
            worker: worker.clone(),
            report: reported,
        });
        self.covey.feeds().set_report(worker, report);
    }
}
