//! How quickly the mesh spread updates in a run, and what that cost. The field names are also those in `--json` output.

use serde::Serialize;

use super::statistics::{mean, mean_if_complete};
use crate::world::{Delays, WireBytes};

/// The mesh's results in one run, or their mean over several runs.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MeshResults {
    /// The whole measurement window.
    #[serde(flatten)]
    pub whole: MeshPeriod,
    /// The time before the first fault.
    pub before_faults: MeshPeriod,
    /// The time during each fault, in file order.
    pub faults: Vec<MeshPeriod>,
    /// Whether the mesh converged after every fault and at the end. In a mean, whether it did so in every run.
    pub has_converged: bool,
    /// Why the mesh did not converge, such as `gw-0 and gw-1 are not connected`.
    pub divergence: Option<String>,
    /// Seconds from the end of the measurement window until the mesh converged, or `None` if it did not.
    pub converge_s: Option<f64>,
    /// Bytes that all gateways sent during `converge_s`.
    pub heal_bytes: f64,
    /// Seconds in which catching up took all the spare bandwidth of some link.
    pub bandwidth_bound_s: f64,
    /// The longest time that a starting gateway took to become ready.
    pub ready_s: f64,
    /// A time series for charts, at equal intervals. Empty in a mean.
    #[serde(skip)]
    pub over_time: Vec<MeshSample>,
}

/// The mesh's results for part of a run. An update belongs to the period in which it was written.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MeshPeriod {
    /// Median time from writing an update to applying it at a peer. `None` without updates, or if half never arrived.
    pub propagation_p50_s: Option<f64>,
    /// The 99th percentile of that time. `None` without updates, or if more than 1 % never arrived.
    pub propagation_p99_s: Option<f64>,
    /// The number of updates, counted once for each peer that should receive them.
    pub deliveries: f64,
    /// How many of the `deliveries` never happened.
    pub undelivered: f64,
    /// Bytes that the average gateway sent on the wire.
    pub bytes_per_s: f64,
    /// The parts of `bytes_per_s`.
    pub bytes_per_s_by_kind: WireBytes,
    /// The fraction of the time in which new updates queued for the bandwidth of some link.
    pub saturated_ratio: f64,
    /// Delays in seconds, each with the fraction of deliveries that took no longer. Empty in a mean.
    #[serde(skip)]
    pub distribution: Vec<(f64, f64)>,
}

/// A point in the mesh's time series.
#[derive(Clone, Debug, PartialEq)]
pub struct MeshSample {
    /// Seconds on the scenario file's timeline.
    pub at_s: f64,
    /// For each running gateway, the highest age of an update that it lacked since the previous sample.
    pub lags_s: Vec<Option<f64>>,
    /// The bytes that all gateways have sent so far.
    pub sent: WireBytes,
}

impl MeshResults {
    /// Averages runs of the same scenario. Returns `None` if there are none.
    pub(super) fn mean(runs: &[&Self]) -> Option<Self> {
        let fault_count = runs.first()?.faults.len();

        Some(Self {
            whole: MeshPeriod::mean(runs.iter().map(|run| &run.whole)),
            before_faults: MeshPeriod::mean(runs.iter().map(|run| &run.before_faults)),
            faults: (0..fault_count)
                .map(|index| MeshPeriod::mean(runs.iter().map(|run| &run.faults[index])))
                .collect(),
            has_converged: runs.iter().all(|run| run.has_converged),
            divergence: runs.iter().find_map(|run| run.divergence.clone()),
            converge_s: mean_if_complete(runs.iter().map(|run| run.converge_s)),
            heal_bytes: mean(runs.iter().map(|run| run.heal_bytes))?,
            bandwidth_bound_s: mean(runs.iter().map(|run| run.bandwidth_bound_s))?,
            ready_s: mean(runs.iter().map(|run| run.ready_s))?,
            over_time: Vec::new(),
        })
    }
}

impl MeshPeriod {
    pub(super) fn new(delays: &Delays, bytes_per_s: WireBytes, saturated_ratio: f64) -> Self {
        Self {
            propagation_p50_s: delays.quantile_s(0.5),
            propagation_p99_s: delays.quantile_s(0.99),
            deliveries: delays.total() as f64,
            undelivered: delays.undelivered as f64,
            bytes_per_s: bytes_per_s.total(),
            bytes_per_s_by_kind: bytes_per_s,
            saturated_ratio,
            distribution: delays.distribution(),
        }
    }

    /// Averages each metric. A percentile that is infinite in one run has no mean.
    fn mean<'a>(runs: impl Iterator<Item = &'a Self> + Clone) -> Self {
        let average = |field: fn(&Self) -> f64| mean(runs.clone().map(field)).unwrap_or_default();
        let percentile = |field: fn(&Self) -> Option<f64>| {
            let with_updates = runs.clone().filter(|run| run.deliveries > 0.0);
            mean_if_complete(with_updates.map(field))
        };

        Self {
            propagation_p50_s: percentile(|run| run.propagation_p50_s),
            propagation_p99_s: percentile(|run| run.propagation_p99_s),
            deliveries: average(|run| run.deliveries),
            undelivered: average(|run| run.undelivered),
            bytes_per_s: average(|run| run.bytes_per_s),
            bytes_per_s_by_kind: WireBytes {
                updates: average(|run| run.bytes_per_s_by_kind.updates),
                exchanges: average(|run| run.bytes_per_s_by_kind.exchanges),
                repair: average(|run| run.bytes_per_s_by_kind.repair),
                summaries: average(|run| run.bytes_per_s_by_kind.summaries),
                membership: average(|run| run.bytes_per_s_by_kind.membership),
                transport: average(|run| run.bytes_per_s_by_kind.transport),
            },
            saturated_ratio: average(|run| run.saturated_ratio),
            distribution: Vec::new(),
        }
    }
}
