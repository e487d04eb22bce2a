//! Fills in the keys that a scenario leaves out from the fleet that `covey trace` has recorded, and says which it did.

use covey_status::text::plural;
use covey_status::trace::WorkerGroup;
use serde_json::{Map, Value, json};

use super::engines;
use super::groups::WORKERS_MAX;
use super::keys::Keys;
use crate::workload::RecordedFleet;

/// Workers whose caches differ by less than this factor count as equal. Engines on equal GPUs rarely agree exactly.
const EQUAL_CACHE_RATIO: f64 = 1.05;
/// The keys of which any shows that a scenario has its own engine speeds.
const SPEED_KEYS: [&str; 2] = ["prefill_tokens_per_s", "decode_step"];

type Table = Map<String, Value>;

/// Adds the fleet to a valid scenario file, whose keys are `stated`. Returns notes for the report.
pub(super) fn fill_in(document: &mut Value, stated: &Keys, fleet: &RecordedFleet) -> Vec<String> {
    let mut filler = Filler {
        fleet,
        recorded: Vec::new(),
        assumed: Vec::new(),
    };

    if stated.zone.is_empty() && set_default(document, "gateways", json!(fleet.gateways)) {
        let noun = plural(fleet.gateways, "gateway", "gateways");
        filler.recorded.push(format!("{} {noun}", fleet.gateways));
    }
    if stated.autoscaler.is_none() {
        set_default(document, "compare", methods(fleet));
    }
    if fleet.groups.iter().any(|group| group.has_admission_control)
        && set_default(document, "admission_control", json!(true))
    {
        filler.recorded.push("admission control".to_owned());
    }
    filler.add_clients(document);

    // A scenario with groups describes a fleet of its own.
    if stated.group.is_empty() {
        let mut engine = stated.engine.clone();
        filler.add_workers(document, stated.workers, &mut engine);
        filler.add_speeds(&mut engine);
        document["engine"] = engine.into();
    }
    filler.into_notes()
}

struct Filler<'a> {
    fleet: &'a RecordedFleet,
    /// What the recording has supplied.
    recorded: Vec<String>,
    /// What neither the recording nor the scenario says.
    assumed: Vec<&'static str>,
}

