//! The workers of a scenario file: its groups, their engines, and the presets of engines.

use covey_crdt::id::ModelName;
use covey_crdt::limits::LANES_MAX;
use covey_engine::Group;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::decode::{deserialize, suggest};
use super::error::{Invalid, within};
use super::keys::{EngineKeys, GroupKeys, Keys};
use crate::scenario::{CachePlan, EnginePlan, WorkerGroup, WorkerRole};
use crate::workload::MODEL;

/// Most workers of a scenario.
pub const WORKERS_MAX: usize = 4_096;
/// Default number of workers.
const WORKERS: usize = 12;
/// Most tokens in the caches of all workers. Engines allocate all their blocks at the start, which then takes about 5
/// GB.
const FLEET_CACHE_TOKENS_MAX: u64 = 8_000_000_000;
const PRESETS: &str = include_str!("../../../scenarios/engines.toml");

/// The engine of a model on certain GPUs.
#[derive(Deserialize)]
struct Preset {
    source: String,
    error: String,
    #[serde(flatten)]
    keys: Map<String, Value>,
}

impl Preset {
    /// Returns the preset that a table names.
    fn of(table: &Map<String, Value>) -> Result<Option<(String, Self)>, Invalid> {
        let Some(name) = deserialize::<EngineKeys>(table.clone().into())?.preset else {
            return Ok(None);
        };
        let all: Map<String, Value> = toml::from_str(PRESETS).expect("a test reads each preset");
        let Some(preset) = all.get(&name) else {
            let names: Vec<_> = all.keys().map(String::as_str).collect();
            return Err(Invalid::new(
                "preset",
                format!("unknown preset `{name}`; {}", suggest(&name, &names)),
            ));
        };
        Ok(Some((name, deserialize(preset.clone())?)))
    }
}

/// Returns the model and the number of workers of each group. A file without groups has one.
pub(super) fn sizes(keys: &Keys) -> Result<Vec<(&str, usize)>, Invalid> {
    let total = keys
        .workers
        .map(|workers| within("workers", workers, 1, WORKERS_MAX))
        .transpose()?;
    if keys.group.is_empty() {
        return Ok(vec![(MODEL, total.unwrap_or(WORKERS))]);
    }
    let (mut stated, mut open) = (0, 0);
    for (nth, group) in keys.group.iter().enumerate() {
        match group.workers {
            Some(workers) => {
                stated += within(&format!("group[{nth}].workers"), workers, 0, WORKERS_MAX)?
            }
            None => open += 1,
        }
    }
    let total = total.unwrap_or(if open == 0 { stated } else { WORKERS });
    if total < stated + open || (open == 0 && total != stated) {
        let problem = format!(
            "the fleet has {total} workers, but its groups state {stated}; correct or remove this key. Groups without a number share the rest"
        );
        return Err(Invalid::new("workers", problem));
    }
    let mut rest = within("workers", total, 1, WORKERS_MAX)? - stated;
    let mut take_share = || {
        let share = rest.div_ceil(open);
        (rest, open) = (rest - share, open - 1);
        share
    };
    let groups = keys.group.iter();
    Ok(groups
        .map(|it| {
            (
                it.model.as_deref().unwrap_or(MODEL),
                it.workers.unwrap_or_else(&mut take_share),
            )
        })
        .collect())
}

