//! Observes the mesh from the start of the measurement window until it has converged after the window's end.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::convergence::Convergence;
use super::mesh_results::{MeshPeriod, MeshResults, MeshSample};
use crate::network::Congestion;
use crate::world::{Propagation, WireBytes, World};

const FIRST_SAMPLE_INTERVAL_US: u64 = 250_000;
/// When a time series has this many intervals, neighbouring ones are merged. Must be even.
const INTERVALS_MAX: usize = 400;

/// The mesh's measurements so far.
pub(super) struct MeshObserver {
    start_us: u64,
    /// The convergence after each fault, in file order.
    pub(super) faults: Vec<Convergence>,
    /// The convergence after the measurement window, once the window has ended.
    end: Option<Convergence>,
    /// The starts and ends of periods that have not been reached yet.
    upcoming_us: BTreeSet<u64>,
    /// The starts and ends of periods that have been reached, by their scheduled time.
    boundaries: BTreeMap<u64, Boundary>,
    /// The bytes that had been sent when the mesh converged at the end.
    converged_bytes: Option<f64>,
    observed_us: u64,
    /// How long some link has been saturated so far.
    saturated_us: u64,
    /// How long catching up has taken all the spare bandwidth of some link so far.
    catching_up_us: u64,
    samples: Vec<MeshSample>,
    sample_interval_us: u64,
    next_sample_us: u64,
}

/// The first observation after a period started or ended.
#[derive(Clone, Copy)]
struct Boundary {
    at_us: u64,
    sent: WireBytes,
    saturated_us: u64,
}

impl MeshObserver {
    pub(super) fn new(start_us: u64, faults_us: &[Range<u64>]) -> Self {
        let fault_times_us = faults_us.iter().flat_map(|fault| [fault.start, fault.end]);
        Self {
            start_us,
            faults: faults_us.iter().cloned().map(Convergence::new).collect(),
            end: None,
            upcoming_us: fault_times_us.chain([start_us]).collect(),
            boundaries: BTreeMap::new(),
            converged_bytes: None,
            observed_us: start_us,
            saturated_us: 0,
            catching_up_us: 0,
            samples: Vec::new(),
            sample_interval_us: FIRST_SAMPLE_INTERVAL_US,
            next_sample_us: start_us,
        }
    }

    /// Updates the measurements. The window ends at `end_us`, which may grow until it is reached.
    pub(super) fn observe(&mut self, world: &World, propagation: &mut Propagation, end_us: u64) {
        let now_us = world.now_us();
        if self.is_finished() {
            return;
        }
        if self.end.is_none() && now_us >= end_us {
            self.end = Some(Convergence::new(end_us..end_us));
            self.upcoming_us.insert(end_us);
        }

        self.observe_congestion(world);
        for scheduled_us in self.upcoming_us.extract_if(..=now_us, |_| true) {
            propagation.start_interval(now_us);
            let mut faults = self.faults.iter();
            if faults.any(|fault| fault.during_us.start == scheduled_us) {
                propagation.start_faults(now_us);
            }

            let boundary = Boundary {
                at_us: now_us,
                sent: world.wire_bytes(),
                saturated_us: self.saturated_us,
            };
            self.boundaries.insert(scheduled_us, boundary);
        }
        for convergence in self.faults.iter_mut().chain(&mut self.end) {
            convergence.observe(world);
        }

        let has_converged = self.end.is_some()
            && self
                .convergences()
                .all(|convergence| convergence.time_s.is_ok());
        if has_converged {
            self.converged_bytes = Some(world.wire_bytes().total());
        }
        if now_us >= self.next_sample_us || has_converged {
            self.sample(world, propagation);
        }
    }

    /// Attributes the time since the previous observation to the links' current state.
    fn observe_congestion(&mut self, world: &World) {
        let elapsed_us = world.now_us().saturating_sub(self.observed_us);
        self.observed_us += elapsed_us;

        match world.mesh.links.network.congestion(world.now_us()) {
            Congestion::None => return,
            Congestion::CatchingUp => self.catching_up_us += elapsed_us,
            Congestion::Saturated => self.saturated_us += elapsed_us,
        }
        for convergence in &mut self.faults {
            convergence.record_full_link(world.now_us(), elapsed_us);
        }
    }

