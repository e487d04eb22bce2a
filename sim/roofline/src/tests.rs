//! The expected values come from model cards, engine logs and published benchmarks, not from this crate.

use covey_engine::Group;
use serde_json::{Value, json};

use super::*;

fn deploy(model: &str, gpu: &str, tensor_parallel: u32) -> Deployment {
    let model = catalog::find(model).expect("the name should be built in");
    Deployment {
        weights: model.weights.expect("the precision should be known"),
        model,
        gpu: Gpu::find(gpu).expect("the name should be built in"),
        tensor_parallel,
        kv_cache: KvPrecision::Bf16,
        memory_utilization: 0.9,
    }
}

fn small_config() -> Value {
    json!({
        "model_type": "llama", "hidden_size": 512, "intermediate_size": 2048, "num_hidden_layers": 4,
        "num_attention_heads": 8, "vocab_size": 1000,
    })
}

#[track_caller]
fn assert_close(actual: f64, expected: f64, tolerance: f64) {
    assert!(
        (actual / expected - 1.0).abs() <= tolerance,
        "{actual} instead of {expected}"
    );
}

#[test]
fn parameter_counts_match_the_model_cards() {
    let billions = [
        ("Llama-3.1-8B", 8.03),
        ("Llama-3.1-405B", 405.0),
        ("Llama-4-Maverick", 400.0),
        ("Qwen3-0.6B", 0.6),
        ("Qwen3-32B", 32.8),
        ("Qwen3-235B", 235.0),
        ("Qwen3.5-27B", 27.0),
        ("Qwen3.5-397B", 397.0),
        ("DeepSeek-R1", 671.0),
        ("GLM-5", 744.0),
        ("MiniMax-M2.5", 229.0),
        ("gpt-oss-120b", 116.8),
        ("Mixtral-8x7B", 46.7),
        ("Mistral-7B", 7.25),
        ("Qwen2.5-7B", 7.61),
        ("Qwen2.5-32B", 32.5),
        ("Qwen2.5-72B", 72.7),
        ("Qwen3-4B", 4.0),
        ("Qwen3-14B", 14.8),
        ("Gemma-3-27B", 27.0),
        ("Gemma-4-26B", 25.2),
    ];
    for (name, expected) in billions {
        assert_close(
            catalog::find(name)
                .expect("the name should be built in")
                .parameters()
                / 1e9,
            expected,
            0.02,
        );
    }
}

#[test]
fn every_built_in_model_runs_on_one_server() {
    for name in catalog::names() {
        let deployment = Deployment {
            weights: WeightPrecision::Fp4,
            ..deploy(name, "B200", 4)
        };
        assert!(KvCache::derive(&deployment).is_ok(), "{name}");

        let speeds = Speeds::derive(&deployment, &Constants::default());
        assert!(
            speeds.attention_tokens.is_normal() && speeds.decode_read_tokens_per_s.is_normal(),
            "{name}"
        );
    }
}

#[test]
fn repository_names_select_the_model_and_its_quantization() {
    let cases = [
        (
            "meta-llama/Meta-Llama-3.1-8B-Instruct",
            "Llama-3.1-8B",
            WeightPrecision::Bf16,
        ),
        (
            "nvidia/Llama-3.3-70B-Instruct-NVFP4",
            "Llama-3.3-70B",
            WeightPrecision::Fp4,
        ),
        ("Qwen/Qwen3-32B-AWQ", "Qwen3-32B", WeightPrecision::Int4),
        (
            "RedHatAI/Qwen3-8B-FP8-dynamic",
            "Qwen3-8B",
            WeightPrecision::Fp8,
        ),
        ("deepseek-r1", "DeepSeek-R1", WeightPrecision::Fp8),
    ];
    for (repository, name, weights) in cases {
        let model = catalog::find(repository).expect("the name should be built in");
        assert_eq!((model.name.as_str(), model.weights), (name, Some(weights)));
    }

    // A distilled model only shares the name.
    assert_eq!(
        catalog::find("deepseek-ai/DeepSeek-R1-Distill-Qwen-7B"),
        None
    );
}

#[test]
fn the_cache_size_matches_what_vllm_reports() {
    // From llm-d's capacity benchmark.
    let deployment = deploy("Qwen3-32B", "H100", 2);
    assert_close(
        KvCache::derive(&deployment)
            .expect("the model should fit")
            .tokens as f64,
        307_328.0,
        0.02,
    );

    let quantized = Deployment {
        kv_cache: KvPrecision::Fp8,
        ..deployment
    };
    assert_close(
        KvCache::derive(&quantized)
            .expect("the model should fit")
            .tokens as f64,
        614_656.0,
        0.02,
    );
}

#[test]
fn a_cache_with_fewer_heads_than_gpus_is_copied() {
    let token_bytes =
        |model, gpus| deploy(model, "H200", gpus).group_cache_bytes(Group::Full) as u64;

    // The DeepSeek-V3 authors report 70,272 bytes per token.
    assert_eq!(token_bytes("DeepSeek-R1", 8), 70_272);
    // This model has four KV heads.
    assert_eq!(
        token_bytes("Qwen3-235B", 2),
        2 * token_bytes("Qwen3-235B", 4)
    );
    assert_eq!(token_bytes("Qwen3-235B", 8), token_bytes("Qwen3-235B", 4));
}

