//! Builds a scenario's worker groups from its `[[group]]` and `[engine]` tables and the engine presets.
//!
//! A *group* is a set of identical workers. A file without `[[group]]` tables has one implicit group.

use covey_crdt::id::ModelName;
use covey_crdt::limits::LANES_MAX;
use covey_engine::{Group, StepCosts};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::decode::{deserialize, suggest};
use super::error::{KeyError, in_range};
use super::keys::{EngineKeys, GroupKeys, Keys};
use super::quantity::Time;
use crate::scenario::{CachePlan, EnginePlan, WorkerGroup, WorkerRole};
use crate::workload::MODEL;

/// The maximum fleet size.
pub const WORKERS_MAX: usize = 4_096;
const DEFAULT_WORKERS: usize = 12;
/// The maximum total cache size. Simulated engines allocate all their blocks up front, which takes about 5 GB at this
/// limit.
const FLEET_CACHE_TOKENS_MAX: u64 = 8_000_000_000;
const PRESETS: &str = include_str!("../../../scenarios/engines.toml");

/// An `[engine]` table that has not been deserialized yet, so that it can be merged with others.
type EngineTable = Map<String, Value>;

/// A group's model and worker count.
pub(super) struct GroupSize<'a> {
    pub(super) model: &'a str,
    pub(super) workers: usize,
}

/// Engine parameters for a specific model and GPU type.
#[derive(Deserialize)]
struct Preset {
    /// Where the parameters come from.
    source: String,
    /// How far the engine model deviates from that source.
    error: String,
    #[serde(flatten)]
    keys: EngineTable,
}

impl Preset {
    /// Validates an engine table's keys. Returns the name and contents of its preset, if it selects one.
    fn selected_by(table: &EngineTable) -> Result<Option<(String, Self)>, KeyError> {
        let Some(name) = deserialize::<EngineKeys>(table.clone().into())?.preset else {
            return Ok(None);
        };

        let presets: Map<String, Value> =
            toml::from_str(PRESETS).expect("the built-in engine presets should be valid TOML");
        let Some(preset) = presets.get(&name) else {
            let names: Vec<_> = presets.keys().map(String::as_str).collect();
            let problem = format!("unknown preset `{name}`; {}", suggest(&name, &names));
            return Err(KeyError::new("preset", problem));
        };
        Ok(Some((name, deserialize(preset.clone())?)))
    }
}

/// Determines each group's size. Groups without a `workers` key split the rest of the fleet evenly.
pub(super) fn group_sizes(keys: &Keys) -> Result<Vec<GroupSize<'_>>, KeyError> {
    if let Some(workers) = keys.workers {
        in_range("workers", workers, 1, WORKERS_MAX)?;
    }
    if keys.group.is_empty() {
        return Ok(vec![GroupSize {
            model: MODEL,
            workers: keys.workers.unwrap_or(DEFAULT_WORKERS),
        }]);
    }

    let mut assigned = 0;
    let mut unsized_groups = 0;
    for (index, group) in keys.group.iter().enumerate() {
        if let Some(workers) = group.workers {
            assigned += in_range(&format!("group[{index}].workers"), workers, 0, WORKERS_MAX)?;
        } else {
            unsized_groups += 1;
        }
    }

    // Every worker needs a group, and every unsized group needs at least one worker.
    let default_total = if unsized_groups == 0 {
        assigned
    } else {
        DEFAULT_WORKERS
    };
    let total = keys.workers.unwrap_or(default_total);
    if total < assigned + unsized_groups || (unsized_groups == 0 && total != assigned) {
        let problem = format!(
            "the fleet has {total} workers, but its groups add up to {assigned}; correct or remove this key. Groups without a size split the remaining workers"
        );
        return Err(KeyError::new("workers", problem));
    }

    let mut remaining = in_range("workers", total, 1, WORKERS_MAX)? - assigned;
    let mut sizes = Vec::new();
    for group in &keys.group {
        let workers = group.workers.unwrap_or_else(|| {
            let portion = remaining.div_ceil(unsized_groups);
            remaining -= portion;
            unsized_groups -= 1;
            portion
        });
        let model = group.model.as_deref().unwrap_or(MODEL);
        sizes.push(GroupSize { model, workers });
    }
    Ok(sizes)
}

