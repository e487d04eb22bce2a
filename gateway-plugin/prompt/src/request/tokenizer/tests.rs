//! Token ids compared with those of the Python libraries that engines use (`tests/tokens/make.py`), and parts compared
//! with whole texts.

use std::path::PathBuf;
use std::sync::OnceLock;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

pub(super) fn cases() -> &'static Value {
    static CASES: OnceLock<Value> = OnceLock::new();
    CASES.get_or_init(|| {
        serde_json::from_str(include_str!("../../../../tests/tokens/cases.json")).expect("JSON")
    })
}

/// Writes the files of a model.
pub(super) fn ship(tokenizer: &Value, config: &Value) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a scratch directory");
    std::fs::write(dir.path().join("tokenizer.json"), tokenizer.to_string()).expect("writes");
    std::fs::write(dir.path().join("tokenizer_config.json"), config.to_string()).expect("writes");
    dir
}

fn model(name: &str, options: TokenizerOptions) -> Tokenizer {
    let of = cases()["models"]
        .as_array()
        .expect("models")
        .iter()
        .find(|model| model["name"] == name);
    let of = of.expect("a model of that name");
    let base = of["tokenizer"].as_str().expect("a name");
    let dir = ship(&cases()["tokenizers"][base], &of["config"]);
    Tokenizer::load(dir.path(), options).expect("loads")
}

fn whole() -> TokenizerOptions {
    TokenizerOptions {
        cache_bytes: 0,
        ..TokenizerOptions::default()
    }
}

fn ids(tokenizer: &Tokenizer, api: Api, request: &Value) -> Result<Vec<u32>, TokenizeError> {
    tokenizer.token_ids(EngineDialect::Vllm, api, request.to_string().as_bytes())
}

/// Hazard: `a.a.a.…` takes 333 bytes of memory for each byte if it is encoded as a whole.
#[test]
fn a_long_text_is_encoded_in_bounded_pieces_with_the_ids_of_the_whole() {
    let prose = include_str!("template.rs").to_owned() + "你好，世界。1234567 <|im_end|>\n";
    for name in ["headed", "chatml", "inst"] {
        let tokenizer = model(name, whole());
        for (text, add_special) in [(prose.repeat(5), false), ("a.".repeat(40_000), true)] {
            let expected = tokenizer.encode_whole(&text, add_special);
            assert!(tokenizer.encode(&text, add_special) == expected, "{name}");
        }
        let word = "a".repeat(100_000);
        assert_eq!(tokenizer.encode(&word, false), Err(TokenizeError::TooLong));
    }
    let (tokenizer, text) = (model("chatml", whole()), "a.".repeat(150_000));
    let memory = allocation_counter::measure(|| drop(tokenizer.encode(&text, false)));
    assert!(memory.bytes_max < 24 << 20, "{memory:?}");
}

#[test]
fn a_body_with_a_large_json_tree_is_not_tokenized() {
    let request = json!({"messages": [{"role": "user", "content": "hi"}], "x": vec![[0]; 60_000]});
    let tokenizer = model("chatml", whole());
    assert_eq!(
        ids(&tokenizer, Api::Chat, &request),
        Err(TokenizeError::TooLong)
    );
}

#[test]
fn token_ids_equal_those_of_the_python_libraries() {
    for name in ["headed", "chatml", "reasoning", "inst", "parts"] {
        let (tokenizer, in_whole) = (
            model(name, TokenizerOptions::default()),
            model(name, whole()),
        );
        let mut seen = 0;
        for case in cases()["cases"]
            .as_array()
            .expect("cases")
            .iter()
            .filter(|case| case["model"] == name)
        {
            let api = if case["api"] == "chat" {
                Api::Chat
            } else {
                Api::Completions
            };
            let expected: Option<Vec<u32>> =
                serde_json::from_value(case["ids"].clone()).expect("ids or null");
            for tokenizer in [&tokenizer, &in_whole] {
                let found = ids(tokenizer, api, &case["request"]);
                assert_eq!(
                    found,
                    expected.clone().ok_or(TokenizeError::Template),
                    "{name}: {}",
                    case["request"]
                );
            }
            seen += 1;
        }
        assert!(seen > 15, "{name}: {seen}");
    }
}

