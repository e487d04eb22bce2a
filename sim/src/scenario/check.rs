//! Validation of plans. An error names the invalid field and the valid values.
//!
//! Fields are named by their path in the plan's JSON, for example `events[3].fault.step.node`.

use std::fmt;

use covey_crdt::id::ModelName;
use serde_json::Value;

use super::{CachePlan, Defect, EnginePlan, Plan, Serving};
use crate::check::invariants::PENDING_NUMBERS;
use crate::workload::Arrivals;
use covey_engine::Group;

/// Longest fault phase in virtual milliseconds: 31 days.
const FAULTS_MS_MAX: u64 = 31 * 24 * 3_600_000;
/// Most placements per minute. The gateways would drop more.
const OPS_PER_MIN_MAX: u64 = 6_000_000;

/// An invalid plan. The text names the field and the valid values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidPlan(pub String);

impl fmt::Display for InvalidPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the plan is invalid: {}", self.0)
    }
}

impl std::error::Error for InvalidPlan {}

type Checked = Result<(), InvalidPlan>;

impl Plan {
    /// Checks whether the plan can be executed.
    ///
    /// # Errors
    /// [`InvalidPlan`] for the first invalid field.
    pub fn check(&self) -> Checked {
        self.check_sizes()?;
        self.check_lists()?;
        self.check_links()?;
        self.check_broken()?;
        if let Some(serving) = &self.serving {
            self.check_serving(serving)?;
        }
        for (nth, event) in self.events.iter().enumerate() {
            if event.at_ms > self.faults_ms {
                return invalid(format!(
                    "events[{nth}].at_ms is {}, but faults end at faults_ms = {}: move the event or raise faults_ms",
                    event.at_ms, self.faults_ms
                ));
            }
            let fault = serde_json::to_value(event.fault).expect("plain fields can be encoded");
            self.check_fault(&format!("events[{nth}].fault"), &fault)?;
        }
        Ok(())
    }

    fn check_sizes(&self) -> Checked {
        // One gateway can serve requests, but generated ops need a peer.
        let nodes_min = if self.serving.is_some() { 1 } else { 2 };
        within(
            "nodes",
            self.nodes as u64,
            nodes_min,
            covey_mesh::limits::GATEWAYS_MAX as u64,
        )?;
        within("workers", self.workers as u64, 1, 4_096)?;
        within("capacity_tokens", self.capacity_tokens, 1, 1 << 40)?;
        within("sessions", self.sessions, 1, 1 << 20)?;
        within("depth_max", self.depth_max, 1, 4_096)?;
        within("ops_per_min", self.ops_per_min, 1, OPS_PER_MIN_MAX)?;
        within("faults_ms", self.faults_ms, 1, FAULTS_MS_MAX)?;
        within("quiet_ms", self.quiet_ms, 0, FAULTS_MS_MAX)?;
        if let Some(feeds) = self.feeds {
            within("feeds.batch_ms", feeds.batch_ms, 1, 600_000)?;
            within("feeds.copies", feeds.copies, 1, 100_000)?;
            within("feeds.kept", feeds.kept, 0, 100_000)?;
            within("feeds.delay_ms", feeds.delay_ms, 0, 10_000)?;
            within("feeds.jitter_ms", feeds.jitter_ms, 0, 10_000)?;
        }
        for cache in &self.caches {
            check_cache("caches", cache)?;
            within("caches.host_blocks", cache.host_blocks, 0, 100_000)?;
        }
        within("hash_bits", u64::from(self.hash_bits), 1, 64)?;
        within(
            "sizes.replica_ids",
            self.sizes.replica_ids as u64,
            self.nodes as u64 + 1,
            u64::MAX,
        )?;
        within(
            "pending_hashes_max",
            self.pending_hashes_max,
            0,
            PENDING_NUMBERS,
        )?;
        within("idle_ms", self.idle_ms, 1, 1 << 40)?;
        within("member_delay_ms", self.member_delay_ms, 0, FAULTS_MS_MAX)?;
        within("probe_delay_ms", self.probe_delay_ms, 0, FAULTS_MS_MAX)?;
        if let Some(saves) = self.saves {
            within("saves.interval_ms", saves.interval_ms, 100, 86_400_000)?;
            within("saves.section_ms", saves.section_ms, 1, 60_000)?;
        }
        within("turn_blocks", self.turn_blocks, 0, self.depth_max)
    }

