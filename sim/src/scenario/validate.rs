//! Validates a [`Plan`] before it runs.
//!
//! An error identifies the invalid field by its JSON path, such as `events[3].fault.step.node`, and explains which
//! values are valid. In a plan, a *node* is a gateway, and `faults_ms` is the length of the phase in which faults can
//! occur.

use std::fmt::Display;
use std::ops::RangeInclusive;

use covey_crdt::id::{ModelName, ZoneName};
use covey_crdt::limits::{BLOCK_UNITS_MAX, LANES_MAX};
use covey_engine::Group;
use covey_mesh::limits::GATEWAYS_MAX;
use serde_json::Value;

use super::serving::BLOCK_TOKENS_MIN;
use super::{
    CachePlan, Defect, EnginePlan, Fault, MILLION, PENDING_NUMBERS, PathOverride, Plan, Serving,
};
use crate::workload::Arrivals;

/// The longest fault phase: 31 days of virtual time.
const FAULTS_MS_MAX: u64 = 31 * 24 * 3_600_000;
/// The highest rate of generated operations. Gateways would drop anything beyond it.
const OPS_PER_MIN_MAX: u64 = 6_000_000;
const DRIFT_PPM_MAX: i64 = 100_000;
/// The smallest clock error that counts as a permanent defect.
const CLOCK_DEFECT_MS_MIN: u64 = 600;
const BYTES_PER_S: RangeInclusive<u64> = 1..=1 << 40;
const POSITIVE_U32: RangeInclusive<u64> = 1..=u32::MAX as u64;

/// A plan cannot run because one of its fields is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the plan is invalid: {field} {problem}")]
pub struct InvalidPlan {
    /// The field's JSON path.
    pub field: String,
    /// The rest of a sentence about the field, such as `is 0, but must be at least 1`.
    pub problem: String,
}

impl Plan {
    /// Checks whether the plan can run.
    ///
    /// # Errors
    /// Returns the first invalid field.
    pub fn check(&self) -> Result<(), InvalidPlan> {
        check_sizes(self)?;
        check_per_node_lists(self)?;
        check_links(self)?;
        check_broken(self)?;
        if let Some(serving) = &self.serving {
            check_serving(self, serving)?;
            check_zones(self, serving)?;
        }

        for (index, event) in self.events.iter().enumerate() {
            if event.at_ms > self.faults_ms {
                let problem = format!(
                    "is {}, but faults end at faults_ms = {}: move the event or raise faults_ms",
                    event.at_ms, self.faults_ms
                );
                return reject(&format!("events[{index}].at_ms"), problem);
            }

            let fault = serde_json::to_value(event.fault).expect("the plan should be serializable");
            check_fault(self, &format!("events[{index}].fault"), &fault)?;
        }
        Ok(())
    }
}