#[test]
fn prompts_without_token_ids_have_a_reason() {
    let tokenizer = model("chatml", TokenizerOptions::default());
    let chat = |request: Value| ids(&tokenizer, Api::Chat, &request);
    let image = json!([{"type": "image_url", "image_url": {"url": "http://x"}}, {"type": "text", "text": "?"}]);
    assert_eq!(
        chat(json!({"messages": [{"role": "user", "content": image}]})),
        Err(TokenizeError::Multimodal)
    );
    assert_eq!(chat(json!({"messages": []})), Err(TokenizeError::Shape));
    assert_eq!(chat(json!({"messages": "x"})), Err(TokenizeError::Shape));
    let user = json!([{"role": "user", "content": "x"}]);
    assert_eq!(
        chat(json!({"messages": user, "chat_template": "{{ 'own' }}"})),
        Err(TokenizeError::Template)
    );
    assert_eq!(
        chat(json!({"messages": user, "truncate_prompt_tokens": 5})),
        Err(TokenizeError::Truncated)
    );
    let both =
        json!({"messages": user, "continue_final_message": true, "add_generation_prompt": true});
    assert_eq!(chat(both), Err(TokenizeError::Shape));
    let completion = |prompt: Value| ids(&tokenizer, Api::Completions, &json!({"prompt": prompt}));
    assert_eq!(completion(json!(["a", "b"])), Err(TokenizeError::Batch));
    assert_eq!(completion(json!([[1], [2]])), Err(TokenizeError::Batch));
    assert_eq!(
        completion(json!("x".repeat(TEXT_BYTES_MAX + 1))),
        Err(TokenizeError::TooLong)
    );
    assert_eq!(completion(json!([])), Err(TokenizeError::Shape));
    assert_eq!(completion(json!([1, 2, 3])), Ok(vec![1, 2, 3]));
    assert_eq!(completion(json!([[4, 5]])), Ok(vec![4, 5]));
    let trusting = TokenizerOptions {
        trust_request_template: true,
        ..TokenizerOptions::default()
    };
    let own = ids(
        &model("chatml", trusting),
        Api::Chat,
        &json!({"messages": user, "chat_template": "{{ 'Hello!' }}"}),
    );
    assert_eq!(
        own,
        ids(
            &tokenizer,
            Api::Completions,
            &json!({"prompt": "Hello!", "add_special_tokens": false})
        )
    );
}

#[test]
fn errors_and_warnings_name_the_file_or_token() {
    let missing = Tokenizer::load(&PathBuf::from("/nonexistent/tokenizer.json"), whole())
        .expect_err("no file");
    assert!(
        missing.to_string().contains("/nonexistent/tokenizer.json"),
        "{missing}"
    );
    let dir = ship(&json!({"model": 3}), &json!({}));
    assert!(matches!(
        Tokenizer::load(dir.path(), whole()),
        Err(LoadTokenizer::Malformed { .. })
    ));
    let base = &cases()["tokenizers"]["byte_level"];
    let mut holes = base.clone();
    let added = holes["added_tokens"].as_array_mut().expect("tokens");
    added.push(json!({"id": 9999, "content": "<far>", "single_word": false, "lstrip": false, "rstrip": false,
        "normalized": false, "special": true}));
    let dir = ship(&holes, &json!({}));
    let tokenizer = Tokenizer::load(dir.path(), TokenizerOptions::default()).expect("loads");
    assert!(
        tokenizer
            .warnings()
            .iter()
            .any(|warning| warning.contains("\"<far>\" has ID 9999")),
        "{:?}",
        tokenizer.warnings()
    );
    assert!(
        tokenizer
            .warnings()
            .iter()
            .any(|warning| warning.contains("no chat template"))
    );
}

#[test]
fn a_template_that_does_not_compile_affects_only_chats() {
    let config = json!({"chat_template": "{% for %}"});
    let dir = ship(&cases()["tokenizers"]["byte_level"], &config);
    let tokenizer = Tokenizer::load(dir.path(), whole()).expect("loads");
    let [warning] = tokenizer.warnings() else {
        panic!("{:?}", tokenizer.warnings())
    };
    assert!(
        warning.contains("\"default\" does not compile"),
        "{warning}"
    );
    let chat = json!({"messages": [{"role": "user", "content": "x"}]});
    assert_eq!(
        ids(&tokenizer, Api::Chat, &chat),
        Err(TokenizeError::Template)
    );
    assert!(ids(&tokenizer, Api::Completions, &json!({"prompt": "x"})).is_ok());
}