    fn check_serving(&self, serving: &Serving) -> Checked {
        within("serving.from_ms", serving.from_ms, 0, self.faults_ms)?;
        for traffic in serving.workload.traffic() {
            if let Arrivals::Rate { per_s } = traffic.arrivals {
                within("serving.workload.per_s", per_s.ceil() as u64, 1, 100_000)?;
            }
            let bytes = traffic.client.bytes_per_token.unwrap_or(1.0);
            within("serving.workload.bytes_per_token", bytes as u64, 1, 16)?;
            check_model("serving.workload.model", &traffic.client.model)?;
        }
        let waiting_max = serving.gateway_waiting_max.unwrap_or(1) as u64;
        within(
            "serving.gateway_waiting_max",
            waiting_max,
            1,
            u32::MAX.into(),
        )?;
        for (nth, group) in serving.groups.iter().enumerate() {
            let place = format!("serving.groups[{nth}]");
            within(
                &format!("{place}.cache_tokens"),
                group.cache_tokens,
                1,
                1 << 40,
            )?;
            check_model(&format!("{place}.model"), &group.model)?;
            check_engine(&format!("{place}.engine"), &group.engine)?;
        }
        check_engine("serving.engine", &serving.engine)
    }

    fn check_lists(&self) -> Checked {
        let lists = [
            ("starts_ms", self.starts_ms.len()),
            ("offsets_ms", self.offsets_ms.len()),
            ("drifts_ppm", self.drifts_ppm.len()),
        ];
        for (name, length) in lists {
            if length != 0 && length != self.nodes {
                let nodes = self.nodes;
                return invalid(format!(
                    "{name} has {length} entries, but there are {nodes} nodes: set one per node, or none"
                ));
            }
        }
        if let Some(nth) = self.starts_ms.iter().position(|ms| *ms > self.faults_ms) {
            return invalid(format!(
                "starts_ms[{nth}] is {}, after faults_ms = {}",
                self.starts_ms[nth], self.faults_ms
            ));
        }
        if let Some(nth) = self.drifts_ppm.iter().position(|ppm| ppm.abs() > 100_000) {
            return invalid(format!(
                "drifts_ppm[{nth}] is {}: set at most 100000 ppm",
                self.drifts_ppm[nth]
            ));
        }
        for (nth, slow) in self.slow.iter().enumerate() {
            self.node(&format!("slow[{nth}].node"), slow.node)?;
            within(
                &format!("slow[{nth}].every_ms"),
                slow.every_ms,
                slow.for_ms + 1,
                FAULTS_MS_MAX,
            )?;
        }
        Ok(())
    }

    fn check_links(&self) -> Checked {
        let (network, links) = (&self.network, &self.links);
        within("network.delay_ms", network.delay_ms, 0, 60_000)?;
        within("network.jitter_ms", network.jitter_ms, 0, 60_000)?;
        if !(0.0..=1.0).contains(&network.break_chance) {
            return invalid(format!(
                "network.break_chance is {}: set 0 to 1",
                network.break_chance
            ));
        }
        if let Some(queues) = &network.queues {
            for (nth, node) in queues.nodes.iter().enumerate() {
                self.node(&format!("network.queues.nodes[{nth}]"), *node)?;
            }
            within("network.queues.bytes", queues.bytes, 1, 1 << 30)?;
            within("network.queues.bytes_per_s", queues.bytes_per_s, 1, 1 << 40)?;
        }
        within("links.handshake_delays", links.handshake_delays, 0, 100)?;
        within("links.idle_timeout_ms", links.idle_timeout_ms, 1, 600_000)?;
        within("links.redial_ms[0]", links.redial_ms.0, 1, 60_000)?;
        within(
            "links.redial_ms[1]",
            links.redial_ms.1,
            links.redial_ms.0,
            600_000,
        )
    }

