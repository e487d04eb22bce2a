//! Executes one benchmark run: plays a load against a fleet of gateways and engines, injects the fault if there is one,
//! and collects the results. A [`Sample`] is the record of one successful request.

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};

use crate::fault::Fault;
use crate::fleet::{Fleet, HistogramSummary};
use crate::load::{Load, LoadGenerator, Sample};
use crate::method::Method;
use crate::progress::Progress;
use crate::recovery::{Recovery, inject};
use crate::report::{Quantiles, Run, cache_hit_rate, quantiles};
use crate::setup::Setup;
use crate::tracer::Tracer;
use crate::{POLL_INTERVAL, until};

/// How many request errors a report lists.
pub const ERRORS_SHOWN_MAX: usize = 3;

impl Setup<'_> {
    /// Starts the fleet, plays the load and returns the results.
    ///
    /// # Errors
    /// If a process fails to start or exits unexpectedly, or if the fleet does not recover from the fault.
    pub async fn measure(&self, load: &Load) -> Result<Run> {
        let client = crate::client::Client::new()?;
        let mut fleet = Fleet::start(self, &client).await?;
        self.measure_on(&mut fleet, load).await
    }

    /// Plays the load against a running fleet and returns the results. Records a trace if the setup asks for one.
    pub async fn measure_on(&self, fleet: &mut Fleet, load: &Load) -> Result<Run> {
        if self.method == Method::Covey && !self.is_pinned {
            eprintln!("Dashboard during this run: {}/", fleet.admin_url(0));
        }

        let Some(file) = self.trace_file else {
            return self.run_load(load, fleet).await;
        };
        let tracer = Tracer::start(self, fleet, file).await?;
        let run = self.run_load(load, fleet).await?;
        tracer.finish().await?;
        Ok(run)
    }

    /// Sends the load while injecting the fault, and then gathers the client-side and gateway-side measurements.
    async fn run_load(&self, load: &Load, fleet: &mut Fleet) -> Result<Run> {
        let title = self.fault.map_or_else(|| self.method.title(), Fault::title);
        let progress = match load.pacing.duration() {
            Some(duration) => Progress::timed(title, duration),
            None => Progress::new(title, load.workload.requests()),
        };
        let client = &fleet.client.clone();
        let targets = fleet.targets.clone();
        let generator = LoadGenerator {
            load,
            client,
            targets: &targets,
            balance: self.method.balance(),
            session_header: self.method.session_header(),
            progress: &progress,
        };

        let cpu_before_s = fleet.cpu_s();
        let started = Instant::now();
        let sending = async {
            let (samples, errors) = generator.run().await;
            Ok((samples, errors, started.elapsed()))
        };
        let injecting = self.inject_fault(fleet, load, &progress, started);
        let ((samples, errors, elapsed), recovery) = tokio::try_join!(sending, injecting)?;
        fleet.check()?;

        let mut run = Run {
            title: title.to_owned(),
            name: self.method.name(),
            recovery,
            ..Run::from_samples(&samples, errors.len(), elapsed.as_secs_f64())
        };
        if let Some(duration) = load.pacing.duration() {
            run.requests_per_minute = Some(requests_per_minute(&samples, started, duration));
        }
        if self.measures_cpu_time {
            run.cpu_us = fleet.cpu_us_since(cpu_before_s, samples.len() + errors.len());
        }
        let has_kv_events = self.replay_steps.is_some();
        if has_kv_events {
            run.exact_prediction_rate = exact_prediction_rate(&samples);
        }

        // Request errors fail the command only for Covey. A baseline's errors are just printed.
        for error in errors.iter().take(ERRORS_SHOWN_MAX) {
            if self.method.runs_covey() {
                run.problems.push(error.message.clone());
            } else {
                progress.print(&error.message);
            }
        }

        if self.method == Method::Covey {
            run.add_mesh_results(fleet).await?;
        }
        if let Some(recovery) = &mut run.recovery {
            let problems = recovery.evaluate(&samples, &fleet.engines[0].args.id);
            run.problems.extend(problems);
        }
        Ok(run)
    }

    /// Injects the fault once a quarter of the requests have completed, and waits for the fleet to recover. Returns
    /// `None` if the run has no fault.
    async fn inject_fault(
        &self,
        fleet: &mut Fleet,
        load: &Load,
        progress: &Progress,
        started: Instant,
    ) -> Result<Option<Recovery>> {
        let Some(fault) = self.fault else {
            return Ok(None);
        };

        while progress.completed() < load.workload.requests() / 4 {
            sleep(POLL_INTERVAL).await;
        }

        let seconds = started.elapsed().as_secs_f64();
        progress.print(&format!("Fault after {seconds:.0} s: {}", fault.title()));
        inject(fault, fleet).await.map(Some)
    }
}

