//! [`Engine`] holds the state that all probes of one engine share, and queues their [`Action`]s for the driver.
//!
//! The router treats each data-parallel *rank* as a separate worker. Ranks share one server and URL, so they are probed
//! together.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::{BootId, Incarnation};
use covey_crdt::mutant;
use strum::EnumCount as _;

use crate::clock::{Instant, TICK};
use crate::engine::EngineKind;
use crate::workers::probing::{Access, FAILURES_MAX, Probe, ReadError};
use crate::workers::{Check, Worker};

use super::inputs::Probes;

/// What a [`Prober`](super::Prober) asks its driver to do.
#[derive(Debug)]
#[must_use = "a probe that is never answered is never repeated"]
pub enum Action {
    /// Send a GET request, and pass its result to [`Prober::on_reply`](super::Prober::on_reply).
    Send(ProbeRequest),
    /// Call [`Probes::publish_boot_id`](super::Probes::publish_boot_id), unless an operator has removed the worker.
    Publish(EngineProcess),
    /// Poll again when the waker is woken, when a reply arrives, or at the deadline.
    Wait {
        /// The deadline on the router's clock, if there is one.
        until: Option<Instant>,
    },
}

/// One HTTP request of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeRequest {
    /// The probe that the request belongs to.
    pub probe: Probe,
    /// The path and query, relative to the engine's URL.
    pub path: &'static str,
    /// Identifies the request, so that the reply to a superseded one can be ignored.
    number: u64,
}

impl ProbeRequest {
    /// Returns how long the driver should wait for the complete response.
    #[must_use]
    pub const fn timeout(&self) -> Duration {
        Duration::from_secs(match self.probe {
            Probe::Health => 2,
            Probe::Models => 3,
            // Busy engines are slow to render their metrics.
            Probe::Metrics => 5,
            // SGLang serves `/server_info` from its scheduler, which is even slower under load.
            Probe::ServerInfo => 10,
        })
    }

    /// Returns whether the driver has to read the body of a response with this status.
    #[must_use]
    pub fn needs_body(&self, status: u16) -> bool {
        self.probe != Probe::Health && (200..300).contains(&status)
    }
}

/// The engine process behind a worker, as a metrics scrape found it.
#[derive(Clone, Debug)]
pub struct EngineProcess {
    /// The worker that was scraped.
    pub worker: Arc<Worker>,
    /// The worker's incarnation before the scrape.
    pub started_at: Incarnation,
    /// Identifies the process.
    pub boot_id: BootId,
    /// The cache size, including any offloading tier.
    pub capacity_tokens: Option<u64>,
}

/// The server at one URL.
pub(super) struct Engine {
    pub(super) probes: Arc<Probes>,
    pub(super) url: String,
    ranks: Vec<Arc<Worker>>,
    /// The result of this gateway's last health check.
    pub(super) last_check: Option<Check>,
    pub(super) actions: VecDeque<Action>,
    /// The number of each probe's latest request.
    request_numbers: [u64; Probe::COUNT],
}

impl Engine {
    pub(super) const fn new(probes: Arc<Probes>, url: String, ranks: Vec<Arc<Worker>>) -> Self {
        Self {
            probes,
            url,
            ranks,
            last_check: None,
            actions: VecDeque::new(),
            request_numbers: [0; Probe::COUNT],
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.probes.clock.now()
    }

    /// Returns the engine's workers, one per data-parallel rank.
    pub(super) fn ranks(&self) -> impl Iterator<Item = &Arc<Worker>> {
        // Skip workers whose URL has changed, since the driver replaces the prober only after the next router tick.
        self.ranks
            .iter()
            .filter(|worker| worker.peek_spec().url == self.url)
    }

    pub(super) fn kind(&self) -> &'static EngineKind {
        self.ranks()
            .next()
            .and_then(|worker| worker.reported_engine())
            .unwrap_or_default()
    }

