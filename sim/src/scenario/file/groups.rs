//! Builds a scenario's worker groups from its `[[group]]` and `[engine]` tables.
//!
//! A *group* is a set of identical workers. A file without `[[group]]` tables has one implicit group.

use std::path::Path;

use covey_crdt::id::ModelName;
use covey_crdt::limits::{BLOCK_UNITS_MAX, LANES_MAX};
use covey_engine::{Group, StepCosts};

use super::engine_profile::EngineProfile;
use super::engines::{self, EngineTable};
use super::error::{KeyError, KeyResult, Under, in_range};
use super::keys::{EngineKeys, GroupKeys, Keys};
use super::network::check_known_zone;
use super::quantity::Time;
use crate::scenario::serving::BLOCK_TOKENS_MIN;
use crate::scenario::{CachePlan, EnginePlan, Method, WorkerGroup, WorkerRole};
use crate::workload::{MODEL, Traffic};

/// The maximum fleet size.
pub const WORKERS_MAX: usize = 4_096;
const DEFAULT_WORKERS: usize = 12;
/// The maximum total cache size.
const FLEET_CACHE_TOKENS_MAX: u64 = 8_000_000_000;
/// Simulated engines allocate all their blocks up front, which takes about 5 GB at this limit.
const FLEET_CACHE_BLOCKS_MAX: u64 = 125_000_000;

/// A group's model, zone and worker count.
pub(super) struct GroupSize<'a> {
    pub(super) model: &'a str,
    pub(super) zone: Option<&'a str>,
    pub(super) workers: usize,
}

