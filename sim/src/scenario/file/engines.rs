//! Resolves an `[engine]` table that names a preset, or a model and its GPUs, into speeds and a cache size.
//!
//! From lowest to highest precedence, a worker group's engine consists of:
//!
//! 1. the keys that are derived from the top-level deployment, unless the group changes that deployment;
//! 2. the top-level keys;
//! 3. the keys that are derived from the group's deployment, if the group changes it;
//! 4. the group's keys.

use std::path::Path;

use bytesize::ByteSize;
use covey_roofline::{
    Constants, Deployment, DeploymentError, GPUS, Gpu, KvCache, Model, Speeds, catalog,
};
use serde_json::{Map, Value, json};

use super::decode::deserialize;
use super::engine_presets::{MeasuredErrors, Preset};
use super::engine_profile::{EngineProfile, Gpus};
use super::error::{KeyError, KeyResult, Under, in_range, suggest};
use super::keys::EngineKeys;
use super::quantity::text_of;

/// The keys that select a deployment, as opposed to those that are derived from it.
const DEPLOYMENT_KEYS: [&str; 7] = [
    "preset",
    "model",
    "gpu",
    "tensor_parallel",
    "weights",
    "kv_cache",
    "gpu_memory_utilization",
];
/// Two ways to state the cache size. A table can use only one, and a group's choice replaces the top-level one.
const CACHE_SIZE_KEYS: [&str; 2] = ["kv_cache_memory", "cache_tokens"];
/// vLLM's default for `--gpu-memory-utilization`.
const MEMORY_UTILIZATION_DEFAULT: f64 = 0.9;
/// A larger file is probably the model's weights rather than its configuration.
const CONFIG_BYTES_MAX: u64 = 64 << 20;

/// An `[engine]` table that has not been deserialized yet, so that it can be merged with others.
pub(super) type EngineTable = Map<String, Value>;

/// Merges the top-level `[engine]` table with a group's, and fills in the keys that follow from their deployment. Paths
/// are relative to `folder`.
pub(super) fn resolve(
    top_level: &EngineTable,
    group: &EngineTable,
    folder: &Path,
) -> KeyResult<(EngineKeys, EngineProfile)> {
    let explicit = explicit_table(top_level, group)?;
    if !names_deployment(&explicit) {
        if explicit.contains_key("kv_cache_memory") {
            let problem =
                "the size of a token depends on the model; also set `model` and `gpu`, or `preset`";
            return Err(KeyError::new("kv_cache_memory", problem));
        }
        return Ok((engine_keys(explicit)?, EngineProfile::default()));
    }
    let engine = DerivedEngine::new(&engine_keys(explicit.clone())?, folder)?;

    let speeds = speed_keys(&engine.speeds);
    let overrides = if names_deployment(group) {
        group
    } else {
        &explicit
    };
    let overrides_speeds = speeds.keys().any(|key| overrides.contains_key(key));

    let mut merged = explicit.clone();
    merged.extend(speeds);
    merged.extend(cache_keys(&engine.cache));
    merged.extend(overrides.clone());
    let mut keys = engine_keys(merged)?;

    // A running request needs its recurrent state before and after each step.
    if !explicit.contains_key("slots")
        && let Some(requests) = keys.cache_tokens.checked_div(2 * engine.cache.state_tokens)
    {
        keys.slots = keys.slots.min(requests.max(1) as usize);
    }

    let mut profile = engine.profile(overrides_speeds);
    profile.notes.push(engine.cache_note(&keys));
    Ok((keys, profile))
}

/// Validates a table's key names, value types and preset, without requiring a complete deployment.
pub(super) fn check_keys(table: &EngineTable) -> KeyResult<()> {
    with_preset_expanded(table).map(drop)
}

/// Returns the block size that a table states, if any.
pub(super) fn stated_block_tokens(table: &EngineTable) -> KeyResult<Option<u32>> {
    Ok(engine_keys(table.clone())?.block_tokens)
}

/// Returns whether a table has any of the keys that select a deployment.
pub(super) fn names_deployment(table: &EngineTable) -> bool {
    DEPLOYMENT_KEYS.iter().any(|key| table.contains_key(*key))
}