/// Checks that counts, sizes and durations are in range.
fn check_sizes(plan: &Plan) -> Result<(), InvalidPlan> {
    // A single gateway can serve requests, but a plan that only tests replication needs at least two.
    let nodes_min = if plan.serving.is_some() { 1 } else { 2 };
    check_range("nodes", plan.nodes, nodes_min..=GATEWAYS_MAX)?;
    check_range("workers", plan.workers, 1..=4_096)?;
    check_range("capacity_tokens", plan.capacity_tokens, 1..=1 << 40)?;

    check_range("sessions", plan.sessions, 1..=1 << 20)?;
    check_range("depth_max", plan.depth_max, 1..=4_096)?;
    check_range("ops_per_min", plan.ops_per_min, 1..=OPS_PER_MIN_MAX)?;
    check_range("faults_ms", plan.faults_ms, 1..=FAULTS_MS_MAX)?;
    check_range("quiet_ms", plan.quiet_ms, 0..=FAULTS_MS_MAX)?;

    if let Some(feeds) = plan.feeds {
        check_range("feeds.batch_ms", feeds.batch_ms, 1..=600_000)?;
        check_range("feeds.copies", feeds.copies, 1..=100_000)?;
        check_range("feeds.kept", feeds.retained_batches, 0..=100_000)?;
        check_range("feeds.delay_ms", feeds.delay_ms, 0..=10_000)?;
        check_range("feeds.jitter_ms", feeds.jitter_ms, 0..=10_000)?;
    }
    for cache in &plan.caches {
        check_cache("caches", cache)?;
        check_range("caches.host_blocks", cache.host_blocks, 0..=100_000)?;
    }

    check_range("responses_ppm", plan.responses_ppm, 0..=1_000_000)?;
    check_range("hash_bits", plan.hash_bits, 1..=64)?;
    let valid_ids = plan.nodes + 1..=usize::MAX;
    check_range("sizes.replica_ids", plan.sizes.replica_ids, valid_ids)?;
    let hashes_max = plan.pending_hashes_max;
    check_range("pending_hashes_max", hashes_max, 0..=PENDING_NUMBERS)?;
    check_range("idle_ms", plan.idle_ms, 1..=1 << 40)?;
    check_range("member_delay_ms", plan.member_delay_ms, 0..=FAULTS_MS_MAX)?;
    check_range("probe_delay_ms", plan.probe_delay_ms, 0..=FAULTS_MS_MAX)?;

    if let Some(saves) = plan.saves {
        check_range("saves.interval_ms", saves.interval_ms, 100..=86_400_000)?;
        check_range("saves.section_ms", saves.section_ms, 1..=60_000)?;
    }
    check_range("turn_blocks", plan.turn_blocks, 0..=plan.depth_max)
}

/// Checks the workloads, worker groups and engines.
fn check_serving(plan: &Plan, serving: &Serving) -> Result<(), InvalidPlan> {
    check_range("serving.from_ms", serving.from_ms, 0..=plan.faults_ms)?;
    check_range("serving.worker_delay_ms", serving.worker_delay_ms, 0..=500)?;

    if let Some(tokens) = serving.block_tokens {
        let valid = BLOCK_TOKENS_MIN..=BLOCK_UNITS_MAX;
        check_range("serving.block_tokens", tokens, valid)?;
    }

    for traffic in serving.workload.traffic() {
        if let Arrivals::Rate { per_s } = traffic.arrivals {
            check_range("serving.workload.per_s", per_s.ceil() as u64, 1..=100_000)?;
        }
        if let Some(bytes) = traffic.client.bytes_per_token {
            check_range("serving.workload.bytes_per_token", bytes as u64, 1..=16)?;
        }
        check_model("serving.workload.model", &traffic.client.model)?;
        check_model("serving.workload.adapter", traffic.client.requested_name())?;
        if let Some(tokens) = traffic.client.output_tokens {
            check_range("serving.workload.output_tokens", tokens.get(), 1..=100_000)?;
        }
    }

    if let Some(autoscaler) = serving.autoscaler {
        let field = "serving.autoscaler.initial_workers";
        check_range(field, autoscaler.initial_workers, 1..=plan.workers)?;
    }
    if let Some(limit) = serving.gateway_waiting_max {
        check_range("serving.gateway_waiting_max", limit as u64, POSITIVE_U32)?;
    }

    for (index, group) in serving.groups.iter().enumerate() {
        let path = format!("serving.groups[{index}]");
        let field = format!("{path}.cache_tokens");
        check_range(&field, group.cache_tokens, 1..=1 << 40)?;
        check_model(&format!("{path}.model"), &group.model)?;
        check_engine(&format!("{path}.engine"), &group.engine)?;
    }
    check_engine("serving.engine", &serving.engine)
}