#[test]
fn hybrid_models_get_the_attention_groups_of_vllm() {
    let groups = |model| {
        KvCache::derive(&deploy(model, "H200", 1))
            .expect("the model should fit")
            .groups
    };
    assert_eq!(
        groups("gpt-oss-120b"),
        [Group::Sliding { window_tokens: 128 }, Group::Full]
    );
    assert_eq!(
        groups("Qwen3.5-27B"),
        [
            Group::Recurrent,
            Group::Recurrent,
            Group::Recurrent,
            Group::Full
        ]
    );
}

#[test]
fn prefill_rates_match_the_published_ones() {
    // llm-d measured these rates with a prompt of 8,192 tokens.
    let tokens = 8_192.0;
    for (model, gpus, published) in [("Qwen3-32B", 2, 15_928.0), ("gpt-oss-120b", 1, 39_065.0)] {
        let speeds = Speeds::derive(&deploy(model, "H100", gpus), &Constants::default());
        let work = tokens * (1.0 + tokens / 2.0 / speeds.attention_tokens);
        let fixed_us = speeds.request_overhead_us + speeds.step_overhead_us + speeds.expert_read_us;

        assert_close(
            tokens / (work / speeds.prefill_tokens_per_s + fixed_us / 1e6),
            published,
            0.25,
        );
    }
}

#[test]
fn an_invalid_config_is_rejected_with_the_field_at_fault() {
    let cases = [
        ("model_type", json!("mamba"), "unknown architecture `mamba`"),
        ("model_type", json!(null), "`model_type`"),
        (
            "layer_types",
            json!(["conv"]),
            "unknown architecture `conv`",
        ),
        ("hidden_size", json!("large"), "`hidden_size`"),
        ("num_attention_heads", json!(0), "`num_attention_heads`"),
        ("num_hidden_layers", json!(1_000_000), "`num_hidden_layers`"),
        ("num_experts", json!(8), "`num_experts_per_tok`"),
    ];
    for (field, value, expected) in cases {
        let mut config = small_config();
        config[field] = value;
        let error = Model::from_config("test", &config).expect_err("the config should be rejected");
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn a_multimodal_config_describes_its_language_model_separately() {
    let nested = json!({ "model_type": "llava", "hidden_size": 64, "text_config": small_config() });
    assert_eq!(
        Model::from_config("test", &nested),
        Ok(Model::from_config("test", &small_config()).expect("the config should be valid"))
    );
}

#[test]
fn gemma_3_files_can_omit_default_values() {
    let config = json!({
        "model_type": "gemma3",
        "text_config": {
            "model_type": "gemma3_text", "hidden_size": 2560, "intermediate_size": 10_240, "num_hidden_layers": 34,
            "sliding_window": 1024,
        },
    });
    let model = Model::from_config("gemma-3-4b", &config).expect("the config should be valid");
    assert_close(model.parameters(), 3.88e9, 0.005);
}

#[test]
fn sparse_attention_layers_cache_the_whole_context() {
    let mut config = small_config();
    config["layer_types"] = json!(["deepseek_sparse_attention"]);
    let model = Model::from_config("test", &config).expect("the config should be valid");
    assert_eq!(model.layers[0].group, Group::Full);
}

#[test]
fn only_a_long_attention_window_gets_a_caveat() {
    let caveats = |model| deploy(model, "H200", 8).caveats().join(" ");
    assert!(caveats("Llama-4-Scout").contains("window of 8192 tokens"));
    assert!(!caveats("gpt-oss-120b").contains("window"));
}

#[test]
fn the_kv_cache_precision_follows_the_declarations_that_vllm_honours() {
    use KvPrecision::{Bf16, Fp4, Fp8};

    let float = |bits: u32| json!({"type": "float", "num_bits": bits, "dynamic": false});
    for (quantization, expected) in [
        (
            json!({"quant_method": "compressed-tensors", "kv_cache_scheme": float(8)}),
            Fp8,
        ),
        (
            json!({"quant_method": "modelopt", "kv_cache_scheme": float(8)}),
            Fp8,
        ),
        (
            json!({"quant_method": "modelopt", "kv_cache_scheme": "FP8"}),
            Fp8,
        ),
        (
            json!({"quant_method": "modelopt_fp4", "kv_cache_scheme": float(4)}),
            Fp4,
        ),
        (
            json!({"quantization": {"quant_algo": "FP8", "kv_cache_quant_algo": "FP8"}}),
            Fp8,
        ),
        (
            json!({"quant_algo": "FP8", "kv_cache_quant_algo": "INT8"}),
            Bf16,
        ),
        (
            json!({"quant_method": "fp8", "kv_cache_scheme": "static"}),
            Bf16,
        ),
        (Value::Null, Bf16),
    ] {
        for field in ["quantization_config", "compression_config"] {
            let mut config = small_config();
            config[field] = quantization.clone();
            let model = Model::from_config("test", &config).expect("the config should be valid");

            assert_eq!(model.kv_cache, expected, "{quantization}");
            assert!(model.weights.is_some(), "{quantization}");
        }
    }
}
