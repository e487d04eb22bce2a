//! [`Setup`]: describes a benchmark run, including which gateways and engines to start and which fault to inject.

use std::path::Path;

use super::Options;
use super::fault::Fault;
use super::method::Method;

/// Which Envoy binary to start, and how many instances.
#[derive(Clone, Copy, Debug)]
pub(super) struct Envoys<'a> {
    pub(super) program: &'a Path,
    pub(super) count: usize,
}

/// Settings of a run.
#[derive(Clone, Copy)]
pub(super) struct Setup<'a> {
    pub(super) options: &'a Options,
    pub(super) method: Method,
    /// The fault to inject once a quarter of the requests have completed.
    pub(super) fault: Option<Fault>,
    /// Whether to start a spare engine that can be added to the gateways during the run.
    pub(super) has_scaling: bool,
    /// How many KV event batches engines keep for replay. If `None`, engines publish no KV events.
    pub(super) replay_steps: Option<u32>,
    /// If set, clients connect to Envoy, and Covey runs as Envoy's endpoint picker.
    pub(super) envoys: Option<Envoys<'a>>,
    /// Whether to measure the gateways' CPU time.
    pub(super) measures_cpu_time: bool,
    /// Whether gateways are pinned to the first CPU core.
    pub(super) is_pinned: bool,
    /// Whether workers respond without reading the prompt.
    pub(super) has_fixed_responses: bool,
    /// New file to which `covey trace` records the requests.
    pub(super) trace_file: Option<&'a Path>,
    /// Additional settings for Covey gateways.
    pub(super) settings: &'a [&'a str],
    /// How many sessions each vllm-router instance may admit per worker, or `None` for its default.
    pub(super) vllm_sessions_max: Option<usize>,
}

impl<'a> Setup<'a> {
    /// Creates a plain run of one routing method, with no fault and all optional features off.
    pub(super) const fn new(options: &'a Options, method: Method) -> Self {
        Self {
            options,
            method,
            fault: None,
            has_scaling: false,
            replay_steps: None,
            envoys: None,
            measures_cpu_time: false,
            is_pinned: false,
            has_fixed_responses: false,
            trace_file: None,
            settings: &[],
            vllm_sessions_max: None,
        }
    }

    /// Returns how many gateways to start. The stick table needs none, because the clients implement it.
    pub(super) const fn gateways(&self) -> usize {
        if matches!(self.method, Method::StickTable) {
            0
        } else if self.method.is_single_instance() {
            1
        } else {
            self.options.gateways
        }
    }
}
