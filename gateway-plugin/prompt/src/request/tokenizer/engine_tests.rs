//! Prompts compared with those that the code of each engine renders (`tests/tokens/engines.py`).

use flate2::read::GzDecoder;
use serde::Deserialize;
use serde_json::json;

use super::tests::{cases, ship};
use super::*;

#[derive(Deserialize)]
struct Fixture {
    requests: Vec<RenderedCase>,
    models: Vec<TemplateCases>,
}

#[derive(Deserialize)]
struct RenderedCase {
    api: String,
    name: String,
    body: Value,
}

#[derive(Deserialize)]
struct TemplateCases {
    name: String,
    tokenizer: String,
    config: Value,
    /// One for each request; `None` if the engine rejects it.
    prompts: Vec<Option<Prompt>>,
}

#[derive(Debug, Deserialize, PartialEq)]
struct Prompt {
    tokens: usize,
    text: String,
}

fn load(tokenizer: &str, config: &Value) -> Tokenizer {
    let dir = ship(&cases()["tokenizers"][tokenizer], config);
    Tokenizer::load(dir.path(), TokenizerOptions::default()).expect("loads")
}

fn prompt(
    tokenizer: &Tokenizer,
    engine: EngineDialect,
    request: &RenderedCase,
) -> Result<Prompt, TokenizeError> {
    let api = match request.api.as_str() {
        "completions" => Api::Completions,
        "chat" => Api::Chat,
        "responses" => Api::Responses,
        _ => Api::Messages,
    };
    let ids = tokenizer.token_ids(engine, api, request.body.to_string().as_bytes())?;
    Ok(Prompt {
        tokens: ids.len(),
        text: tokenizer.inner.decode(&ids, false).expect("known IDs"),
    })
}

/// Returns the numbers of equal prompts and of requests without token IDs. Fails if a prompt differs.
fn compare(engine: EngineDialect, file: &str) -> (usize, usize) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/tokens");
    let file = std::fs::File::open(directory.join(file)).expect("a fixture");
    let fixture = std::io::read_to_string(GzDecoder::new(file)).expect("compressed text");
    let fixture: Fixture = serde_json::from_str(&fixture).expect("JSON");
    let (mut equal, mut unknown, mut differences) = (0, 0, String::new());
    for model in &fixture.models {
        let tokenizer = load(&model.tokenizer, &model.config);
        for (request, expected) in fixture.requests.iter().zip(&model.prompts) {
            match (prompt(&tokenizer, engine, request), expected) {
                (_, None) => {}
                (Ok(found), Some(expected)) if found == *expected => equal += 1,
                // The tags around earlier reasoning depend on a flag of SGLang.
                (Err(TokenizeError::Template), _)
                    if request.name.contains("thinking") && !tokenizer.sglang.has_think_tags =>
                {
                    unknown += 1;
                }
                (found, Some(expected)) => {
                    let case = format!("{}: {}, {}", model.name, request.api, request.name);
                    differences += &format!("{case}\n  {found:?}\n     {expected:?}\n");
                }
            }
        }
    }
    assert!(differences.is_empty(), "{differences}");
    (equal, unknown)
}

#[test]
fn prompts_equal_those_of_vllm() {
    assert_eq!(compare(EngineDialect::Vllm, "vllm.json.gz"), (856, 0));
}

#[test]
fn prompts_equal_those_of_sglang() {
    assert_eq!(compare(EngineDialect::Sglang, "sglang.json.gz"), (851, 7));
}

#[test]
fn prompts_equal_those_of_sglang_before_1_0() {
    assert_eq!(
        compare(EngineDialect::LegacySglang, "sglang_0.5.23.json.gz"),
        (851, 7)
    );
}

#[test]
fn prompts_that_events_cannot_show_have_no_ids() {
    use TokenizeError::{CacheScope, Multimodal, Shape};
    let tokenizer = load("byte_level", &json!({"chat_template": "{{ messages }}"}));
    let user = |content: Value| json!([{"role": "user", "content": content}]);
    let hi = user("Hi".into());
    let result = json!([{"type": "tool_result", "content": [{"type": "image", "source": {}}]}]);
    let output = json!([{"type": "function_call_output", "output": [{"type": "input_image"}]}]);
    let alias = json!([{"function": {"name": "f", "parameters": {"items": {"type": "varchar"}}}}]);
    let both = |why| [Some(why); 3];
    let sglang = |why| [None, Some(why), Some(why)];
    for (api, body, expected) in [
        (
            Api::Messages,
            json!({"messages": user(result)}),
            both(Multimodal),
        ),
        (Api::Responses, json!({"input": output}), both(Multimodal)),
        (
            Api::Responses,
            json!({"input": [{"type": "compaction"}]}),
            both(Shape),
        ),
        (
            Api::Responses,
            json!({"input": "x", "previous_response_id": "r"}),
            both(Shape),
        ),
        (Api::Messages, json!([]), both(Shape)),
        (
            Api::Chat,
            json!({"messages": hi, "tools": alias}),
            sglang(Shape),
        ),
        (
            Api::Chat,
            json!({"messages": hi, "extra_key": "a"}),
            sglang(CacheScope),
        ),
        (
            Api::SglangGenerate,
            json!({"text": "x", "extra_key": "a"}),
            sglang(CacheScope),
        ),
        (
            Api::Messages,
            json!({"messages": hi, "cache_salt": "a"}),
            [None, None, Some(CacheScope)],
        ),
        (
            Api::Messages,
            json!({"messages": [hi[0], {"role": "system", "content": "a", "clear_at": "next_user_message"}]}),
            [None, Some(Shape), None],
        ),
        (
            Api::Chat,
            json!({"messages": hi, "cache_salt": "a"}),
            [None; 3],
        ),
    ] {
        let reason = |engine| {
            tokenizer
                .token_ids(engine, api, body.to_string().as_bytes())
                .err()
        };
        let found = [
            EngineDialect::Vllm,
            EngineDialect::Sglang,
            EngineDialect::LegacySglang,
        ]
        .map(reason);
        assert_eq!(found, expected, "{body}");
    }
}