/// Checks that the zones cover all gateways in order, and that every zone that the plan refers to exists.
fn check_zones(plan: &Plan, serving: &Serving) -> Result<(), InvalidPlan> {
    let check_known = |field: &str, name: Option<&String>| match name {
        Some(name) if !serving.zones.iter().any(|zone| zone.name == *name) => {
            reject(field, format!("is `{name}`, which is not in serving.zones"))
        }
        Some(_) | None => Ok(()),
    };

    let mut next_node = 0;
    for (index, zone) in serving.zones.iter().enumerate() {
        let path = format!("serving.zones[{index}]");
        if let Err(error) = ZoneName::new(&zone.name) {
            let problem = format!("is not a valid zone name: {error}");
            return reject(&format!("{path}.name"), problem);
        }

        let last_node = plan.nodes - 1;
        let is_last_zone = index + 1 == serving.zones.len();
        let last_min = if is_last_zone { last_node } else { 0 };
        let (first, last) = zone.gateways.nodes().into_inner();
        let field = |end| format!("{path}.gateways.{end}");
        check_range(&field("first"), first, next_node..=next_node)?;
        check_range(&field("last"), last, last_min.max(next_node)..=last_node)?;
        next_node = last + 1;

        for name in zone.lists.iter().flatten() {
            check_known(&format!("{path}.lists"), Some(name))?;
        }
        if !zone.lists_zone(&zone.name) {
            return reject(&format!("{path}.lists"), "must include the zone itself");
        }
    }

    for (index, group) in serving.groups.iter().enumerate() {
        let field = format!("serving.groups[{index}].zone");
        check_known(&field, group.zone.as_ref())?;
    }
    for traffic in serving.workload.traffic() {
        check_known("serving.workload.zone", traffic.client.zone.as_ref())?;
    }
    Ok(())
}

/// Checks the gateways' start times, clock errors and periodic stalls.
fn check_per_node_lists(plan: &Plan) -> Result<(), InvalidPlan> {
    let nodes = plan.nodes;
    let lengths = [
        ("starts_ms", plan.starts_ms.len()),
        ("offsets_ms", plan.offsets_ms.len()),
        ("drifts_ppm", plan.drifts_ppm.len()),
    ];
    for (field, length) in lengths {
        if length != 0 && length != nodes {
            let problem = format!(
                "has {length} entries, but there are {nodes} nodes: set one per node, or none"
            );
            return reject(field, problem);
        }
    }

    for (node, &start_ms) in plan.starts_ms.iter().enumerate() {
        if start_ms > plan.faults_ms {
            let problem = format!("is {start_ms}, after faults_ms = {}", plan.faults_ms);
            return reject(&format!("starts_ms[{node}]"), problem);
        }
    }

    for (node, drift_ppm) in plan.drifts_ppm.iter().enumerate() {
        if drift_ppm.abs() > DRIFT_PPM_MAX {
            let problem = format!("is {drift_ppm}, but must be at most {DRIFT_PPM_MAX} ppm");
            return reject(&format!("drifts_ppm[{node}]"), problem);
        }
    }

    for (index, slow) in plan.slow.iter().enumerate() {
        check_node(plan, &format!("slow[{index}].node"), slow.node)?;
        let field = format!("slow[{index}].every_ms");
        check_range(&field, slow.every_ms, slow.for_ms + 1..=FAULTS_MS_MAX)?;
    }
    Ok(())
}

/// Checks the network and connection parameters.
fn check_links(plan: &Plan) -> Result<(), InvalidPlan> {
    let network = &plan.network;
    check_range("network.delay_ms", network.delay_ms, 0..=60_000)?;
    check_range("network.jitter_ms", network.jitter_ms, 0..=60_000)?;
    check_range("network.break_chance", network.break_chance, 0.0..=1.0)?;

    check_range("network.loss_ppm", network.loss_ppm, 0..=MILLION)?;
    if let Some(rate) = network.bytes_per_s {
        check_range("network.bytes_per_s", rate, BYTES_PER_S)?;
    }
    for (index, change) in network.overrides.iter().enumerate() {
        check_override(&format!("network.overrides[{index}]"), change)?;
    }
    for (index, event) in plan.events.iter().enumerate() {
        if let Fault::Degrade { change, .. } = &event.fault {
            check_override(&format!("events[{index}].fault.degrade.change"), change)?;
        }
    }

    if let Some(queues) = &network.queues {
        for (index, node) in queues.nodes.iter().enumerate() {
            check_node(plan, &format!("network.queues.nodes[{index}]"), *node)?;
        }
        check_range("network.queues.bytes", queues.bytes, 1..=1 << 30)?;
        check_range(
            "network.queues.bytes_per_s",
            queues.bytes_per_s,
            BYTES_PER_S,
        )?;
    }

    let links = &plan.links;
    let (redial_ms_min, redial_ms_max) = links.redial_ms;
    check_range("links.handshake_delays", links.handshake_delays, 0..=100)?;
    check_range("links.idle_timeout_ms", links.idle_timeout_ms, 1..=600_000)?;
    check_range("links.redial_ms[0]", redial_ms_min, 1..=60_000)?;
    check_range("links.redial_ms[1]", redial_ms_max, redial_ms_min..=600_000)
}

