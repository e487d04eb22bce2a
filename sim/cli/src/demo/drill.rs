//! The demo's fault drill: partitions the mesh, heals it, and restarts a gateway, while agents keep sending requests.
//!
//! The mesh has *converged* when all gateways report the same digest of their replicas.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result};
use covey_testbed::fleet::Fleet;
use covey_testbed::launch::Switch;
use covey_testbed::load::{BalancingPolicy, FailedRequest, Load, LoadGenerator, Sample};
use covey_testbed::progress::Progress;
use covey_testbed::report::{Run, cache_hit_rate};
use covey_testbed::run::ERRORS_SHOWN_MAX;
use covey_testbed::until;
use tokio::time::{Instant, sleep_until};

/// The gateway that is restarted. Gateway 0 keeps running, because it serves the dashboard.
const RESTARTED_GATEWAY: usize = 1;

/// One part of the drill. All phases have the same duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Healthy,
    Partitioned,
    Healed,
    Restarted,
}

impl Phase {
    pub(super) const ALL: [Self; 4] = [
        Self::Healthy,
        Self::Partitioned,
        Self::Healed,
        Self::Restarted,
    ];

    const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Partitioned => "partitioned",
            Self::Healed => "healed",
            Self::Restarted => "restarted",
        }
    }

    /// Injects or ends the phase's fault. Returns the time to converge, if the mesh has something to recover from.
    async fn begin(self, fleet: &mut Fleet, progress: &Progress) -> Result<Option<Duration>> {
        let started = Instant::now();
        match self {
            Self::Healthy => return Ok(None),
            Self::Partitioned => {
                progress.print("Splitting the mesh into two halves");
                partition(fleet)?;
                return Ok(None);
            }
            Self::Healed => {
                progress.print("Healing the partition");
                switch_of(fleet)?.heal();
            }
            Self::Restarted => {
                progress.print("Killing one gateway, and starting it again with an empty replica");
                fleet.kill(RESTARTED_GATEWAY);
                fleet.restart(RESTARTED_GATEWAY).await?;
            }
        }

        until("the mesh converges", async || {
            fleet.count_out_of_sync().await == 0
        })
        .await?;
        Ok(Some(started.elapsed()))
    }
}

/// What the drill saw of the mesh during one phase.
struct Observation {
    phase: Phase,
    period: Range<Instant>,
    time_to_converge: Option<Duration>,
    /// How many replicas differed from gateway 0's at the end of a partition.
    out_of_sync_gateways: Option<usize>,
}

impl Observation {
    /// Combines the observation with the requests that were sent during the phase.
    fn results(&self, samples: &[Sample], failures: &[FailedRequest]) -> Run {
        let samples = samples
            .iter()
            .filter(|sample| self.period.contains(&sample.sent));
        let followups = samples.clone().filter(|sample| sample.turn > 0);
        let resent = samples.clone().filter(|sample| sample.was_resent);

        let failures = failures
            .iter()
            .filter(|failure| self.period.contains(&failure.sent));
        let errors = failures.clone().count();
        let requests = samples.clone().count() + errors;

        let messages = failures.map(|failure| failure.message.clone());
        let mut problems: Vec<_> = messages.take(ERRORS_SHOWN_MAX).collect();
        if requests == 0 {
            problems.push("no request was sent in this phase; raise --phase-seconds".to_owned());
        }

        Run {
            title: self.phase.name().to_owned(),
            name: format!("covey-{}", self.phase.name()),
            requests: Some(requests),
            errors: Some(errors),
            resent_requests: (self.phase == Phase::Restarted).then(|| resent.count()),
            cache_hit_rate: cache_hit_rate(samples),
            followup_cache_hit_rate: cache_hit_rate(followups),
            out_of_sync_gateways: self.out_of_sync_gateways,
            converge_ms: self.time_to_converge.map(|time| time.as_secs_f64() * 1e3),
            problems,
            ..Run::default()
        }
    }
}

/// Plays a timed `load` against a fleet with a switch, and returns the results of each [`Phase`].
///
/// # Errors
/// If a process exits unexpectedly, or the mesh does not converge.
pub(super) async fn run(fleet: &mut Fleet, load: &Load) -> Result<Vec<Run>> {
    let duration = load
        .pacing
        .duration()
        .expect("the drill's load should be timed");
    let progress = Progress::timed("faults", duration);
    let generator = LoadGenerator {
        load,
        client: &fleet.client.clone(),
        targets: &fleet.targets.clone(),
        balance: BalancingPolicy::Random,
        session_header: None,
        progress: &progress,
    };

    let phase_duration = duration / Phase::ALL.len() as u32;
    let injecting = run_phases(fleet, Instant::now(), phase_duration, &progress);
    let sending = async { Ok(generator.run().await) };
    let (mut observations, (samples, failures)) = tokio::try_join!(injecting, sending)?;
    fleet.check()?;

    // Every request must belong to a phase, even if a busy client sent it late.
    if let Some(last) = observations.last_mut() {
        last.period.end = Instant::now();
    }

    let runs = observations
        .iter()
        .map(|observation| observation.results(&samples, &failures));
    Ok(runs.collect())
}

/// Runs the phases back to back from `start`. A phase lasts longer than `duration` only if the mesh has not converged.
async fn run_phases(
    fleet: &mut Fleet,
    mut start: Instant,
    duration: Duration,
    progress: &Progress,
) -> Result<Vec<Observation>> {
    let mut observations = Vec::new();
    for phase in Phase::ALL {
        let time_to_converge = phase.begin(fleet, progress).await?;
        sleep_until(start + duration).await;

        // In a connected mesh under load, a difference would only mean that an update is on its way.
        let mut out_of_sync_gateways = None;
        if phase == Phase::Partitioned {
            out_of_sync_gateways = Some(fleet.count_out_of_sync().await);
        }

        let end = Instant::now();
        observations.push(Observation {
            phase,
            period: start..end,
            time_to_converge,
            out_of_sync_gateways,
        });
        start = end;
    }
    Ok(observations)
}

/// Cuts all mesh links between the first and the second half of the gateways. Clients and engines stay reachable.
fn partition(fleet: &Fleet) -> Result<()> {
    let switch = switch_of(fleet)?;
    let gateways = fleet.gateways.len();

    for first in 0..gateways / 2 {
        for second in gateways / 2..gateways {
            switch.cut_link(first, second);
        }
    }
    Ok(())
}

fn switch_of(fleet: &Fleet) -> Result<&Switch> {
    fleet
        .switch
        .as_ref()
        .context("this fleet cannot be partitioned")
}