impl Run {
    /// Computes the client-side results of a run that took `seconds` and had `errors` failed requests.
    pub fn from_samples(samples: &[Sample], errors: usize, seconds: f64) -> Self {
        Self {
            requests: Some(samples.len() + errors),
            errors: Some(errors),
            seconds: Some(seconds),
            cache_hit_rate: cache_hit_rate(samples.iter()),
            followup_cache_hit_rate: cache_hit_rate(
                samples.iter().filter(|sample| sample.turn > 0),
            ),
            ttft_ms: quantiles(
                samples
                    .iter()
                    .map(|sample| sample.reply.ttft.as_secs_f64() * 1_000.0),
            ),
            lookup_us: quantiles(samples.iter().filter_map(|sample| sample.reply.lookup_us)),
            request_order: samples
                .iter()
                .map(|sample| (sample.session, sample.turn))
                .collect(),
            ..Self::default()
        }
    }

    /// Waits for the gateways to converge, and records the mesh's propagation delay. Failing to converge is reported as
    /// a problem.
    async fn add_mesh_results(&mut self, fleet: &Fleet) -> Result<()> {
        let convergence = until("all gateways are in sync", async || {
            fleet.count_out_of_sync().await == 0
        })
        .await;
        self.out_of_sync_gateways = Some(fleet.count_out_of_sync().await);
        if let Err(timeout) = convergence {
            self.problems.push(format!("{timeout:#}"));
        }

        let mut propagation = Vec::new();
        for gateway in fleet.running() {
            propagation.push(fleet.mesh_status(gateway).await?.propagation_ms);
        }
        self.propagation_ms = merge_quantiles(&propagation);
        Ok(())
    }
}

/// Computes the throughput of a timed run. Only requests whose first token arrived before the deadline count, so that a
/// long queue at the end does not inflate the result.
fn requests_per_minute(samples: &[Sample], started: Instant, duration: Duration) -> f64 {
    let deadline = started + duration;
    let on_time = samples
        .iter()
        .filter(|sample| sample.sent + sample.reply.ttft <= deadline)
        .count();
    on_time as f64 * 60.0 / duration.as_secs_f64()
}

/// Returns the fraction of requests for which the gateway predicted the number of cached tokens exactly.
fn exact_prediction_rate(samples: &[Sample]) -> Option<f64> {
    let exact = samples
        .iter()
        .filter(|sample| sample.reply.predicted_tokens == Some(sample.reply.cached_tokens))
        .count();
    (!samples.is_empty()).then(|| exact as f64 / samples.len() as f64)
}

/// Approximates fleet-wide quantiles by the median of the gateways' medians and the largest 99th percentile. Exact
/// values would require the full histograms.
fn merge_quantiles(histograms: &[HistogramSummary]) -> Option<Quantiles> {
    let non_empty = histograms.iter().filter(|histogram| histogram.count > 0);
    let p99 = non_empty.clone().map(|histogram| histogram.p99).max()? as f64;
    let p50 = quantiles(non_empty.map(|histogram| histogram.p50 as f64))?.p50;
    Some(Quantiles { p50, p99 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_without_measurements_do_not_count_as_fast() {
        let none = HistogramSummary {
            count: 0,
            p50: 0,
            p99: 0,
        };
        let some = HistogramSummary {
            count: 5,
            p50: 2,
            p99: 9,
        };
        assert_eq!(
            merge_quantiles(&[none, some]),
            Some(Quantiles { p50: 2.0, p99: 9.0 })
        );
        assert_eq!(merge_quantiles(&[none]), None);
    }
}