/// Checks that the permanently broken gateways are a minority, and that each has one valid defect.
fn check_broken(plan: &Plan) -> Result<(), InvalidPlan> {
    if plan.broken.len() * 2 >= plan.nodes {
        let problem = format!(
            "has {} of {} nodes: at most a minority can stay broken",
            plan.broken.len(),
            plan.nodes
        );
        return reject("broken", problem);
    }

    for (index, broken) in plan.broken.iter().enumerate() {
        let path = format!("broken[{index}]");
        check_node(plan, &format!("{path}.node"), broken.node)?;
        let earlier = &plan.broken[..index];
        if earlier.iter().any(|other| other.node == broken.node) {
            let problem = format!("is {}, which is already in the list", broken.node);
            return reject(&format!("{path}.node"), problem);
        }

        match broken.defect {
            Defect::Clock { ms } if ms.unsigned_abs() < CLOCK_DEFECT_MS_MIN => {
                let problem = format!(
                    "is {ms}, but must be at least {CLOCK_DEFECT_MS_MIN} or at most -{CLOCK_DEFECT_MS_MIN}"
                );
                return reject(&format!("{path}.defect.clock.ms"), problem);
            }
            Defect::Slow { every_ms, for_ms } => {
                let field = format!("{path}.defect.slow.every_ms");
                check_range(&field, every_ms, for_ms + 1..=FAULTS_MS_MAX)?;
            }
            Defect::Dead
            | Defect::Isolated
            | Defect::NoInbound
            | Defect::NoOutbound
            | Defect::Clock { .. } => {}
        }
    }
    Ok(())
}

/// Recursively checks a fault in its JSON form. All fault kinds use the same field names for gateways, workers and
/// intervals, so a field's name determines its valid values.
fn check_fault(plan: &Plan, path: &str, fields: &Value) -> Result<(), InvalidPlan> {
    for (name, value) in fields.as_object().into_iter().flatten() {
        let field = format!("{path}.{name}");
        let Some(number) = value.as_u64() else {
            check_fault(plan, &field, value)?;
            continue;
        };

        match name.as_str() {
            "node" | "of" | "from" | "to" | "one" | "other" => {
                check_node(plan, &field, number as usize)?
            }
            "status" => check_range(&field, number, 400..=599)?,
            "worker" => check_worker(plan, &field, number)?,
            "on_ms" | "off_ms" | "every_ms" | "count" if number == 0 => {
                return reject(&field, "is 0, but must be at least 1");
            }
            "count" => {
                let first_worker = fields["worker"].as_u64().unwrap_or(0);
                let last_worker = first_worker.saturating_add(number - 1);
                check_worker(plan, &format!("{path}.worker + count - 1"), last_worker)?;
            }
            // These fields are bitmasks with one bit per gateway.
            "side" | "nodes" if plan.nodes < 64 && number >> plan.nodes != 0 => {
                let problem = format!(
                    "selects nodes that do not exist: there are only {} nodes",
                    plan.nodes
                );
                return reject(&field, problem);
            }
            _ => {}
        }
    }
    Ok(())
}

fn check_worker(plan: &Plan, field: &str, worker: u64) -> Result<(), InvalidPlan> {
    check_index(field, worker, plan.workers, "workers")
}

