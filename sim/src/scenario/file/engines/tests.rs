//! Tests for scenarios that name a preset, or a model and its GPUs.

use std::path::Path;

use crate::scenario::file::{Overrides, Scenario};

fn parse(text: &str) -> Scenario {
    Scenario::parse(text, Path::new("f.toml"), Overrides::default())
        .expect("the scenario should be valid")
}

fn notes(engine: &str) -> String {
    parse(&format!("engine = {{ {engine} }}")).notes.join(" ")
}

#[test]
fn a_preset_is_only_called_fitted_while_it_describes_what_was_measured() {
    let preset = "preset = 'qwen3-32b-2xh100'";
    assert!(notes(preset).contains("fitted to 30 published measurements of vLLM"));
    assert!(notes(&format!("{preset}, gpu_memory_utilization = '95%'")).contains("fitted to"));
    assert!(notes(&format!("{preset}, decode_step = '5ms'")).contains("may not apply"));

    for change in [
        "gpu = 'B200'",
        "tensor_parallel = 4",
        "weights = 'fp8'",
        "kv_cache = 'fp8'",
    ] {
        assert!(
            notes(&format!("{preset}, {change}")).contains("roofline"),
            "{change}"
        );
    }
}

#[test]
fn reports_say_what_has_not_been_validated() {
    assert!(!notes("model = 'Qwen3-8B', gpu = 'H100'").contains("not been validated"));
    assert!(
        notes("model = 'Qwen3-8B', gpu = 'mi300x'").contains("The MI300X has not been validated")
    );
    assert!(
        notes("model = 'Mixtral-8x7B', gpu = 'H200'").contains("`mixtral` has not been validated")
    );
}

#[test]
fn groups_can_run_the_same_model_on_different_gpus() {
    let scenario = parse(
        "engine.model = 'Qwen/Qwen3-32B'
         group = [{ engine = { gpu = 'A100', tensor_parallel = 2 } }, { engine.gpu = 'B200' }]",
    );

    let descriptions: Vec<_> = scenario
        .engines
        .iter()
        .map(|engine| engine.description.as_deref())
        .collect();
    assert_eq!(
        descriptions,
        [Some("Qwen3-32B on 2 A100"), Some("Qwen3-32B on 1 B200")]
    );

    let groups = scenario.plan.groups();
    assert!(groups[1].engine.prefill_tokens_per_s > 2 * groups[0].engine.prefill_tokens_per_s);
}

#[test]
fn a_config_file_is_found_relative_to_the_scenario() {
    let folder = tempfile::tempdir().expect("the temporary directory should be writable");
    std::fs::create_dir(folder.path().join("tuned"))
        .expect("the temporary directory should be writable");
    let config = r#"{"model_type": "llama", "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32,
                     "num_attention_heads": 32, "num_key_value_heads": 8, "vocab_size": 128256}"#;
    std::fs::write(folder.path().join("tuned/config.json"), config)
        .expect("the temporary directory should be writable");

    let built_in = parse("engine = { model = 'llama-3.1-8b', gpu = 'L40S' }");
    for path in ["tuned", "tuned/config.json"] {
        let text = format!("engine = {{ model = '{path}', gpu = 'L40S' }}");
        let from_file = Scenario::parse(&text, &folder.path().join("f.toml"), Overrides::default())
            .expect("the scenario should be valid");
        assert_eq!(from_file.plan, built_in.plan);
    }
}