/// Deserializes a table. Precisions ignore case, because model cards and our own reports write them as "FP8".
fn engine_keys(mut table: EngineTable) -> KeyResult<EngineKeys> {
    for key in ["weights", "kv_cache"] {
        if let Some(Value::String(precision)) = table.get_mut(key) {
            precision.make_ascii_lowercase();
        }
    }
    deserialize(table.into())
}

/// Merges the keys that the file states, either directly or through a preset's deployment.
fn explicit_table(top_level: &EngineTable, group: &EngineTable) -> KeyResult<EngineTable> {
    let mut table = with_preset_expanded(top_level)?;

    // A preset's precisions belong to the preset's model.
    for key in ["weights", "kv_cache"] {
        if group.contains_key("model") && !top_level.contains_key(key) {
            table.remove(key);
        }
    }

    if names_deployment(group) || CACHE_SIZE_KEYS.iter().any(|key| group.contains_key(*key)) {
        table.retain(|key, _| !CACHE_SIZE_KEYS.contains(&key.as_str()));
    }

    table.extend(with_preset_expanded(group)?);
    Ok(table)
}

/// Adds a preset's deployment keys to a table, unless the table sets them itself.
fn with_preset_expanded(table: &EngineTable) -> KeyResult<EngineTable> {
    if CACHE_SIZE_KEYS.iter().all(|key| table.contains_key(*key)) {
        let problem = "`kv_cache_memory` already sets the cache size; remove one of the two keys";
        return Err(KeyError::new("cache_tokens", problem));
    }

    let keys = engine_keys(table.clone())?;
    let Some(name) = keys.preset else {
        return Ok(table.clone());
    };
    if keys.model.is_some() {
        let problem = "`preset` already selects a model; remove one of the two keys";
        return Err(KeyError::new("model", problem));
    }

    let mut expanded = Preset::find(&name)?.deployment.clone();
    expanded.extend(table.clone());
    Ok(expanded)
}

/// A deployment with its cache and speeds.
struct DerivedEngine {
    deployment: Deployment,
    cache: KvCache,
    speeds: Speeds,
    /// The engine whose measurements the speeds are fitted to, or `None` if they come from the roofline model.
    fitted_to: Option<&'static str>,
    errors: MeasuredErrors,
}

impl DerivedEngine {
    fn new(keys: &EngineKeys, folder: &Path) -> KeyResult<Self> {
        let deployment = read_deployment(keys, folder)?;
        let cache = match &keys.kv_cache_memory {
            Some(size) => KvCache::with_memory(&deployment, parse_cache_bytes(size)?),
            None => KvCache::derive(&deployment),
        };
        let cache = cache.map_err(|error| match error {
            DeploymentError::InvalidCacheMemory { .. } => KeyError::new("kv_cache_memory", error),
            DeploymentError::UnevenSplit { .. } => KeyError::new("tensor_parallel", error),
            DeploymentError::OutOfMemory { .. } => KeyError::new("model", error),
        })?;

        let mut engine = Self {
            speeds: Speeds::derive(&deployment, &Constants::default()),
            deployment,
            cache,
            fitted_to: None,
            errors: MeasuredErrors::of_roofline(),
        };
        if let Some(name) = &keys.preset {
            engine.apply_fit(name)?;
        }
        Ok(engine)
    }

    /// Switches to a preset's fitted speeds, unless other keys have changed the deployment that was measured.
    fn apply_fit(&mut self, preset_name: &str) -> KeyResult<()> {
        let preset = Preset::find(preset_name)?;
        let measured = Deployment {
            // The memory utilization only affects the cache size.
            memory_utilization: self.deployment.memory_utilization,
            ..read_deployment(&engine_keys(preset.deployment.clone())?, Path::new(""))?
        };

        if measured == self.deployment
            && let Some((speeds, errors)) = Preset::fit(preset_name)
        {
            self.speeds = speeds;
            self.errors = errors;
            self.fitted_to = preset.fitted_to.as_deref();
        }
        Ok(())
    }