impl Filler<'_> {
    fn add_clients(&mut self, document: &mut Value) {
        set_default(document, "workload", json!({}));
        let workload = match &mut document["workload"] {
            Value::Array(workloads) => workloads.first_mut(),
            workload @ Value::Object(_) => Some(workload),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
        };
        let Some(workload) = workload else { return };

        let streaming = format!("{:.0}%", 100.0 * self.fleet.streaming);
        if set_default(workload, "streaming", json!(streaming)) {
            self.recorded
                .push(format!("{streaming} streamed responses"));
        }
        let bytes_per_token = self.fleet.bytes_per_token.clamp(1.0, 16.0);
        set_default(workload, "bytes_per_token", json!(bytes_per_token));
    }

    /// Adds the workers. If the scenario states their `total`, unequal ones keep their proportions.
    fn add_workers(&mut self, document: &mut Value, total: Option<usize>, engine: &mut Table) {
        let groups = merge_similar(&self.fleet.groups);
        let recorded_total: usize = groups.iter().map(|group| group.count).sum();
        if recorded_total == 0 {
            let workers =
                "the default workers, because none had responded when the recording started";
            return self.assumed.push(workers);
        }
        if total.is_none() {
            let noun = plural(recorded_total, "worker", "workers");
            self.recorded.push(format!("{recorded_total} {noun}"));
        }

        let engines: Vec<_> = groups
            .iter()
            .map(|group| self.group_engine(group, engine))
            .collect();
        let total = total.unwrap_or(recorded_total);
        document["workers"] = json!(total);
        if let ([group], [only]) = (&groups[..], &engines[..])
            && group.role == "both"
        {
            return engine.extend(only.clone());
        }

        // Every group keeps one worker, and the other workers are split in proportion.
        let others = total.min(WORKERS_MAX).saturating_sub(groups.len());
        let weight = |group: &WorkerGroup| {
            if recorded_total > groups.len() {
                group.count - 1
            } else {
                1
            }
        };
        let total_weight: usize = groups.iter().map(weight).sum();
        let scaled = |weight: usize| (weight * others + total_weight / 2) / total_weight;

        let mut tables = Vec::new();
        let mut preceding = 0;
        for (group, engine) in groups.iter().zip(engines) {
            let workers = 1 + scaled(preceding + weight(group)) - scaled(preceding);
            preceding += weight(group);
            tables.push(json!({ "workers": workers, "role": group.role, "engine": engine }));
        }
        document["group"] = tables.into();
    }

    /// Returns a group's engine keys, apart from those that the scenario's `engine` settles.
    fn group_engine(&mut self, group: &WorkerGroup, engine: &Table) -> Table {
        let mut keys = Table::new();
        if let Some(slots) = group.slots.filter(|_| !engine.contains_key("slots")) {
            keys.insert("slots".to_owned(), json!(slots.max(1)));
            self.recorded.push(format!("{slots} slots"));
        }
        if engines::names_deployment(engine) || engine.contains_key("cache_tokens") {
            return keys;
        }

        if let Some(tokens) = group.cache_tokens {
            keys.insert("cache_tokens".to_owned(), json!(tokens.max(1_024)));
            self.recorded.push(format!("caches of {tokens} tokens"));
        } else {
            let caches = "the default `engine.cache_tokens` for workers that report no cache size";
            self.assumed.push(caches);
        }
        keys
    }

    fn add_speeds(&mut self, engine: &mut Table) {
        let omits_cached_tokens = json!(self.fleet.cache_hit_rate.is_none());
        engine
            .entry("omit_cached_tokens")
            .or_insert(omits_cached_tokens);
        if engines::names_deployment(engine)
            || SPEED_KEYS.iter().all(|key| engine.contains_key(*key))
        {
            return;
        }
        let Some(speeds) = self.fleet.speeds else {
            let speeds = "the default engine's speed, because too few requests show the real one";
            return self.assumed.push(speeds);
        };

        let prefill_rate = speeds.prefill_tokens_per_s.clamp(1.0, 1e9) as u32;
        let step_us = speeds.decode_step_us.clamp(1.0, 60e6) as u64;
        if !engine.contains_key("prefill_tokens_per_s") {
            self.recorded
                .push(format!("a prefill rate of {prefill_rate} tokens/s"));
        }
        if !engine.contains_key("decode_step") {
            self.recorded
                .push(format!("{:.1} ms per output token", step_us as f64 / 1e3));
        }

        // The measured times already include the cost of the recorded contexts.
        let keys = [
            ("prefill_tokens_per_s", json!(prefill_rate)),
            ("decode_step", json!(format!("{step_us}us"))),
            ("attention_tokens", json!(0)),
            ("decode_read_tokens_per_s", json!(0)),
        ];
        for (key, value) in keys {
            engine.entry(key).or_insert(value);
        }
        self.assumed.push(
            "every worker is as fast as the fastest tenth of the requests show, however large its batch. Real GPUs \
             slow down, so name your engine with `engine.preset` or `engine.model` before you size a fleet",
        );
    }

    fn into_notes(self) -> Vec<String> {
        let mut notes = Vec::new();
        if !self.recorded.is_empty() {
            notes.push(format!("From the recording: {}.", self.recorded.join(", ")));
        }
        if let Some(hit_rate) = self.fleet.cache_hit_rate {
            let percent = 100.0 * hit_rate;
            notes.push(format!(
                "The real workers reported a cache hit rate of {percent:.1}%."
            ));
        }

        notes.push(
            "Assumed: the caches start empty, whereas the real ones may have been warm. Zones, the network, tenants' \
             limits, attention groups and KV offloading are not recorded."
                .to_owned(),
        );
        notes.extend(self.assumed.iter().map(|text| format!("Assumed: {text}.")));
        notes.dedup();
        notes
    }
}

/// Sets a key unless the table has it. Returns whether it did.
fn set_default(table: &mut Value, key: &str, value: Value) -> bool {
    match table.as_object_mut() {
        Some(table) if !table.contains_key(key) => table.insert(key.to_owned(), value).is_none(),
        _ => false,
    }
}

/// Returns the method that the recorded gateways used, followed by its alternatives.
fn methods(fleet: &RecordedFleet) -> Value {
    let recorded = match fleet.policy.as_str() {
        policy @ ("least-load" | "round-robin" | "sticky") => policy,
        _ if fleet.has_mesh || fleet.gateways == 1 => "covey",
        _ => "no-mesh",
    };

    let mut methods = vec!["covey", "no-mesh", "least-connections"];
    methods.extend(fleet.has_session_ids.then_some("stick-table"));
    methods.retain(|method| *method != recorded);
    methods.insert(0, recorded);
    json!(methods)
}

/// Merges groups that differ only in their model, or slightly in their cache size. Encode workers are not simulated.
fn merge_similar(groups: &[WorkerGroup]) -> Vec<WorkerGroup> {
    let mut groups = groups.to_vec();
    groups.retain(|group| matches!(group.role.as_str(), "both" | "prefill" | "decode"));
    groups.sort_by_key(|group| (group.role.clone(), group.slots, group.cache_tokens));
    for group in &mut groups {
        group.count = group.count.min(WORKERS_MAX);
    }

    groups.dedup_by(|larger, smaller| {
        let tokens = |group: &WorkerGroup| group.cache_tokens.unwrap_or(0) as f64;
        let is_similar = (&larger.role, larger.slots) == (&smaller.role, smaller.slots)
            && tokens(larger) <= EQUAL_CACHE_RATIO * tokens(smaller);
        if is_similar {
            smaller.count += larger.count;
        }
        is_similar
    });
    groups
}