/// Returns the groups of a file.
pub(super) fn groups(keys: &Keys, block_tokens: u32) -> Result<Vec<WorkerGroup>, Invalid> {
    let sizes = sizes(keys)?;
    let total: usize = sizes.iter().map(|(_, workers)| workers).sum();
    let with_engine = |table: &Map<String, Value>| {
        // Each table replaces the keys of its preset, and both replace those of the top level.
        let mut merged = Map::new();
        match (Preset::of(&keys.engine)?, Preset::of(table)?) {
            (_, Some((_, own))) => merged.extend(keys.engine.clone().into_iter().chain(own.keys)),
            (common, None) => merged.extend(
                common
                    .into_iter()
                    .flat_map(|(_, it)| it.keys)
                    .chain(keys.engine.clone()),
            ),
        }
        merged.extend(table.clone());
        group_of(&deserialize(merged.into())?, total, block_tokens)
    };
    let all = with_engine(&Map::new()).map_err(|it| it.under("engine"))?;
    let mut groups = Vec::new();
    for (nth, (group, (model, workers))) in keys.group.iter().zip(sizes).enumerate() {
        let table = format!("group[{nth}]");
        ModelName::new(model).map_err(|why| Invalid::new("model", why).under(&table))?;
        groups.push(WorkerGroup {
            name: name(group, &groups).map_err(|it| it.under(&table))?,
            workers,
            model: model.to_owned(),
            role: group.role,
            ..with_engine(&group.engine).map_err(|it| it.under("engine").under(&table))?
        });
    }
    let has = |model: &str, role| {
        groups
            .iter()
            .any(|it| it.model == model && it.role == role && it.workers > 0)
    };
    let is_useless = |it: &WorkerGroup| {
        it.role == WorkerRole::Prefill && it.workers > 0 && !has(&it.model, WorkerRole::Decode)
    };
    if let Some(nth) = groups.iter().position(is_useless) {
        let problem = "prefill workers need decode workers; add a group of the same model with role = \"decode\"";
        return Err(Invalid::new(&format!("group[{nth}].role"), problem));
    }
    // In a sweep, no prefill workers stands for a fleet without disaggregation.
    let has_prefill: Vec<_> = groups
        .iter()
        .map(|it| has(&it.model, WorkerRole::Prefill))
        .collect();
    for (group, _) in groups
        .iter_mut()
        .zip(has_prefill)
        .filter(|(_, has_prefill)| !has_prefill)
    {
        group.role = WorkerRole::Both;
    }
    Ok(if groups.is_empty() { vec![all] } else { groups })
}

/// States the source and the error of each preset that a file uses.
pub(super) fn preset_notes(keys: &Keys) -> Vec<String> {
    let tables = keys
        .group
        .iter()
        .map(|group| &group.engine)
        .chain([&keys.engine]);
    let note = |(name, Preset { source, error, .. })| {
        format!(
            "The engine {name} is {source}, not a measurement. The fit is off by up to {error}."
        )
    };
    let mut notes: Vec<_> = tables
        .filter_map(|table| Preset::of(table).ok()?)
        .map(note)
        .collect();
    notes.sort();
    notes.dedup();
    notes
}

fn name(keys: &GroupKeys, earlier: &[WorkerGroup]) -> Result<String, Invalid> {
    let name = keys
        .name
        .clone()
        .unwrap_or_else(|| format!("group-{}", earlier.len()));
    if name.is_empty() || name.contains(',') || earlier.iter().any(|it| it.name == name) {
        return Err(Invalid::new(
            "name",
            "write a name without a comma that no other group has",
        ));
    }
    Ok(name)
}

/// Returns a group of all `workers` with this engine.
fn group_of(keys: &EngineKeys, workers: usize, block_tokens: u32) -> Result<WorkerGroup, Invalid> {
    if !keys.groups.contains(&Group::Full) || keys.groups.len() > LANES_MAX {
        let problem =
            format!("write at most {LANES_MAX} groups, of which at least one is \"full\"");
        return Err(Invalid::new("groups", problem));
    }
    if keys.decode_step.ms() > 60_000 {
        return Err(Invalid::new("decode_step", "write at most \"60s\""));
    }
    let host_rate = keys
        .host_tokens_per_s
        .map(|rate| within("host_tokens_per_s", rate, 1_000, 1 << 30));
    let engine = EnginePlan {
        prefill_tokens_per_s: within(
            "prefill_tokens_per_s",
            keys.prefill_tokens_per_s,
            1,
            1 << 30,
        )?,
        attention_tokens: keys.attention_tokens,
        chunk_tokens: within("chunk_tokens", keys.chunk_tokens, 1, 1 << 30)?,
        decode_step_us: keys.decode_step.us,
        decode_read_tokens_per_s: keys.decode_read_tokens_per_s,
        running_max: within("slots", keys.slots, 1, 1 << 20)?,
        waiting_max: within("queue", keys.queue, 1, 1 << 30)?,
        host_tokens_per_s: host_rate.transpose()?,
        transfer_tokens_per_s: within(
            "transfer_tokens_per_s",
            keys.transfer_tokens_per_s,
            1,
            1 << 30,
        )?,
        cache: CachePlan {
            groups: keys.groups.clone(),
            host_blocks: within("host_tokens", keys.host_tokens, 0, 1 << 34)?
                .div_ceil(block_tokens.into()),
            has_self_describing_events: keys.self_describing_events,
        },
    };
    let cache_tokens_max = (FLEET_CACHE_TOKENS_MAX / workers as u64).min(1 << 32);
    let cache_tokens = within("cache_tokens", keys.cache_tokens, 1_024, cache_tokens_max)?;
    Ok(WorkerGroup::new(workers, cache_tokens, engine))
}