    fn profile(&self, overrides_speeds: bool) -> EngineProfile {
        let deployment = &self.deployment;
        let mut notes = vec![self.accuracy_note()];
        notes.extend(deployment.caveats());

        if self.cache.state_tokens > 0 {
            notes.push(format!(
                "A recurrent state of {} is as large as {} cached tokens, but takes only one block per group in the \
                 simulator. A real cache holds fewer short conversations.",
                deployment.model.name, self.cache.state_tokens
            ));
        }
        if overrides_speeds {
            notes.push(format!(
                "The scenario overrides some speeds of {deployment}, so the measured errors may not apply."
            ));
        }

        EngineProfile {
            description: Some(deployment.to_string()),
            gpus: Some(Gpus {
                name: deployment.gpu.name.to_owned(),
                per_worker: deployment.tensor_parallel as usize,
            }),
            step_time_range: Some(self.errors.step_time_range),
            notes,
        }
    }

    /// States the simulated cache size, both in tokens and in the unit that users can compare with their engine's log.
    fn cache_note(&self, keys: &EngineKeys) -> String {
        let deployment = &self.deployment;
        let tokens = keys.cache_tokens;
        let gib = deployment.cache_gib(tokens);
        let groups = self.cache.groups.len();

        let mut sentences = vec![format!(
            "The KV cache of {deployment} has {gib:.2} GiB per GPU, and holds {tokens} tokens."
        )];
        if groups > 1 {
            sentences.push(format!(
                "Its {groups} attention groups share these tokens, so the token count in the engine's log is not \
                 comparable."
            ));
        }
        if keys.kv_cache_memory.is_none() {
            let advice = if tokens == self.cache.tokens {
                "If your engine logs another size in GiB, set `engine.kv_cache_memory`.".to_owned()
            } else {
                format!(
                    "`engine.cache_tokens` overrides the estimate of {:.2} GiB; to match a real engine, set \
                     `engine.kv_cache_memory` to the logged GiB instead.",
                    deployment.cache_gib(self.cache.tokens)
                )
            };
            sentences.push(advice);
        }
        sentences.join(" ")
    }

    /// Says where the speeds come from, and how well they agree with real GPUs.
    fn accuracy_note(&self) -> String {
        let errors = self.errors;
        let points = errors.points;
        let source = match self.fitted_to {
            Some(engine) => format!("fitted to {points} published measurements of {engine}"),
            None => format!(
                "estimated by a roofline model, which was tested on {points} published measurements"
            ),
        };

        let deployment = &self.deployment;
        format!(
            "The speeds of {deployment} ({} weights, {} KV cache) are {source}. The median throughput error is \
             {} % (p90: {} %).",
            deployment.weights, deployment.kv_cache, errors.median_percent, errors.p90_percent
        )
    }
}

fn parse_cache_bytes(size: &Value) -> KeyResult<f64> {
    // A bare fraction such as 19.5 was not meant as a number of bytes.
    let parsed = if size.is_f64() {
        None
    } else {
        text_of(size).parse().ok()
    };
    let Some(ByteSize(bytes)) = parsed else {
        let problem =
            format!("{size} is not a size; use a number with a unit, such as \"19.5GiB\"");
        return Err(KeyError::new("kv_cache_memory", problem));
    };
    Ok(bytes as f64)
}

/// Validates the deployment keys, and applies their defaults.
fn read_deployment(keys: &EngineKeys, folder: &Path) -> KeyResult<Deployment> {
    let Some(model) = &keys.model else {
        let problem = "required with keys such as `gpu`; name a model such as \"Qwen3-32B\", or its config.json";
        return Err(KeyError::new("model", problem));
    };
    let model = read_model(model, folder).under("model")?;

    let gpu = keys.gpu.as_deref().and_then(Gpu::find).ok_or_else(|| {
        let names: Vec<_> = GPUS.iter().map(|gpu| gpu.name).collect();
        let problem = match &keys.gpu {
            Some(name) => format!("unknown GPU `{name}`"),
            None => "required with `model`".to_owned(),
        };
        let names = names.join(", ");
        KeyError::new("gpu", format!("{problem}; expected one of: {names}"))
    })?;

    let weights = keys.weights.or(model.weights).ok_or_else(|| {
        let problem = "required, because the model's `quantization_config` is mixed or unknown; use \"bf16\", \"fp8\", \
                       \"int8\", \"fp4\" or \"int4\"";
        KeyError::new("weights", problem)
    })?;

    let kv_cache = keys.kv_cache.unwrap_or(model.kv_cache);

    Ok(Deployment {
        model,
        gpu,
        tensor_parallel: in_range("tensor_parallel", keys.tensor_parallel.unwrap_or(1), 1, 64)?,
        weights,
        kv_cache,
        memory_utilization: keys
            .gpu_memory_utilization
            .map_or(MEMORY_UTILIZATION_DEFAULT, |fraction| fraction.0),
    })
}

