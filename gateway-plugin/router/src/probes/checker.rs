//! [`Checker`] runs an engine's health checks. [`Health`](crate::workers::Health) turns them into an up or down state.
//!
//! An engine that was down may come back with a different model, so a passed check is held back until the engine's
//! models and metrics have been read again.

use std::time::Duration;

use http::HeaderMap;
use http::header::CONTENT_TYPE;

use super::describer::Describer;
use super::engine::{Engine, PoolUpdate, mutate_read};
use super::reply::Reply;
use super::scraper::Scraper;
use crate::clock::Instant;
use crate::workers::Check;
use crate::workers::probing::{FAILURES_MAX, Probe, ReadError};

const HEALTH_PATH: &str = "/health";
/// How long to wait for a recovering engine's metrics before marking it as up anyway.
const FIRST_REPORT_WAIT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Checker {
    state: State,
    /// When the latest check was started.
    started_at: Instant,
    /// When a check was last passed to the router.
    recorded_at: Instant,
    /// How many consecutive checks were discarded because the model list could not be read.
    discarded_checks: u32,
    got_response: bool,
    lacks_idle_route: bool,
}

#[derive(Clone, Copy, Default)]
enum State {
    #[default]
    Idle,
    AwaitingReply,
    AwaitingModels,
    AwaitingPools(PoolUpdate),
    AwaitingMetrics {
        until: Instant,
    },
}

impl Checker {
    pub(super) const fn is_running(&self) -> bool {
        !matches!(self.state, State::Idle)
    }

    /// Returns whether the last check got any HTTP response, even an error.
    pub(super) const fn got_response(&self) -> bool {
        self.got_response
    }

    /// Starts a check. Some engines have an endpoint that is cheaper than `/health` while they are idle.
    pub(super) fn start(&mut self, engine: &mut Engine) {
        let path = match engine.kind().idle_health {
            Some(path) if !self.lacks_idle_route && !engine.is_slow() && is_idle(engine) => path,
            _ => HEALTH_PATH,
        };

        self.state = State::AwaitingReply;
        self.started_at = engine.now();
        engine.send(Probe::Health, path);
    }

    pub(super) fn on_reply(
        &mut self,
        engine: &mut Engine,
        describer: &mut Describer,
        path: &str,
        reply: Reply,
    ) {
        // Only an error status from `/health` itself can declare an engine down.
        if path != HEALTH_PATH
            && let Some(status @ 300..) = reply.status()
        {
            self.lacks_idle_route = status < 500;
            engine.send(Probe::Health, HEALTH_PATH);
            return;
        }

        self.got_response = reply.status().is_some();
        let check = match reply {
            Reply::NotSent => {
                self.state = State::Idle;
                return;
            }
            Reply::TimedOut => Check::TimedOut {
                started: self.started_at,
            },
            Reply::ConnectionFailed | Reply::Response { status: 500.., .. } => Check::Failed,
            Reply::Response { .. } | Reply::TooLarge => judge_response(engine, reply),
        };
        engine.last_check = Some(check);

        if self.may_come_up(engine, check) {
            describer.read_models(engine);
            self.state = State::AwaitingModels;
        } else {
            self.finish(engine);
        }
    }

    fn may_come_up(&self, engine: &Engine, check: Check) -> bool {
        match check {
            Check::Passed => !engine.is_up(),
            Check::Failed => false,
            // A slow engine also counts as up if it has made progress since the last recorded check.
            Check::TimedOut { .. } => {
                engine.is_down()
                    && engine
                        .ranks()
                        .any(|worker| worker.health().last_seen() > self.recorded_at)
            }
        }
    }

    /// Continues to prepare an engine that is about to come up. Returns the time at which to call this again, if any.
    pub(super) fn advance(
        &mut self,
        engine: &mut Engine,
        describer: &mut Describer,
        scraper: &mut Scraper,
    ) -> Option<Instant> {
        loop {
            match self.state {
                State::Idle | State::AwaitingReply => return None,
                State::AwaitingModels if describer.is_reading_models() => return None,
                State::AwaitingModels if !engine.is_down() => self.read_metrics(engine, scraper),
                State::AwaitingModels if describer.are_models_current() => {
                    describer.expect_new_process();
                    self.state = State::AwaitingPools(PoolUpdate::new(&engine.probes));
                }
                State::AwaitingModels => self.discard_check(engine),
                State::AwaitingPools(update) => match update.recheck_at(&engine.probes) {
                    Some(recheck_at) => return Some(recheck_at),
                    None => self.read_metrics(engine, scraper),
                },
                State::AwaitingMetrics { until } => {
                    if scraper.is_reading() && engine.now() < until {
                        return Some(until);
                    }
                    self.finish(engine);
                }
            }
        }
    }

    /// Makes an owner read the boot ID, without which the mesh cannot track the engine's cache.
    fn read_metrics(&mut self, engine: &mut Engine, scraper: &mut Scraper) {
        if !engine.is_owned() {
            self.finish(engine);
            return;
        }

        engine.request_probe(Probe::ServerInfo);
        engine.record_start(Probe::Metrics);
        scraper.start(engine);
        self.state = State::AwaitingMetrics {
            until: engine.now() + FIRST_REPORT_WAIT,
        };
    }

    /// Keeps the engine down because its models are unknown. If that keeps happening, uses its last known models.
    fn discard_check(&mut self, engine: &Engine) {
        self.state = State::Idle;
        self.discarded_checks += 1;
        if self.discarded_checks >= FAILURES_MAX {
            self.finish(engine);
        }
    }

    fn finish(&mut self, engine: &Engine) {
        self.state = State::Idle;
        self.discarded_checks = 0;
        self.recorded_at = engine.now();

        let check = engine
            .last_check
            .expect("a check should have a result before it finishes");
        for worker in engine.ranks() {
            engine.probes.record_check(worker, check);
        }
    }
}

/// Judges a response that is not a server error.
///
/// An engine without a health endpoint is still alive, so even a 404 normally passes. But if other gateways get a proper
/// answer, then the response came from something that stands between this gateway and the engine.
fn judge_response(engine: &Engine, reply: Reply) -> Check {
    let result = reply.read(|headers, body| (!is_html(headers, body)).then_some(()));
    let error = mutate_read(result, || ()).err();
    engine.record_read(Probe::Health, error);

    if engine.access(Probe::Health).is_blocked() && !error.is_some_and(ReadError::is_transient) {
        Check::Failed
    } else {
        Check::Passed
    }
}

fn is_html(headers: &HeaderMap, body: &[u8]) -> bool {
    let content_type = headers.get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/html"))
        || body.starts_with(b"<")
}

/// Returns whether the engine is up, and no gateway has a request in flight on it.
fn is_idle(engine: &Engine) -> bool {
    engine.is_up()
        && engine
            .ranks()
            .all(|worker| engine.probes.link.mesh_load(worker).requests == 0)
}
