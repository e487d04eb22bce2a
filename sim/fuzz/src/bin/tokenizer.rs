//! Chat templates and tokenizers. The first byte selects API, model and engine. The cache of encoded text must not
//! change any ID.

#![no_main]

use std::fs;
use std::sync::LazyLock;

use covey_fuzz::{MEMORY_BYTES_MAX, requests, seed, token_cases, with_case, within};
use covey_prompt::{Api, EngineDialect};
use covey_prompt::{Tokenizer, TokenizerOptions};
use libfuzzer_sys::fuzz_target;
use serde_json::Value;

/// Each model with a cache, and without one.
static MODELS: LazyLock<Vec<[Tokenizer; 2]>> = LazyLock::new(|| {
    let cases = token_cases();
    let models = cases["models"].as_array().expect("a list").iter();
    let both = |model| [1 << 20, 0].map(|cache_bytes| load(&cases, model, cache_bytes));
    models.map(both).collect()
});

fuzz_target!(
    init: {
        LazyLock::force(&MODELS);
        let requests = requests().into_iter().enumerate();
        seed(requests.map(|(nth, (api, body))| with_case(nth % 40 * Api::ALL.len() + api, body)));
    },
    |input: &[u8]| check(input)
);

fn check(input: &[u8]) {
    let [case, body @ ..] = input else { return };
    let case = usize::from(*case);
    let (api, case) = (Api::ALL[case % Api::ALL.len()], case / Api::ALL.len());
    let (engine, case) = ([EngineDialect::Vllm, EngineDialect::Sglang][case % 2], case / 2);
    let [cached, whole] = &MODELS[case % MODELS.len()];
    // The tokenizer library needs some hundred bytes for each byte of text, and builds its automata on demand.
    within(16 * MEMORY_BYTES_MAX, || {
        assert_eq!(
            cached.token_ids(engine, api, body),
            whole.token_ids(engine, api, body)
        );
    });
}

fn load(cases: &Value, model: &Value, cache_bytes: usize) -> Tokenizer {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let tokenizer = &cases["tokenizers"][model["tokenizer"].as_str().expect("a name")];
    for (name, json) in [
        ("tokenizer.json", tokenizer),
        ("tokenizer_config.json", &model["config"]),
    ] {
        fs::write(directory.path().join(name), json.to_string()).expect("it can be written");
    }
    let options = TokenizerOptions {
        cache_bytes,
        ..TokenizerOptions::default()
    };
    Tokenizer::load(directory.path(), options).expect("a valid model")
}
