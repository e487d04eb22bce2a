//! The compared routing methods.
//!
//! Not here: workers (`fleet`), the simulation that calls the methods (`play`).

mod indexed;
mod mesh;

use clap::ValueEnum;

pub use self::mesh::MeshResults;
use super::fleet::{Fleet, Sent};
use super::trace::Request;

/// A routing method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Arm {
    /// Exact caches and queues: compares the two workers that have most of the prompt with two random ones
    ExactP2c,
    /// Each worker in turn
    RoundRobin,
    /// Like exact-p2c, but each gateway has only the coverage of its own requests
    PerGateway,
    /// Like exact-p2c, with the coverage of one index for all gateways, which responds after 0.5 ms or times out after 2 ms
    SharedTier,
    /// llm-d's pickers with their peer syncer: they send each other their placements and loads every 20 ms
    PeerSyncer,
    /// Covey with placements
    Covey,
    /// Covey with the KV events of engines
    CoveyEvents,
    /// Covey without connections between gateways
    CoveyIsolated,
}

impl Arm {
    /// Returns the name in reports.
    #[must_use]
    pub fn name(self) -> String {
        self.to_possible_value()
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }
}

/// Settings of a run in addition to the workload, the fleet and the arm.
#[derive(Clone, Copy, Debug, Default)]
pub struct Setting {
    /// Seed of all random numbers.
    pub seed: u64,
    /// Number of gateways.
    pub gateways: usize,
    /// Fault of the first gateway.
    pub fault: Option<Fault>,
}

/// A fault of the first gateway. Clients continue to send requests to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The kind.
    pub kind: FaultKind,
    /// Start in microseconds.
    pub from_us: u64,
    /// End of the isolation, and of the time for which results are separate, in microseconds.
    pub to_us: u64,
}

/// Kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// The gateway has no connection to the others.
    Isolated,
    /// A new process without state replaces the gateway. It receives requests when it is ready.
    Replaced,
}

/// Result of routing a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) worker: usize,
    /// Duration of the decision in microseconds of virtual time.
    pub(super) took_us: u64,
    /// Whether coverage was not available.
    pub(super) is_degraded: bool,
}

/// A request at a gateway.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival<'a> {
    /// Index of the request in the trace.
    pub(super) nth: usize,
    pub(super) gateway: usize,
    pub(super) request: &'a Request,
}

/// Interface between the simulation and a routing method.
pub(super) trait Router {
    /// Returns whether a gateway accepts requests.
    fn is_ready(&mut self, _now_us: u64, _gateway: usize) -> bool {
        true
    }

    /// Selects a worker.
    fn route(&mut self, now_us: u64, arrival: &Arrival<'_>, fleet: &Fleet) -> Decision;

    /// The worker has received the request.
    fn sent(&mut self, _now_us: u64, _arrival: &Arrival<'_>, _worker: usize) {}

    /// The first byte of the response has arrived. The worker's cache has changed.
    fn responded(&mut self, _now_us: u64, _arrival: &Arrival<'_>, _worker: usize, _sent: &Sent) {}

    /// Returns the results of the mesh after the last response.
    fn finish(&mut self) -> Option<MeshResults> {
        None
    }
}

/// Each gateway uses the workers in turn, and each starts at another one.
struct RoundRobin(Vec<usize>);

impl Router for RoundRobin {
    fn route(&mut self, _: u64, arrival: &Arrival<'_>, fleet: &Fleet) -> Decision {
        let turn = &mut self.0[arrival.gateway];
        *turn += 1;
        Decision {
            worker: *turn % fleet.config.workers,
            ..Decision::default()
        }
    }
}

/// Creates the router of an arm.
pub(super) fn router(arm: Arm, fleet: &Fleet, setting: &Setting) -> Box<dyn Router> {
    match arm {
        Arm::ExactP2c => Box::new(indexed::Exact::new(setting.seed)),
        Arm::RoundRobin => Box::new(RoundRobin((0..setting.gateways).collect())),
        Arm::PerGateway => Box::new(indexed::PerGateway::new(setting, fleet)),
        Arm::SharedTier => Box::new(indexed::SharedTier::new(setting.seed, fleet)),
        Arm::PeerSyncer | Arm::Covey | Arm::CoveyEvents | Arm::CoveyIsolated => {
            Box::new(mesh::MeshRouter::new(arm, fleet, setting))
        }
    }
}
