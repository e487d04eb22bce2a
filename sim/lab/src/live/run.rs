//! One run: a fleet under a load, with at most one fault.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::arm::Arm;
use super::client::Client;
use super::fault::Fault;
use super::fleet::{Fleet, Measured};
use super::load::{Load, Player, Sample};
use super::progress::Progress;
use super::recovery::inject;
use super::report::{Quantiles, Run, cached_share, quantiles};
use super::scaling::add_and_drain;
use super::setup::Setup;
use super::states::{Compared, Recorder};
use super::tracer::Tracer;
use super::{POLL, until};

/// Errors of requests in the report.
pub(super) const ERRORS_QUOTED: usize = 3;

impl Setup<'_> {
    /// Starts the fleet, plays the load and returns the results.
    ///
    /// # Errors
    /// If a process cannot start or ends, or if the fleet does not recover from the fault.
    pub(super) async fn measure(&self, load: &Load) -> Result<Run, String> {
        let mut fleet = Fleet::start(self, &Client::new()?).await?;
        self.measure_on(&mut fleet, load).await
    }

    /// Like [`Self::measure`], with a fleet that runs already.
    pub(super) async fn measure_on(&self, fleet: &mut Fleet, load: &Load) -> Result<Run, String> {
        if self.arm == Arm::Mesh && !self.is_pinned {
            eprintln!("Dashboard during this run: {}/", fleet.admin(0));
        }
        let Some(file) = self.trace_file else {
            return self.play(load, fleet).await;
        };
        let tracer = Tracer::start(self, fleet, file).await?;
        let run = self.play(load, fleet).await?;
        tracer.finish().await?;
        Ok(run)
    }

    async fn play(&self, load: &Load, fleet: &mut Fleet) -> Result<Run, String> {
        let title = self.fault.map_or_else(|| self.arm.title(), Fault::title);
        let progress = match load.pace.duration() {
            Some(duration) => Progress::timed(title, duration),
            None => Progress::new(title, load.workload.requests()),
        };
        let client = &fleet.client.clone();
        let recorder = self.replay_steps.map(|_| Recorder::start(fleet));
        let (cpu_s, started, targets) = (fleet.cpu_s(), Instant::now(), fleet.targets.clone());
        let player = Player {
            load,
            client,
            targets: &targets,
            balance: self.arm.balance(),
            session_header: self.arm.session_header(),
            progress: &progress,
        };
        let playing = async { Ok((player.play().await, started.elapsed().as_secs_f64())) };
        let breaking = async {
            if let Some(duration) = load.pace.duration().filter(|_| self.has_scaling) {
                add_and_drain(fleet, self.arm, duration).await?;
            }
            let Some(fault) = self.fault else {
                return Ok(None);
            };
            while progress.completed() < load.workload.requests() / 4 {
                sleep(POLL).await;
            }
            progress.print(&format!(
                "Fault after {:.0} s: {}",
                started.elapsed().as_secs_f64(),
                fault.title()
            ));
            inject(fault, fleet).await.map(Some)
        };
        let (((samples, errors), seconds), recovery) = tokio::try_join!(playing, breaking)?;
        fleet.check()?;
        let requests = samples.len() + errors.len();
        let mut run = Run {
            title: title.to_owned(),
            name: self.arm.name(),
            recovery,
            requests_per_minute: load
                .pace
                .duration()
                .map(|it| per_minute(&samples, started, it)),
            ..Run::of(&samples, errors.len(), seconds)
        };
        if self.has_cpu_time {
            run.cpu_us = fleet.cpu_us_since(cpu_s, requests);
        }
        let quoted = errors.iter().take(ERRORS_QUOTED);
        if self.arm.is_covey() {
            run.problems.extend(quoted.cloned());
        } else {
            quoted.for_each(|why| progress.print(why));
        }
        if self.arm == Arm::Mesh {
            run.add_mesh(fleet).await?;
        }
        if let Some(recorder) = recorder {
            run.add_events(&samples, recorder.finish(fleet).await);
        }
        if let Some(recovery) = &mut run.recovery {
            run.problems
                .extend(recovery.judge(&samples, &fleet.engines[0].args.id));
        }
        Ok(run)
    }
}

impl Run {
    /// Returns the results that clients can measure.
    pub(super) fn of(samples: &[Sample], errors: usize, seconds: f64) -> Self {
        Self {
            requests: Some(samples.len() + errors),
            errors: Some(errors),
            seconds: Some(seconds),
            cached_share: cached_share(samples.iter()),
            followup_cached_share: cached_share(samples.iter().filter(|sample| sample.turn > 0)),
            ttft_ms: quantiles(
                samples
                    .iter()
                    .map(|sample| sample.reply.ttft.as_secs_f64() * 1_000.0),
            ),
            lookup_us: quantiles(samples.iter().filter_map(|sample| sample.reply.lookup_us)),
            order: samples
                .iter()
                .map(|sample| (sample.session, sample.turn))
                .collect(),
            ..Self::default()
        }
    }

    /// Adds the results of KV events.
    fn add_events(&mut self, samples: &[Sample], states: Compared) {
        self.exact_share = exact_share(samples);
        self.problems.extend(states.wrong.first().cloned());
        self.states = Some(states);
    }

    /// Waits until all gateways have the same state, and adds the measurements of the mesh.
    async fn add_mesh(&mut self, fleet: &Fleet) -> Result<(), String> {
        let equal = until("equal state on all gateways", async || {
            fleet.differing().await == 0
        })
        .await;
        self.differing_gateways = Some(fleet.differing().await);
        self.problems.extend(equal.err());
        let mut propagation = Vec::new();
        for gateway in fleet.running() {
            propagation.push(fleet.mesh(gateway).await?.propagation_ms);
        }
        self.propagation_ms = over_all(&propagation);
        Ok(())
    }
}

/// Returns the rate of the successful requests whose first token arrived in time. A long queue at the end gains nothing.
fn per_minute(samples: &[Sample], started: Instant, duration: Duration) -> f64 {
    let is_in_time = |it: &&Sample| it.sent + it.reply.ttft <= started + duration;
    samples.iter().filter(is_in_time).count() as f64 * 60.0 / duration.as_secs_f64()
}

/// Returns the share of requests with an exact prediction of the cached tokens.
fn exact_share(samples: &[Sample]) -> Option<f64> {
    let exact = samples
        .iter()
        .filter(|sample| sample.reply.predicted_tokens == Some(sample.reply.cached_tokens))
        .count();
    (!samples.is_empty()).then(|| exact as f64 / samples.len() as f64)
}

/// Returns the median of the gateways' medians, and the largest 99th percentile. Histograms cannot be merged from
/// quantiles.
fn over_all(measured: &[Measured]) -> Option<Quantiles> {
    let known = || measured.iter().filter(|of| of.count > 0);
    let p99 = known().map(|of| of.p99).max()? as f64;
    Some(Quantiles {
        p99,
        ..quantiles(known().map(|of| of.p50 as f64))?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_without_measurements_do_not_count_as_fast() {
        let none = Measured {
            count: 0,
            p50: 0,
            p99: 0,
        };
        let some = Measured {
            count: 5,
            p50: 2,
            p99: 9,
        };
        assert_eq!(
            over_all(&[none, some]),
            Some(Quantiles { p50: 2.0, p99: 9.0 })
        );
        assert_eq!(over_all(&[none]), None);
    }
}
