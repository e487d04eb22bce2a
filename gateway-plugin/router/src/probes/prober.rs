//! [`Prober`] is the state machine that probes one engine. It performs no I/O.

use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use strum::VariantArray as _;

use super::checker::Checker;
use super::describer::Describer;
use super::engine::{Action, Engine, ProbeRequest};
use super::inputs::Probes;
use super::reply::Reply;
use super::restarts::RestartCounter;
use super::scraper::Scraper;
use super::sharing::poll_due;
use crate::clock::Instant;
use crate::workers::Worker;
use crate::workers::probing::Probe;

/// Decides which requests to send to an engine, and passes what they reveal to the router.
///
/// A driver calls [`Self::poll`] and carries out each [`Action`] until it is told to wait. The probes run concurrently,
/// so that a slow endpoint on a busy engine does not delay the others.
pub struct Prober {
    engine: Engine,
    checker: Checker,
    describer: Describer,
    scraper: Scraper,
}

impl Prober {
    /// Creates the prober for the engine at `url`. `ranks` are the router's workers with that URL.
    #[must_use]
    pub fn new(probes: Arc<Probes>, url: String, ranks: Vec<Arc<Worker>>) -> Self {
        let mut scraper = Scraper::default();
        scraper.restarts = RestartCounter::new(&ranks, probes.clock.now());

        Self {
            engine: Engine::new(probes, url, ranks),
            checker: Checker::default(),
            describer: Describer::default(),
            scraper,
        }
    }

    /// Returns the next action, and applies what other gateways have published about the engine. The waker in `cx` is
    /// woken whenever the schedule may have changed.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Action {
        if let Some(action) = self.engine.actions.pop_front() {
            return action;
        }

        let can_scrape = self.engine.is_up() && !self.engine.is_failing();
        if can_scrape && self.scraper.restarts.take_gap_check() {
            self.engine.request_probe(Probe::Metrics);
        }

        // Continue the probes that were waiting for another one, before that one can start again.
        let scraper_due = self.scraper.advance(&mut self.engine, &self.describer);
        let checker_due =
            self.checker
                .advance(&mut self.engine, &mut self.describer, &mut self.scraper);
        let schedule_due = self.start_due_probes(cx);

        // These steps depend on the peers' results, which consulting the schedule has just refreshed.
        self.describer.defer_to_owners(&self.engine);
        self.scraper
            .restarts
            .watch(self.engine.is_failing(), self.engine.is_owned());
        self.scraper
            .substitute_if_unavailable(&mut self.engine, &self.describer);

        let until = [scraper_due, checker_due, schedule_due]
            .into_iter()
            .flatten()
            .min();
        self.engine
            .actions
            .pop_front()
            .unwrap_or(Action::Wait { until })
    }

    /// Handles the result of a request. Call [`Self::poll`] afterwards.
    pub fn on_reply(&mut self, request: ProbeRequest, reply: Reply) {
        let engine = &mut self.engine;
        if reply.status().is_some() {
            for worker in engine.ranks() {
                worker.probing.lock().liveness.record_alive(engine.now());
            }
        }
        if reply == Reply::ConnectionFailed {
            self.scraper.restarts.record_unreachable();
        }
        if engine.is_superseded(request) {
            return;
        }

        match request.probe {
            Probe::Health => {
                self.checker
                    .on_reply(engine, &mut self.describer, request.path, reply)
            }
            Probe::Models => self.describer.on_models(engine, reply),
            Probe::Metrics => {
                self.scraper
                    .on_reply(engine, &mut self.describer, request.path, reply)
            }
            Probe::ServerInfo => self.describer.on_server_info(engine, reply),
        }
    }

    /// Starts the probes that are due for any rank. Returns when the next one is due.
    fn start_due_probes(&mut self, cx: &mut Context<'_>) -> Option<Instant> {
        let now = self.engine.now();
        let mut next_due = Instant::NEVER;

        for &probe in Probe::VARIANTS {
            let mut due = self.due(probe, now, cx);
            if due <= now && !self.is_running(probe) {
                self.engine.record_start(probe);
                self.start(probe);
                due = self.due(probe, now, cx);
            }
            if !self.is_running(probe) {
                next_due = next_due.min(due);
            }
        }
        (next_due != Instant::NEVER).then_some(next_due.max(now + Duration::from_micros(1)))
    }

    fn due(&self, probe: Probe, now: Instant, cx: &mut Context<'_>) -> Instant {
        let probes = &self.engine.probes;
        self.engine
            .ranks()
            .map(|worker| poll_due(probes, worker, probe, now, cx))
            .min()
            .unwrap_or(Instant::NEVER)
    }

    fn is_running(&self, probe: Probe) -> bool {
        match probe {
            Probe::Health => self.checker.is_running(),
            Probe::Models => self.describer.is_reading_models(),
            Probe::Metrics => self.scraper.is_running(),
            Probe::ServerInfo => self.describer.is_reading_server_info(),
        }
    }

    /// Starts a probe, unless the engine is in no state to answer it.
    fn start(&mut self, probe: Probe) {
        let engine = &mut self.engine;
        match probe {
            Probe::Health => self.checker.start(engine),
            // Unhealthy workers are used as a last resort, so their models must be known too.
            Probe::Models
                if !engine.is_down() || (self.checker.got_response() && !engine.is_described()) =>
            {
                self.describer.read_models(engine);
            }
            // When health checks time out, only the metrics can show that the engine is still making progress.
            Probe::Metrics if engine.is_up() || engine.is_slow() => self.scraper.start(engine),
            Probe::ServerInfo if engine.is_up() || engine.is_healthy() => {
                self.describer.read_server_info(engine)
            }
            Probe::Models | Probe::Metrics | Probe::ServerInfo => {}
        }
    }
}