#[test]
fn an_unusable_deployment_gets_an_error_with_advice() {
    let cases = [
        (
            "model = 'DeepSeek-R1', gpu = 'H200'",
            "use tensor_parallel = 8,",
        ),
        (
            "model = 'Qwen3-32B', gpu = 'H100', tensor_parallel = 3",
            "engine.tensor_parallel: the model's 64",
        ),
        (
            "model = 'Qwen3-32', gpu = 'H100'",
            "did you mean `Qwen3-32B`?",
        ),
        (
            "model = 'missing.json', gpu = 'H100'",
            "engine.model: missing.json: ",
        ),
        (
            "model = 'Qwen3-8B', gpu = 'T4'",
            "unknown GPU `T4`; expected one of: A100",
        ),
        ("model = 'Qwen3-8B'", "engine.gpu: required"),
        ("gpu = 'H100'", "engine.model: required"),
        ("kv_cache_memory = '20GiB'", "also set `model`"),
        (
            "kv_cache_memory = '20GiB', cache_tokens = 5_000",
            "already sets the cache size",
        ),
        (
            "preset = 'qwen3-32b-2xh100', kv_cache_memory = 19.5",
            "with a unit",
        ),
        (
            "preset = 'qwen3-32b-2xh100', kv_cache_memory = '100GiB'",
            "for one GPU",
        ),
        (
            "preset = 'qwen3-32b-2xh100', kv_cache_memory = 'all'",
            "is not a size",
        ),
        (
            "model = 'Qwen3-8B', preset = 'gpt-oss-120b-h200'",
            "remove one of the two keys",
        ),
        ("expert_read = '10ms'", "requires `active_experts`"),
    ];
    for (engine, expected) in cases {
        let text = format!("engine = {{ {engine} }}");
        let error = Scenario::parse(&text, Path::new("f.toml"), Overrides::default())
            .expect_err("the input should be rejected");
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn a_downloaded_checkpoint_takes_precedence_over_the_built_in_model() {
    let folder = tempfile::tempdir().expect("the temporary directory should be writable");
    let checkpoint = folder.path().join("models/Qwen3-8B");
    std::fs::create_dir_all(&checkpoint).expect("the temporary directory should be writable");

    let config = r#"{"model_type": "qwen3", "hidden_size": 4096, "intermediate_size": 12288, "num_hidden_layers": 36,
                     "num_attention_heads": 32, "vocab_size": 151936, "time_step_limit": [0.0, Infinity]}"#;
    let quantization = r#"{"quantization": {"quant_algo": "NVFP4", "kv_cache_quant_algo": "FP8"}}"#;
    std::fs::write(checkpoint.join("config.json"), config)
        .expect("the temporary directory should be writable");
    std::fs::write(checkpoint.join("hf_quant_config.json"), quantization)
        .expect("the temporary directory should be writable");

    let text = "engine = { model = 'models/Qwen3-8B', gpu = 'B200' }";
    let scenario = Scenario::parse(text, &folder.path().join("f.toml"), Overrides::default())
        .expect("the scenario should be valid");
    assert!(
        scenario
            .notes
            .join(" ")
            .contains("FP4 weights, FP8 KV cache")
    );

    let text = "engine = { model = 'models/Qwen3-8B', gpu = 'B200', kv_cache = 'bf16' }";
    let scenario = Scenario::parse(text, &folder.path().join("f.toml"), Overrides::default())
        .expect("the scenario should be valid");
    assert!(scenario.notes.join(" ").contains("BF16 KV cache"));
}

#[test]
fn precisions_ignore_case() {
    let engine = "model = 'Qwen3-8B', gpu = 'H100', weights = 'NVFP4', kv_cache = 'FP8'";
    assert!(notes(engine).contains("FP4 weights, FP8 KV cache"));
}

#[test]
fn a_derived_cache_that_is_too_large_to_simulate_gets_advice() {
    let text =
        "workers = 200\nengine = { model = 'gpt-oss-20b', gpu = 'B200', tensor_parallel = 8 }";
    let error = Scenario::parse(text, Path::new("f.toml"), Overrides::default())
        .expect_err("the input should be rejected");
    assert!(
        error
            .to_string()
            .contains("set this key to at most 40000000"),
        "{error}"
    );
}

#[test]
fn the_logged_memory_gives_the_cache_size_of_a_hybrid_model() {
    // For this memory, vLLM logs 36,560 tokens, which is the share of one of seven attention groups.
    let gemma = "model = 'Gemma-3-27B', gpu = 'H100'";
    let from_memory = notes(&format!("{gemma}, kv_cache_memory = '19.53 GiB'"));
    assert!(
        from_memory.contains("19.53 GiB per GPU, and holds 255983 tokens"),
        "{from_memory}"
    );

    let from_tokens = notes(&format!("{gemma}, cache_tokens = 36_560"));
    for part in ["2.79 GiB", "7 attention groups", "logged GiB instead"] {
        assert!(from_tokens.contains(part), "{from_tokens}");
    }
}

#[test]
fn a_group_inherits_the_cache_size_unless_it_has_its_own_size_or_deployment() {
    let estimate = parse("engine.preset = 'llama-3.1-8b-h100'").plan.groups()[0].cache_tokens;

    // A token takes 128 KiB on each of the two GPUs.
    for size in ["kv_cache_memory = '10GiB'", "cache_tokens = 81_920"] {
        let scenario = parse(&format!(
            "workers = 4
             engine = {{ preset = 'qwen3-32b-2xh100', {size} }}
             group = [{{}}, {{ engine.kv_cache_memory = '1GiB' }}, {{ engine.cache_tokens = 5_000 }},
                      {{ engine.preset = 'llama-3.1-8b-h100' }}]"
        ));
        let sizes: Vec<_> = scenario
            .plan
            .groups()
            .iter()
            .map(|group| group.cache_tokens)
            .collect();

        assert_eq!(sizes, [81_920, 8_192, 5_000, estimate]);
        assert!(scenario.engines[0].notes[0].contains("fitted to"));
    }
}