    /// Returns whether this gateway probes the engine on behalf of the mesh.
    pub(super) fn is_owned(&self) -> bool {
        self.ranks().any(|worker| worker.is_probe_owner())
    }

    pub(super) fn is_described(&self) -> bool {
        self.ranks().all(|worker| worker.is_described())
    }

    pub(super) fn is_down(&self) -> bool {
        self.ranks().any(|worker| worker.health().is_down())
    }

    pub(super) fn is_failing(&self) -> bool {
        self.ranks().any(|worker| worker.health().is_failing())
    }

    pub(super) fn is_up(&self) -> bool {
        self.ranks()
            .all(|worker| worker.health().is_up() == Some(true))
    }

    /// Returns whether the last health check timed out, which may only mean that the engine is busy.
    pub(super) const fn is_slow(&self) -> bool {
        matches!(self.last_check, Some(Check::TimedOut { .. }))
    }

    /// Returns whether the last health check passed. The owners' checks count until this gateway has run its own.
    pub(super) fn is_healthy(&self) -> bool {
        match self.last_check {
            Some(check) => check == Check::Passed,
            None => self.is_up(),
        }
    }

    /// Queues a request. It supersedes the probe's request in flight, whose reply may predate an engine restart.
    pub(super) fn send(&mut self, probe: Probe, path: &'static str) {
        let number = &mut self.request_numbers[probe as usize];
        *number += 1;
        self.actions.push_back(Action::Send(ProbeRequest {
            probe,
            path,
            number: *number,
        }));
    }

    pub(super) const fn is_superseded(&self, request: ProbeRequest) -> bool {
        request.number != self.request_numbers[request.probe as usize]
    }

    /// Makes a probe due now.
    pub(super) fn request_probe(&self, probe: Probe) {
        for worker in self.ranks() {
            worker.request_probe(probe);
        }
    }

    pub(super) fn record_start(&self, probe: Probe) {
        for worker in self.ranks() {
            self.probes.record_start(worker, probe);
        }
    }

    /// Records whether an endpoint could be read. `error` is `None` after a success.
    pub(super) fn record_read(&self, probe: Probe, error: Option<ReadError>) {
        for worker in self.ranks() {
            self.probes.record_read(worker, probe, error);
        }
    }

    /// Returns whether an endpoint has been failing for so long that a gateway which can read it would have taken over.
    pub(super) fn have_peers_had_time(&self, probe: Probe) -> bool {
        self.probes.link.view().gateways() == 1 || self.access(probe).failures >= FAILURES_MAX
    }

    /// Returns who can read an endpoint. The answer is the same for all ranks.
    pub(super) fn access(&self, probe: Probe) -> Access {
        self.ranks()
            .next()
            .map(|worker| worker.probing.lock().access(probe))
            .unwrap_or_default()
    }
}

/// Waits until the router's pools reflect the descriptions recorded so far.
#[derive(Clone, Copy)]
pub(super) struct PoolUpdate {
    done_at_tick: u64,
}

impl PoolUpdate {
    pub(super) fn new(probes: &Probes) -> Self {
        // One tick is not enough, because it may have started before the change.
        let ticks = if probes.fleet.is_current() { 0 } else { 2 };
        Self {
            done_at_tick: probes.owners.ticks() + ticks,
        }
    }

    /// Returns when to check again, or `None` if the pools are up to date.
    pub(super) fn recheck_at(self, probes: &Probes) -> Option<Instant> {
        if probes.owners.ticks() >= self.done_at_tick {
            return None;
        }

        probes.fleet.tick_wanted.raise();
        Some(probes.clock.now() + TICK)
    }
}

/// A deliberate bug for mutation testing: mistakes a refused read for an `empty` result, which is then shared.
pub(super) fn mutate_read<T>(
    result: Result<T, ReadError>,
    empty: fn() -> T,
) -> Result<T, ReadError> {
    match result {
        Err(error) if mutant::is_active("failed-read-published") && !error.is_transient() => {
            Ok(empty())
        }
        result => result,
    }
}
