//! Fuzzes chat templates and tokenizers, and checks that the tokenization cache never changes the resulting token IDs.
//! The input's first byte selects the API, the engine and the model.

#![no_main]

use std::fs;
use std::sync::LazyLock;

use covey_fuzz::{
    MEMORY_BYTES_MAX, requests, token_cases, with_case, with_memory_limit, write_seeds,
};
use covey_prompt::{Api, EngineDialect};
use covey_prompt::{Tokenizer, TokenizerOptions};
use libfuzzer_sys::fuzz_target;
use serde_json::Value;

const ENGINES: [EngineDialect; 3] = [EngineDialect::Vllm, EngineDialect::Sglang, EngineDialect::LegacySglang];
const CACHE_BYTES: usize = 1 << 20;
/// How many engine and model combinations the seeds cycle through. Together with the API, they must fit into a byte.
const SEED_COMBINATIONS: usize = 40;

/// One model's tokenizer, with and without a cache.
struct Model {
    cached: Tokenizer,
    uncached: Tokenizer,
}

static MODELS: LazyLock<Vec<Model>> = LazyLock::new(|| {
    let cases = token_cases();
    let models = cases["models"]
        .as_array()
        .expect("`models` should be an array");
    models
        .iter()
        .map(|model| Model {
            cached: load(&cases, model, CACHE_BYTES),
            uncached: load(&cases, model, 0),
        })
        .collect()
});

fuzz_target!(
    init: {
        LazyLock::force(&MODELS);
        write_seeds(seeds());
    },
    |input: &[u8]| check(input)
);

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (index, (api, body)) in requests().into_iter().enumerate() {
        let combination = index % SEED_COMBINATIONS;
        seeds.push(with_case(combination * Api::ALL.len() + api, body));
    }
    seeds
}

/// Tokenizes the request body with and without the cache, and compares the results.
fn check(input: &[u8]) {
    let [case, body @ ..] = input else { return };

    // The case is a mixed-radix number whose digits are the API, the engine and the model.
    let case = usize::from(*case);
    let api = Api::ALL[case % Api::ALL.len()];
    let combination = case / Api::ALL.len();
    let engine = ENGINES[combination % ENGINES.len()];
    let model = &MODELS[combination / ENGINES.len() % MODELS.len()];

    // The tokenizer library needs a few hundred bytes per byte of text, and builds its automata lazily.
    with_memory_limit(16 * MEMORY_BYTES_MAX, || {
        assert_eq!(
            model.cached.token_ids(engine, api, body),
            model.uncached.token_ids(engine, api, body)
        );
    });
}

/// Loads a model from the test fixtures. The loader reads files, so this writes them to a temporary directory first.
fn load(cases: &Value, model: &Value, cache_bytes: usize) -> Tokenizer {
    let directory = tempfile::tempdir().expect("creating a temporary directory should succeed");
    let tokenizer = &cases["tokenizers"][model["tokenizer"]
        .as_str()
        .expect("the tokenizer name should be a string")];
    for (name, json) in [
        ("tokenizer.json", tokenizer),
        ("tokenizer_config.json", &model["config"]),
    ] {
        fs::write(directory.path().join(name), json.to_string())
            .expect("the temporary directory should be writable");
    }

    let options = TokenizerOptions {
        cache_bytes,
        ..TokenizerOptions::default()
    };
    Tokenizer::load(directory.path(), options).expect("the model's tokenizer files should be valid")
}