    fn check_broken(&self) -> Checked {
        let (broken, nodes) = (self.broken.len(), self.nodes);
        if broken * 2 >= nodes {
            return invalid(format!(
                "broken has {broken} of {nodes} nodes: at most a minority can stay broken"
            ));
        }
        for (nth, broken) in self.broken.iter().enumerate() {
            self.node(&format!("broken[{nth}].node"), broken.node)?;
            if self.broken[..nth]
                .iter()
                .any(|other| other.node == broken.node)
            {
                return invalid(format!(
                    "broken[{nth}].node is {}, which is already in the list",
                    broken.node
                ));
            }
            match broken.defect {
                Defect::Clock { ms } if ms.unsigned_abs() < 600 => {
                    return invalid(format!(
                        "broken[{nth}].defect.clock.ms is {ms}: set at least 600 or at most -600"
                    ));
                }
                Defect::Slow { every_ms, for_ms } => {
                    within(
                        &format!("broken[{nth}].defect.slow.every_ms"),
                        every_ms,
                        for_ms + 1,
                        FAULTS_MS_MAX,
                    )?;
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

    /// Checks the fields of a fault. Their names in JSON determine the valid values.
    fn check_fault(&self, place: &str, fields: &Value) -> Checked {
        for (name, value) in fields.as_object().into_iter().flatten() {
            let field = format!("{place}.{name}");
            match (name.as_str(), value.as_u64()) {
                (_, None) => self.check_fault(&field, value)?,
                ("node" | "of" | "from" | "to" | "one" | "other", Some(node)) => {
                    self.node(&field, node as usize)?
                }
                ("worker", Some(worker)) => self.worker(&field, worker)?,
                ("on_ms" | "off_ms" | "every_ms" | "count", Some(0)) => {
                    return invalid(format!("{field} is 0: set at least 1"));
                }
                ("count", Some(count)) => {
                    let first = fields["worker"].as_u64().unwrap_or(0);
                    self.worker(
                        &format!("{place}.worker + count - 1"),
                        first.saturating_add(count - 1),
                    )?;
                }
                ("side" | "nodes", Some(mask)) if self.nodes < 64 && mask >> self.nodes != 0 => {
                    let nodes = self.nodes;
                    return invalid(format!(
                        "{field} has bits above those of the {nodes} nodes: clear them"
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn worker(&self, place: &str, worker: u64) -> Checked {
        if worker < self.workers as u64 {
            return Ok(());
        }
        invalid(format!(
            "{place} is {worker}, but there are {} workers (0 to {})",
            self.workers,
            self.workers - 1
        ))
    }

    fn node(&self, place: &str, node: usize) -> Checked {
        if node < self.nodes {
            return Ok(());
        }
        invalid(format!(
            "{place} is {node}, but there are {} nodes (0 to {})",
            self.nodes,
            self.nodes - 1
        ))
    }
}

fn check_model(place: &str, model: &str) -> Checked {
    ModelName::new(model)
        .map(drop)
        .or_else(|why| invalid(format!("{place} is no name of a model: {why}")))
}

fn check_engine(place: &str, engine: &EnginePlan) -> Checked {
    let positive = [
        ("prefill_tokens_per_s", engine.prefill_tokens_per_s.into()),
        ("transfer_tokens_per_s", engine.transfer_tokens_per_s),
        ("running_max", engine.running_max as u64),
        ("waiting_max", engine.waiting_max as u64),
    ];
    for (name, value) in positive {
        within(&format!("{place}.{name}"), value, 1, u32::MAX.into())?;
    }
    within(
        &format!("{place}.decode_step_us"),
        engine.decode_step_us,
        0,
        60_000_000,
    )?;
    check_cache(&format!("{place}.cache"), &engine.cache)
}

fn check_cache(place: &str, cache: &CachePlan) -> Checked {
    let groups = cache.groups.len() as u64;
    let groups_max = covey_crdt::limits::LANES_MAX as u64;
    within(&format!("{place}.groups"), groups, 1, groups_max)?;
    // Only the events of full attention contain the positions of their blocks.
    let full = cache.groups.iter().filter(|group| **group == Group::Full);
    let place = format!("{place}.groups that are full");
    within(&place, full.count() as u64, 1, groups)
}

fn invalid(what: String) -> Checked {
    Err(InvalidPlan(what))
}

fn within(place: &str, value: u64, least: u64, most: u64) -> Checked {
    if (least..=most).contains(&value) {
        return Ok(());
    }
    invalid(format!("{place} is {value}: set {least} to {most}"))
}

#[cfg(test)]
mod tests;