/// Determines each group's size. Groups without a `workers` key split the rest of the fleet evenly.
pub(super) fn group_sizes(keys: &Keys) -> KeyResult<Vec<GroupSize<'_>>> {
    if let Some(workers) = keys.workers {
        in_range("workers", workers, 1, WORKERS_MAX)?;
    }
    if keys.group.is_empty() {
        return Ok(vec![GroupSize {
            model: MODEL,
            zone: None,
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
    let needed = assigned + unsized_groups;
    if total < needed || (unsized_groups == 0 && total != needed) {
        let problem = format!(
            "the fleet has {total} workers, but its groups add up to {needed}; correct or remove this key. Groups without a size split the remaining workers, and need at least one each"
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
        sizes.push(GroupSize {
            model: group.model.as_deref().unwrap_or(MODEL),
            zone: group.zone.as_deref(),
            workers,
        });
    }
    Ok(sizes)
}

/// Determines the engines' block size. All worker groups and all compared methods get the same one.
pub(super) fn block_tokens(keys: &Keys, workloads: &[Traffic]) -> KeyResult<u32> {
    for (index, group) in keys.group.iter().enumerate() {
        if group.engine.contains_key("block_tokens") {
            let key = format!("group[{index}].engine.block_tokens");
            let problem = "all groups have the same block size; move this key to the top-level [engine] table";
            return Err(KeyError::new(&key, problem));
        }
    }

    let stated = engines::stated_block_tokens(&keys.engine).under("engine")?;
    if let Some(tokens) = stated {
        return in_range("block_tokens", tokens, BLOCK_TOKENS_MIN, BLOCK_UNITS_MAX).under("engine");
    }

    // Gateways split text into blocks of their own size. The engines' block size then affects neither mesh traffic nor
    // gateway memory, and the workloads' larger blocks are faster to simulate.
    let workload_block_tokens = Traffic::common_block_tokens(workloads);
    let sends_token_ids = workloads
        .iter()
        .any(|workload| workload.client.bytes_per_token.is_none());
    if sends_token_ids || keys.compare.contains(&Method::CoveyEvents) {
        return Ok(workload_block_tokens.min(covey_engine::BLOCK_TOKENS));
    }
    Ok(workload_block_tokens)
}

/// Builds and validates the worker groups, and describes each group's engine. `sizes` is the result of [`group_sizes`],
/// and paths are relative to `folder`.
pub(super) fn build_groups(
    keys: &Keys,
    sizes: &[GroupSize<'_>],
    block_tokens: u32,
    folder: &Path,
) -> KeyResult<(Vec<WorkerGroup>, Vec<EngineProfile>)> {
    let fleet_size: usize = sizes.iter().map(|size| size.workers).sum();
    let with_engine = |top_level: &EngineTable, overrides: &EngineTable| {
        let (engine, profile) = engines::resolve(top_level, overrides, folder).under("engine")?;
        let fleet = uniform_fleet(&engine, fleet_size, block_tokens).under("engine")?;
        Ok((fleet, profile))
    };

    let no_overrides = EngineTable::new();
    if keys.group.is_empty() {
        let (implicit_group, profile) = with_engine(&keys.engine, &no_overrides)?;
        return Ok((vec![implicit_group], vec![profile]));
    }

    // Validate the top-level engine first, so that its errors are not blamed on a group. Its deployment may be
    // incomplete if every group adds to it.
    let names_deployment = |group: &GroupKeys| engines::names_deployment(&group.engine);
    if keys.group.iter().all(names_deployment) {
        engines::check_keys(&keys.engine).under("engine")?;
    } else {
        with_engine(&keys.engine, &no_overrides)?;
    }

    let mut groups = Vec::new();
    let mut profiles = Vec::new();
    for (index, (group, size)) in keys.group.iter().zip(sizes).enumerate() {
        let table = format!("group[{index}]");
        ModelName::new(size.model).map_err(|error| KeyError::new("model", error).under(&table))?;
        if let Some(zone) = size.zone {
            check_known_zone(zone, &keys.zone).under(&format!("{table}.zone"))?;
        }
        let (fleet, profile) = with_engine(&keys.engine, &group.engine).under(&table)?;

        groups.push(WorkerGroup {
            name: group_name(group, &groups).under(&table)?,
            workers: size.workers,
            model: size.model.to_owned(),
            role: group.role,
            zone: group.zone.clone(),
            ..fleet
        });
        profiles.push(profile);
    }

    resolve_roles(&mut groups)?;
    Ok((groups, profiles))
}

/// Checks that prefill workers have decode workers to hand over to, and turns disaggregation off for models without
/// prefill workers. The latter lets a sweep over the prefill worker count start at 0.
fn resolve_roles(groups: &mut [WorkerGroup]) -> KeyResult<()> {
    for (index, group) in groups.iter().enumerate() {
        if prefills(group) && !groups.iter().any(|other| decodes_for(other, group)) {
            let place = if group.zone.is_some() {
                " and zone"
            } else {
                ""
            };
            let problem = format!(
                "prefill workers need decode workers; add a group for the same model{place} with role = \"decode\""
            );
            return Err(KeyError::new(&format!("group[{index}].role"), problem));
        }
    }

    for index in 0..groups.len() {
        let model = &groups[index].model;
        let mut pool = groups.iter().filter(|group| group.model == *model);
        if !pool.any(prefills) {
            groups[index].role = WorkerRole::Both;
        }
    }
    Ok(())
}

/// Returns whether a group can take over the prompts that the group `prefill` has computed.
fn decodes_for(group: &WorkerGroup, prefill: &WorkerGroup) -> bool {
    let is_near = group.zone.is_none() || prefill.zone.is_none() || group.zone == prefill.zone;
    group.role == WorkerRole::Decode && group.workers > 0 && group.model == prefill.model && is_near
}

fn prefills(group: &WorkerGroup) -> bool {
    group.role == WorkerRole::Prefill && group.workers > 0
}

/// Returns a group's validated name, which defaults to `group-N`. Commas are reserved for separating fault targets.
fn group_name(keys: &GroupKeys, earlier: &[WorkerGroup]) -> KeyResult<String> {
    let default_name = format!("group-{}", earlier.len());
    let name = keys.name.clone().unwrap_or(default_name);

    let is_taken = earlier.iter().any(|group| group.name == name);
    if name.is_empty() || name.contains(',') || is_taken {
        let problem = "the name must be unique and must not contain commas";
        return Err(KeyError::new("name", problem));
    }
    Ok(name)
}

/// Validates an engine's keys, and returns a group in which the whole fleet uses that engine.
fn uniform_fleet(
    keys: &EngineKeys,
    fleet_size: usize,
    block_tokens: u32,
) -> KeyResult<WorkerGroup> {
    // `keys.groups` lists the model's attention groups, which are unrelated to worker groups.
    if !keys.groups.contains(&Group::Full) || keys.groups.len() > LANES_MAX {
        let problem =
            format!("must have at most {LANES_MAX} groups, including at least one \"full\"");
        return Err(KeyError::new("groups", problem));
    }

    let tier_tokens = |key, tokens| in_range(key, tokens, 0, 1 << 34);
    let store_tokens = tier_tokens("external_store_tokens", keys.external_store_tokens)?;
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
            host_blocks: tier_tokens("host_tokens", keys.host_tokens)?
                .div_ceil(block_tokens.into()),
            has_self_describing_events: false,
        },
        external_store_tokens: (store_tokens > 0).then_some(store_tokens),
        external_store_tokens_per_s: keys
            .external_store_tokens_per_s
            .map(|rate| in_range("external_store_tokens_per_s", rate, 1_000, 1 << 30))
            .transpose()?,
        reported_cache_tokens: keys
            .reported_cache_tokens
            .map(|tokens| in_range("reported_cache_tokens", tokens, 1_024, 1 << 32))
            .transpose()?,
        omits_cached_tokens: keys.omit_cached_tokens,
        ..EnginePlan::default()
    };

    let cache_tokens = cache_tokens(keys, fleet_size, block_tokens)?;
    Ok(WorkerGroup::new(fleet_size, cache_tokens, engine))
}

/// Validates an engine's cache size.
fn cache_tokens(keys: &EngineKeys, fleet_size: usize, block_tokens: u32) -> KeyResult<u64> {
    let cache_tokens_max = (FLEET_CACHE_TOKENS_MAX / fleet_size as u64).min(1 << 32);
    if keys.model.is_some() && keys.cache_tokens > cache_tokens_max {
        let problem = format!(
            "{fleet_size} caches of {} tokens are too large to simulate; set this key to at most {cache_tokens_max}, \
             or use fewer workers",
            keys.cache_tokens
        );
        return Err(KeyError::new("cache_tokens", problem));
    }
    let cache_tokens = in_range("cache_tokens", keys.cache_tokens, 1_024, cache_tokens_max)?;

    let block_tokens_min = (cache_tokens * fleet_size as u64).div_ceil(FLEET_CACHE_BLOCKS_MAX);
    if u64::from(block_tokens) < block_tokens_min {
        let problem = format!(
            "{fleet_size} caches of {cache_tokens} tokens have too many {block_tokens}-token blocks to simulate; \
             set `engine.block_tokens` to at least {block_tokens_min}, or use fewer workers"
        );
        return Err(KeyError::new("cache_tokens", problem));
    }
    if u64::from(block_tokens) > cache_tokens {
        let problem = format!("the cache is smaller than one block of {block_tokens} tokens");
        return Err(KeyError::new("cache_tokens", problem));
    }
    Ok(cache_tokens)
}

/// Validates an engine's overheads and batch-dependent costs.
fn step_costs(keys: &EngineKeys) -> KeyResult<StepCosts> {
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

fn engine_time_us(key: &str, time: Time) -> KeyResult<u64> {
    if time.ms() > 60_000 {
        return Err(KeyError::new(key, "must be at most \"60s\""));
    }
    Ok(time.us)
}