    /// Moves the end of a late restart, which must not have been observed yet.
    pub(super) fn extend_fault(&mut self, index: usize, end_us: u64) {
        self.faults[index].extend_restart(end_us);

        let faults = self.faults.iter();
        self.upcoming_us = faults
            .flat_map(|fault| [fault.during_us.start, fault.during_us.end])
            .chain([self.start_us])
            .filter(|at_us| !self.boundaries.contains_key(at_us))
            .collect();
    }

    /// Returns whether the window has ended and the mesh has converged.
    pub(super) const fn is_finished(&self) -> bool {
        self.converged_bytes.is_some()
    }

    fn convergences(&self) -> impl Iterator<Item = &Convergence> {
        self.faults.iter().chain(&self.end)
    }

    fn sample(&mut self, world: &World, propagation: &mut Propagation) {
        let nodes: Vec<_> = world.running().map(|(_, node, _)| node).collect();
        if self.samples.is_empty() {
            // Discard the peaks of the warm-up.
            propagation.sample_lags_s(&nodes, world.now_us());
        }
        self.samples.push(MeshSample {
            at_s: (world.now_us() - world.timeline_start_us()) as f64 / 1e6,
            lags_s: propagation.sample_lags_s(&nodes, world.now_us()),
            sent: world.wire_bytes(),
        });

        if self.samples.len() > INTERVALS_MAX {
            self.halve_samples();
        }
        self.next_sample_us += self.sample_interval_us;
    }

    /// Doubles the interval between samples, and keeps the peaks of the lag.
    fn halve_samples(&mut self) {
        self.sample_interval_us *= 2;

        let mut remaining = self.samples.split_off(1).into_iter();
        while let (Some(earlier), Some(mut later)) = (remaining.next(), remaining.next()) {
            for (lag_s, earlier_lag_s) in later.lags_s.iter_mut().zip(earlier.lags_s) {
                if earlier_lag_s > *lag_s {
                    *lag_s = earlier_lag_s;
                }
            }
            self.samples.push(later);
        }
    }

    /// Returns the results, or `None` if the plan has no mesh or the run stopped before the window's end.
    pub(super) fn results(&self, world: &World) -> Option<MeshResults> {
        if !world.plan().has_mesh() {
            return None;
        }

        let propagation = world.mesh.meter.propagation.as_ref()?;
        let period = |window_us: &Range<u64>| self.period(world, propagation, window_us);
        let at_end = self.end.as_ref()?;
        let end_us = at_end.during_us.end;
        let faults_us = self.faults.iter().map(|fault| &fault.during_us);
        let starts_us = faults_us.clone().map(|fault| fault.start);
        let first_fault_us = starts_us.fold(end_us, u64::min);

        // A protocol test ends once I10 holds, which can be between two observations.
        let checked_s = world.outcome().converged_ms.map(|ms| ms as f64 / 1e3);
        let obstacle = if checked_s.is_none() {
            self.convergences()
                .find_map(|convergence| convergence.time_s.err())
        } else {
            None
        };
        let final_bytes = self
            .converged_bytes
            .unwrap_or_else(|| world.wire_bytes().total());

        Some(MeshResults {
            whole: period(&(self.start_us..end_us)),
            before_faults: period(&(self.start_us..first_fault_us)),
            faults: faults_us.map(period).collect(),
            has_converged: obstacle.is_none(),
            divergence: obstacle.map(|obstacle| obstacle.to_string()),
            converge_s: at_end.time_s.ok().or(checked_s),
            heal_bytes: final_bytes - self.boundaries[&end_us].sent.total(),
            bandwidth_bound_s: self.catching_up_us as f64 / 1e6,
            ready_s: world.outcome().replication.ready_ms as f64 / 1e3,
            over_time: self.samples.clone(),
        })
    }

    fn period(
        &self,
        world: &World,
        propagation: &Propagation,
        window_us: &Range<u64>,
    ) -> MeshPeriod {
        let start = self.boundaries[&window_us.start];
        let end = self.boundaries[&window_us.end];

        let seconds = (end.at_us - start.at_us).max(1) as f64 / 1e6;
        let gateway_seconds = seconds * world.plan().nodes as f64;
        MeshPeriod::new(
            &propagation.delays(&(start.at_us..end.at_us)),
            end.sent.per_second_since(&start.sent, gateway_seconds),
            (end.saturated_us - start.saturated_us) as f64 / 1e6 / seconds,
        )
    }
}