/// Builds and validates the worker groups. `sizes` is the result of [`group_sizes`].
pub(super) fn build_groups(
    keys: &Keys,
    sizes: &[GroupSize<'_>],
    block_tokens: u32,
) -> Result<Vec<WorkerGroup>, KeyError> {
    let fleet_size: usize = sizes.iter().map(|size| size.workers).sum();
    let with_engine = |overrides: &EngineTable| {
        merge_engine_keys(&keys.engine, overrides)
            .and_then(|engine| uniform_fleet(&engine, fleet_size, block_tokens))
            .map_err(|error| error.under("engine"))
    };

    // Always validate the top-level engine first, so that its errors are not blamed on a group.
    let implicit_group = with_engine(&Map::new())?;
    if keys.group.is_empty() {
        return Ok(vec![implicit_group]);
    }

    let mut groups = Vec::new();
    for (index, (group, size)) in keys.group.iter().zip(sizes).enumerate() {
        let in_table = |error: KeyError| error.under(&format!("group[{index}]"));
        ModelName::new(size.model).map_err(|error| in_table(KeyError::new("model", error)))?;
        groups.push(WorkerGroup {
            name: group_name(group, &groups).map_err(in_table)?,
            workers: size.workers,
            model: size.model.to_owned(),
            role: group.role,
            ..with_engine(&group.engine).map_err(in_table)?
        });
    }

    resolve_roles(&mut groups)?;
    Ok(groups)
}

/// Merges the top-level `[engine]` table with a group's engine table.
///
/// From lowest to highest precedence, the layers are the top-level preset, the top-level keys, the group's preset and
/// the group's keys. A group with a preset ignores the top-level preset entirely.
fn merge_engine_keys(top_level: &EngineTable, group: &EngineTable) -> Result<EngineKeys, KeyError> {
    let top_level_preset = Preset::selected_by(top_level)?;
    let group_preset = Preset::selected_by(group)?;

    let mut merged = Map::new();
    if let Some((_, preset)) = top_level_preset
        && group_preset.is_none()
    {
        merged.extend(preset.keys);
    }
    merged.extend(top_level.clone());
    if let Some((_, preset)) = group_preset {
        merged.extend(preset.keys);
    }
    merged.extend(group.clone());

    deserialize(merged.into())
}

/// Checks that prefill workers have decode workers to hand over to, and turns disaggregation off for models without
/// prefill workers. The latter lets a sweep over the prefill worker count start at 0.
fn resolve_roles(groups: &mut [WorkerGroup]) -> Result<(), KeyError> {
    for (index, group) in groups.iter().enumerate() {
        let is_prefill = group.role == WorkerRole::Prefill && group.workers > 0;
        if is_prefill && !has_workers(groups, &group.model, WorkerRole::Decode) {
            let problem = "prefill workers need decode workers; add a group for the same model with role = \"decode\"";
            return Err(KeyError::new(&format!("group[{index}].role"), problem));
        }
    }

    for index in 0..groups.len() {
        if !has_workers(groups, &groups[index].model, WorkerRole::Prefill) {
            groups[index].role = WorkerRole::Both;
        }
    }
    Ok(())
}

fn has_workers(groups: &[WorkerGroup], model: &str, role: WorkerRole) -> bool {
    groups
        .iter()
        .any(|group| group.model == model && group.role == role && group.workers > 0)
}

/// Returns one note for the report about each preset in use, with its source and accuracy.
pub(super) fn preset_notes(keys: &Keys) -> Vec<String> {
    let group_tables = keys.group.iter().map(|group| &group.engine);

    let mut notes = Vec::new();
    for table in group_tables.chain([&keys.engine]) {
        if let Ok(Some((name, Preset { source, error, .. }))) = Preset::selected_by(table) {
            notes.push(format!(
                "The engine {name} is {source}, not a measurement. The fit is off by up to {error}."
            ));
        }
    }

    notes.sort();
    notes.dedup();
    notes
}

/// Returns a group's validated name, which defaults to `group-N`. Commas are reserved for separating fault targets.
fn group_name(keys: &GroupKeys, earlier: &[WorkerGroup]) -> Result<String, KeyError> {
    let name = keys
        .name
        .clone()
        .unwrap_or_else(|| format!("group-{}", earlier.len()));

    let is_taken = earlier.iter().any(|group| group.name == name);
    if name.is_empty() || name.contains(',') || is_taken {
        return Err(KeyError::new(
            "name",
            "the name must be unique and must not contain commas",
        ));
    }
    Ok(name)
}

/// Validates an engine's keys, and returns a group in which the whole fleet uses that engine.
fn uniform_fleet(
    keys: &EngineKeys,
    fleet_size: usize,
    block_tokens: u32,
) -> Result<WorkerGroup, KeyError> {
    // `keys.groups` lists the model's attention groups, which are unrelated to worker groups.
    if !keys.groups.contains(&Group::Full) || keys.groups.len() > LANES_MAX {
        let problem =
            format!("must have at most {LANES_MAX} groups, including at least one \"full\"");
        return Err(KeyError::new("groups", problem));
    }

    let engine = EnginePlan {
        prefill_tokens_per_s: in_range(
            "prefill_tokens_per_s",
            keys.prefill_tokens_per_s,
            1,
            1 << 30,
        )?,
        attention_tokens: keys.attention_tokens,
        chunk_tokens: in_range("chunk_tokens", keys.chunk_tokens, 1, 1 << 30)?,
        decode_step_us: engine_time_us("decode_step", keys.decode_step)?,
        decode_read_tokens_per_s: keys.decode_read_tokens_per_s,
        costs: step_costs(keys)?,
        running_max: in_range("slots", keys.slots, 1, 1 << 20)?,
        waiting_max: in_range("queue", keys.queue, 1, 1 << 30)?,
        host_tokens_per_s: keys
            .host_tokens_per_s
            .map(|rate| in_range("host_tokens_per_s", rate, 1_000, 1 << 30))
            .transpose()?,
        transfer_tokens_per_s: in_range(
            "transfer_tokens_per_s",
            keys.transfer_tokens_per_s,
            1,
            1 << 30,
        )?,
        cache: CachePlan {
            groups: keys.groups.clone(),
            host_blocks: in_range("host_tokens", keys.host_tokens, 0, 1 << 34)?
                .div_ceil(block_tokens.into()),
            has_self_describing_events: keys.self_describing_events,
        },
    };

    let cache_tokens_max = (FLEET_CACHE_TOKENS_MAX / fleet_size as u64).min(1 << 32);
    let cache_tokens = in_range("cache_tokens", keys.cache_tokens, 1_024, cache_tokens_max)?;
    Ok(WorkerGroup::new(fleet_size, cache_tokens, engine))
}

/// Validates an engine's overheads and batch-dependent costs.
fn step_costs(keys: &EngineKeys) -> Result<StepCosts, KeyError> {
    let active_experts_ppm = (keys.active_experts.0 * 1e6).round() as u32;
    if keys.expert_read.us > 0 && active_experts_ppm == 0 {
        let problem =
            "requires `active_experts`, such as \"3.1%\" if each token uses 4 of 128 experts";
        return Err(KeyError::new("expert_read", problem));
    }

    Ok(StepCosts {
        step_overhead_us: engine_time_us("step_overhead", keys.step_overhead)?,
        decode_per_request_us: engine_time_us("decode_per_request", keys.decode_per_request)?,
        expert_read_us: engine_time_us("expert_read", keys.expert_read)?,
        active_experts_ppm,
        request_overhead_us: engine_time_us("request_overhead", keys.request_overhead)?,
    })
}

fn engine_time_us(key: &str, time: Time) -> Result<u64, KeyError> {
    if time.ms() > 60_000 {
        return Err(KeyError::new(key, "must be at most \"60s\""));
    }
    Ok(time.us)
}