/// Tokenizers with all properties that affect the division of texts.
fn delicate() -> Vec<(&'static str, Value)> {
    let (level, space) = (
        &cases()["tokenizers"]["byte_level"],
        &cases()["tokenizers"]["metaspace"],
    );
    let mut legacy = space.clone();
    legacy["pre_tokenizer"] = Value::Null;
    legacy["normalizer"] = json!({"type": "Sequence", "normalizers": [
        {"type": "Prepend", "prepend": "\u{2581}"}, {"type": "Replace", "pattern": {"String": " "}, "content": "\u{2581}"}]});
    let with = |base: &Value, token: &str, changes: Value| {
        let mut variant = base.clone();
        let added = variant["added_tokens"].as_array_mut().expect("tokens");
        let token = added
            .iter_mut()
            .find(|of| of["content"] == token)
            .expect("a token of that text");
        for (key, value) in changes.as_object().expect("changes") {
            token[key] = value.clone();
        }
        variant
    };
    let mut prefixed = level.clone();
    prefixed["pre_tokenizer"]["pretokenizers"][1]["add_prefix_space"] = json!(true);
    vec![
        ("byte level", level.clone()),
        ("metaspace first", space.clone()),
        ("legacy", legacy),
        ("prefix space", prefixed),
        (
            "lstrip",
            with(level, "<|im_start|>", json!({"lstrip": true})),
        ),
        ("rstrip", with(level, "<|im_end|>", json!({"rstrip": true}))),
        (
            "both",
            with(space, "[INST]", json!({"lstrip": true, "rstrip": true})),
        ),
        (
            "normalized",
            with(
                space,
                "[/INST]",
                json!({"normalized": true, "special": false}),
            ),
        ),
        (
            "single word",
            with(level, "<think>", json!({"single_word": true})),
        ),
    ]
}

fn piece() -> impl Strategy<Value = String> {
    let special = prop::sample::select(vec![
        "<|im_start|>",
        "<|im_end|>",
        "<|eot|>",
        "<think>",
        "</think>",
        "[INST]",
        "[/INST]",
        "</s>",
        "<s>",
        "<|im_",
        "|>",
    ]);
    prop_oneof![
        4 => special.prop_map(str::to_owned),
        2 => "[ \\n\\t]{1,3}",
        2 => "[a-z ]{1,12}",
        1 => "\\PC{0,6}",
        2 => (300..700usize, "[a-z' ]{2,9}").prop_map(|(bytes, word)| word.repeat(bytes / word.len())),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn parts_and_whole_texts_have_the_same_ids(pieces in prop::collection::vec(piece(), 1..14)) {
        static LOADED: OnceLock<Vec<(&'static str, Tokenizer, bool)>> = OnceLock::new();
        let loaded = LOADED.get_or_init(|| {
            let load = |(name, of): (&'static str, Value)| {
                let tokenizer = Tokenizer::load(ship(&of, &json!({})).path(), TokenizerOptions::default()).expect("loads");
                let is_cut = tokenizer.segments.is_some();
                (name, tokenizer, is_cut)
            };
            let loaded: Vec<_> = delicate().into_iter().map(load).collect();
            let whole: Vec<&str> = loaded.iter().filter(|(_, _, is_cut)| !is_cut).map(|(name, ..)| *name).collect();
            assert_eq!(whole, ["single word"]);
            loaded
        });
        for (name, tokenizer, _) in loaded {
            // Each longer text has the cached parts of the previous one.
            for end in 1..=pieces.len() {
                let text = pieces[..end].concat();
                let in_parts = tokenizer.encode(&text, false).expect("encodes");
                prop_assert_eq!(&in_parts, &tokenizer.encode_whole(&text, false).expect("encodes"), "{}: {:?}", name, text);
            }
        }
    }
}
