//! Compares the gateway's token ids of requests with those that the engine's `/render` returns.
//!
//! The requests are those of the fixture `tests/tokens/cases.json`, each with the chat template of its model, and some
//! that the fixture cannot have, because only the engine converts them: `developer` messages and the responses and
//! messages APIs.

use covey_prompt::{Api, TokenizeError, Tokenizer, TokenizerOptions};
use serde_json::{Value, json};

use super::engine::Engine;
use super::model::Model;
use super::report::Report;
use crate::kit::*;

pub(crate) async fn compare(report: &mut Report, engine: &Engine, model: &Model) {
    let options = TokenizerOptions {
        trust_request_template: true,
        ..TokenizerOptions::default()
    };
    let tokenizer = Tokenizer::load(model.path(), options).expect("it loads");
    let (mut total, mut differ, mut refused) = (0, Vec::new(), 0);
    for (api, request) in fixture(&model.fixture).into_iter().chain(converted()) {
        let Some(expected) = rendered(engine, api, &request).await else {
            refused += 1;
            continue;
        };
        total += 1;
        let ids = ids(&tokenizer, api, &request);
        if ids.as_ref() != Ok(&expected) {
            let shown = request.to_string().chars().take(300).collect::<String>();
            differ.push(format!(
                "{} {shown}: {ids:?} instead of {expected:?}",
                api.path()
            ));
        }
    }
    report.progress(&format!(
        "{refused} requests were refused by the engine and are not compared"
    ));
    report.add(
        "prompts with the token ids of the engine's /render",
        1.0,
        total,
        &differ,
    );
}

/// Returns the requests of the fixture that use the engine's tokenizer.
fn fixture(fixture: &Value) -> Vec<(Api, Value)> {
    let list = |name: &str| fixture[name].as_array().expect("a list").iter();
    let model = |name: &Value| {
        list("models")
            .find(|model| model["name"] == *name)
            .expect("a model of that name")
    };
    let own = model(&json!(Model::TEMPLATE));
    let usable =
        list("cases").filter(|case| model(&case["model"])["tokenizer"] == own["tokenizer"]);
    let request = |case: &Value| {
        let mut request = case["request"].clone();
        request["model"] = json!(MODEL);
        if case["api"] == "completions" {
            return (Api::Completions, request);
        }
        if case["model"] != own["name"] {
            request["chat_template"] = model(&case["model"])["config"]["chat_template"].clone();
        }
        (Api::Chat, request)
    };
    usable.map(request).collect()
}

/// Requests that the engine converts to another form before it renders them.
fn converted() -> Vec<(Api, Value)> {
    let user = |text: &str| json!({"role": "user", "content": text});
    let tool = json!({"name": "now", "description": "The time", "parameters": {"type": "object", "properties": {}}});
    let chat = |messages: Value| (Api::Chat, json!({"model": MODEL, "messages": messages}));
    let mut requests = vec![
        chat(json!([{"role": "developer", "content": "Be brief."}, user("Hi")])),
        chat(
            json!([{"role": "system", "content": "A"}, user("Hi"), {"role": "developer", "content": "B"}, user("Ho")]),
        ),
        chat(
            json!([{"role": "developer", "content": [{"type": "text", "text": "A"}]}, {"role": "system", "content": "B"}, user("x")]),
        ),
    ];
    let messages = [
        json!({"input": "Hi"}),
        json!({"input": "Hi", "instructions": "Be brief."}),
        json!({"input": [user("Hi"), {"role": "assistant", "content": "Ho"}, user("He")]}),
        json!({"input": [{"role": "developer", "content": "Be brief."}, user("Hi")]}),
        json!({"input": "Hi", "tools": [{"type": "function", "name": "now", "description": "The time", "parameters": tool["parameters"]}]}),
        json!({"input": [user("Time?"), {"type": "function_call", "call_id": "c1", "name": "now", "arguments": "{}"},
            {"type": "function_call_output", "call_id": "c1", "output": "noon"}]}),
    ];
    requests.extend(messages.map(|request| (Api::Responses, request)));
    let input =
        json!({"name": "now", "description": "The time", "input_schema": tool["parameters"]});
    let messages = [
        json!({"messages": [user("Hi")]}),
        json!({"messages": [user("Hi")], "system": "Be brief."}),
        json!({"messages": [user("Hi")], "system": [{"type": "text", "text": "A"}, {"type": "text", "text": "B"}]}),
        json!({"messages": [user("Time?"), {"role": "assistant", "content": [{"type": "tool_use", "id": "t1", "name": "now", "input": {}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "t1", "content": "noon"}, {"type": "text", "text": "Thanks"}]}],
            "tools": [input]}),
    ];
    requests.extend(messages.map(|mut request| {
        request["max_tokens"] = json!(8);
        (Api::Messages, request)
    }));
    for (_, request) in &mut requests {
        request["model"] = json!(MODEL);
    }
    requests
}

/// Returns the token ids by which the gateway looks up the request.
fn ids(tokenizer: &Tokenizer, api: Api, request: &Value) -> Result<Vec<u32>, TokenizeError> {
    tokenizer.token_ids(
        covey_prompt::EngineDialect::Vllm,
        api,
        request.to_string().as_bytes(),
    )
}

/// Returns the engine's token ids. `None` if the engine rejects the request.
async fn rendered(engine: &Engine, api: Api, request: &Value) -> Option<Vec<u32>> {
    let url = format!("{}{}/render", engine.url(), api.path());
    let response = response_of(client().post(url).json(request)).await;
    if response.status() != 200 {
        return None;
    }
    let body: Value = response.json().await.expect("JSON");
    // The completions API returns a list, because a request may have several prompts.
    let prompt = if body.is_array() { &body[0] } else { &body };
    Some(serde_json::from_value(prompt["token_ids"].clone()).expect("token ids"))
}
