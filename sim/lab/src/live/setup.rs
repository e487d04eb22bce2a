//! Settings of a run: the fleet and its fault.

use std::path::Path;

use super::Options;
use super::arm::Arm;

use super::fault::Fault;

/// The Envoys of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Envoys<'a> {
    pub(super) program: &'a Path,
    pub(super) count: usize,
}

/// Settings of a run.
#[derive(Clone, Copy)]
pub(super) struct Setup<'a> {
    pub(super) options: &'a Options,
    pub(super) arm: Arm,
    /// Injected after a quarter of the requests.
    pub(super) fault: Option<Fault>,
    /// Whether a worker is added and another one is drained, in a run with a fixed duration.
    pub(super) has_scaling: bool,
    /// Number of batches of KV events that engines keep for replays. `None`: engines publish no events.
    pub(super) replay_steps: Option<u32>,
    /// Envoys that clients use. The gateways are pickers then.
    pub(super) envoys: Option<Envoys<'a>>,
    /// Whether to measure the gateways' CPU time.
    pub(super) has_cpu_time: bool,
    /// Whether gateways use the first core only.
    pub(super) is_pinned: bool,
    /// Whether workers respond without reading the prompt.
    pub(super) has_fixed_responses: bool,
    /// New file to which `covey trace` records the requests.
    pub(super) trace_file: Option<&'a Path>,
    /// More settings of Covey's gateways.
    pub(super) settings: &'a [&'a str],
}

impl<'a> Setup<'a> {
    pub(super) const fn new(options: &'a Options, arm: Arm) -> Self {
        Self {
            options,
            arm,
            fault: None,
            has_scaling: false,
            replay_steps: None,
            envoys: None,
            has_cpu_time: false,
            is_pinned: false,
            has_fixed_responses: false,
            trace_file: None,
            settings: &[],
        }
    }

    /// Returns the number of gateways.
    pub(super) const fn gateways(&self) -> usize {
        if matches!(self.arm, Arm::StickTable) {
            0
        } else if self.arm.is_single() {
            1
        } else {
            self.options.gateways
        }
    }
}
