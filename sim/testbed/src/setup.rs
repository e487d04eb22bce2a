//! [`Setup`]: describes a benchmark run, including which gateways and engines to start and which fault to inject.

use std::path::Path;

use crate::Options;
use crate::fault::Fault;
use crate::method::Method;

/// Which Envoy binary to start, and how many instances.
#[derive(Clone, Copy, Debug)]
pub struct Envoys<'a> {
    /// The path of the Envoy binary.
    pub program: &'a Path,
    /// The number of instances.
    pub count: usize,
}

/// Settings of a run.
#[derive(Clone, Copy)]
pub struct Setup<'a> {
    /// The size and speed of the fleet.
    pub options: &'a Options,
    /// The router to measure.
    pub method: Method,
    /// The fault to inject once a quarter of the requests have completed.
    pub fault: Option<Fault>,
    /// Whether mesh traffic passes through a switch that can cut links. [`Fault::Cut`] implies this.
    pub has_switch: bool,
    /// Whether to start a spare engine that can be added to the gateways during the run.
    pub has_scaling: bool,
    /// How many KV event batches engines keep for replay. If `None`, engines publish no KV events.
    pub replay_steps: Option<u32>,
    /// If set, clients connect to Envoy, and Covey runs as Envoy's endpoint picker.
    pub envoys: Option<Envoys<'a>>,
    /// Whether to measure the gateways' CPU time.
    pub measures_cpu_time: bool,
    /// Whether gateways are pinned to the first CPU core.
    pub is_pinned: bool,
    /// Whether workers respond without reading the prompt.
    pub has_fixed_responses: bool,
    /// New file to which `covey trace` records the requests.
    pub trace_file: Option<&'a Path>,
    /// Whether Covey gateways use admission control.
    pub has_admission_control: bool,
    /// Additional settings for Covey gateways.
    pub settings: &'a [&'a str],
    /// How many sessions each vllm-router instance may admit per worker, or `None` for its default.
    pub vllm_sessions_max: Option<usize>,
}

impl<'a> Setup<'a> {
    /// Creates a plain run of one routing method, with no fault and all optional features off.
    pub const fn new(options: &'a Options, method: Method) -> Self {
        Self {
            options,
            method,
            fault: None,
            has_switch: false,
            has_scaling: false,
            replay_steps: None,
            envoys: None,
            measures_cpu_time: false,
            is_pinned: false,
            has_fixed_responses: false,
            trace_file: None,
            has_admission_control: false,
            settings: &[],
            vllm_sessions_max: None,
        }
    }

    /// Returns how many gateways to start. A method that the clients implement needs none.
    pub const fn gateways(&self) -> usize {
        if self.method.is_in_clients() {
            0
        } else if self.method.is_single_instance() {
            1
        } else {
            self.options.gateways
        }
    }
}