/// Finds a built-in model by name, or reads a `config.json` given its own path or its directory's.
fn read_model(name: &str, folder: &Path) -> KeyResult<Model> {
    let is_explicit_path =
        name.starts_with(['.', '/']) || folder.join(name).join("config.json").is_file();
    if !is_explicit_path && let Some(model) = catalog::find(name) {
        return Ok(model);
    }

    let mut path = folder.join(name);
    if path.is_dir() {
        path.push("config.json");
    }
    let is_json = path.extension() == Some("json".as_ref());
    if !is_explicit_path && !is_json && !path.exists() {
        let repository = name.rsplit('/').next().unwrap_or(name);
        return Err(KeyError::here(format!(
            "`{name}` is not a built-in model. Download its config.json from Hugging Face, and set this key to the \
             file's path. For a built-in model, {}",
            suggest(repository, &catalog::names())
        )));
    }

    let mut config = read_json_object(&path)?;

    // NVIDIA's checkpoints describe their quantization in a separate file.
    let quantization_path = path.with_file_name("hf_quant_config.json");
    if !config.contains_key("quantization_config")
        && quantization_path.is_file()
        && let Some(quantization) = read_json_object(&quantization_path)?.remove("quantization")
    {
        config.insert("quantization_config".to_owned(), quantization);
    }

    let model_name = name.trim_end_matches("/config.json");
    Model::from_config(model_name, &config.into()).map_err(|error| file_error(&path, error))
}

/// Reads one of a model's configuration files.
fn read_json_object(path: &Path) -> KeyResult<Map<String, Value>> {
    let size = path.metadata().map_or(0, |file| file.len());
    if size > CONFIG_BYTES_MAX {
        let problem = "the file is too large to be a config.json";
        return Err(file_error(path, problem));
    }
    let text = std::fs::read_to_string(path).map_err(|error| file_error(path, error))?;

    // Python writes `Infinity`, which is not valid JSON. No field that we use can be infinite.
    serde_json::from_str(&text.replace("Infinity", "0"))
        .map_err(|error| file_error(path, format!("invalid JSON: {error}")))
}

fn file_error(path: &Path, problem: impl std::fmt::Display) -> KeyError {
    KeyError::here(format!("{}: {problem}", path.display()))
}

fn speed_keys(speeds: &Speeds) -> EngineTable {
    let time = |us: f64| format!("{us:.0}us");
    into_table(json!({
        "prefill_tokens_per_s": speeds.prefill_tokens_per_s as u32,
        "attention_tokens": speeds.attention_tokens as u32,
        "decode_step": time(speeds.decode_step_us.max(1.0)),
        "decode_read_tokens_per_s": speeds.decode_read_tokens_per_s as u64,
        "decode_per_request": time(speeds.decode_per_request_us),
        "step_overhead": time(speeds.step_overhead_us),
        "expert_read": time(speeds.expert_read_us),
        "active_experts": format!("{}%", 100.0 * speeds.active_experts),
        "request_overhead": time(speeds.request_overhead_us),
    }))
}

fn cache_keys(cache: &KvCache) -> EngineTable {
    into_table(json!({
        "cache_tokens": cache.tokens,
        "groups": cache.groups,
        "host_tokens_per_s": cache.host_tokens_per_s,
        "transfer_tokens_per_s": cache.transfer_tokens_per_s,
    }))
}

fn into_table(object: Value) -> EngineTable {
    serde_json::from_value(object).expect("the value should be an object")
}

#[cfg(test)]
mod tests;