fn check_node(plan: &Plan, field: &str, node: usize) -> Result<(), InvalidPlan> {
    check_index(field, node as u64, plan.nodes, "nodes")
}

/// Checks that `index` is below `count`. `items` describes what is being counted, for the error message.
fn check_index(field: &str, index: u64, count: usize, items: &str) -> Result<(), InvalidPlan> {
    if index < count as u64 {
        return Ok(());
    }

    let last = count - 1;
    let problem = format!("is {index}, but there are {count} {items} (0 to {last})");
    reject(field, problem)
}

fn check_model(field: &str, model: &str) -> Result<(), InvalidPlan> {
    match ModelName::new(model) {
        Ok(_) => Ok(()),
        Err(error) => reject(field, format!("is not a valid model name: {error}")),
    }
}

/// Checks an engine's speeds, request limits and cache.
fn check_engine(path: &str, engine: &EnginePlan) -> Result<(), InvalidPlan> {
    let positive_fields = [
        ("prefill_tokens_per_s", engine.prefill_tokens_per_s.into()),
        ("transfer_tokens_per_s", engine.transfer_tokens_per_s),
        ("running_max", engine.running_max as u64),
        ("waiting_max", engine.waiting_max as u64),
    ];
    for (name, value) in positive_fields {
        check_range(&format!("{path}.{name}"), value, POSITIVE_U32)?;
    }

    let optional_fields = [
        ("external_store_tokens", engine.external_store_tokens),
        (
            "external_store_tokens_per_s",
            engine.external_store_tokens_per_s,
        ),
        ("reported_cache_tokens", engine.reported_cache_tokens),
    ];
    for (name, value) in optional_fields {
        if let Some(value) = value {
            check_range(&format!("{path}.{name}"), value, 1..=1 << 40)?;
        }
    }

    let costs = engine.costs;
    let durations = [
        ("decode_step_us", engine.decode_step_us),
        ("costs.step_overhead_us", costs.step_overhead_us),
        ("costs.decode_per_request_us", costs.decode_per_request_us),
        ("costs.expert_read_us", costs.expert_read_us),
        ("costs.request_overhead_us", costs.request_overhead_us),
    ];
    for (name, duration_us) in durations {
        check_range(&format!("{path}.{name}"), duration_us, 0..=60_000_000)?;
    }

    for adapter in engine.description.iter().flat_map(|plan| &plan.adapters) {
        check_model(&format!("{path}.description.adapters"), adapter)?;
    }

    check_cache(&format!("{path}.cache"), &engine.cache)
}

/// Checks a cache's attention groups.
fn check_cache(path: &str, cache: &CachePlan) -> Result<(), InvalidPlan> {
    let field = format!("{path}.groups");
    check_range(&field, cache.groups.len(), 1..=LANES_MAX)?;

    // Only KV events from a full-attention group reveal block positions.
    if !cache.groups.contains(&Group::Full) {
        return reject(&field, "has no full-attention group: add \"full\"");
    }
    Ok(())
}

fn check_range<T>(field: &str, value: T, valid: RangeInclusive<T>) -> Result<(), InvalidPlan>
where
    T: PartialOrd + Display,
{
    if valid.contains(&value) {
        return Ok(());
    }

    let (min, max) = valid.into_inner();
    let problem = format!("is {value}, but must be between {min} and {max}");
    reject(field, problem)
}

fn reject(field: &str, problem: impl Into<String>) -> Result<(), InvalidPlan> {
    Err(InvalidPlan {
        field: field.to_owned(),
        problem: problem.into(),
    })
}

fn check_override(field: &str, change: &PathOverride) -> Result<(), InvalidPlan> {
    for (name, value, range) in [
        ("delay_us", change.delay_us, 0..=60_000_000),
        ("jitter_us", change.jitter_us, 0..=60_000_000),
        ("loss_ppm", change.loss_ppm, 0..=MILLION),
        ("bytes_per_s", change.bytes_per_s, BYTES_PER_S),
    ] {
        if let Some(value) = value {
            check_range(&format!("{field}.{name}"), value, range)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
