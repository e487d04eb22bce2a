//! [`AgentRequests`]: long conversations of coding agents, as the bodies of requests in each API.
//!
//! They have what makes such bodies expensive to read: tools with schemas, many turns, and source code with escapes.

use covey_prompt::Api;
use serde_json::{Value, json};

use super::corpus::{FILES, SYSTEM_PROMPT};
use crate::kernel::Random;

/// Number of tools. Codex and Claude Code declare between 10 and 30.
const TOOLS: usize = 12;
/// Stands for the last message in a serialized conversation.
const QUESTION: &str = "@question@";

/// The requests of one conversation. They differ in their last message.
#[derive(Clone, Debug)]
pub struct AgentRequests {
    before: String,
    after: String,
    random: Random,
    count: usize,
}

impl AgentRequests {
    /// Creates a conversation whose requests have about `bytes` bytes. Conversations with equal seeds have equal tools.
    ///
    /// # Panics
    /// If `api` has no conversations.
    #[must_use]
    pub fn new(api: Api, model: &str, bytes: usize, seed: u64, index: u64) -> Self {
        let mut random = Random::new(seed, "tools");
        let tools: Value = (0..TOOLS).map(|nth| tool(api, nth, &mut random)).collect();
        let mut random = Random::new(seed, &format!("agent {index}"));
        let task = format!(
            "Task {index}: explain this code.\n{}",
            quote(&mut random, 500)
        );
        let mut messages = vec![json!({"role": "user", "content": task})];
        let mut size = tools.to_string().len() + SYSTEM_PROMPT.len();
        while size < bytes {
            let step = step(api, messages.len(), &mut random);
            size += step
                .iter()
                .map(|item| item.to_string().len())
                .sum::<usize>();
            messages.extend(step);
        }
        messages.push(json!({"role": "user", "content": QUESTION}));
        // The keys are in the order of Claude Code and Codex: the tools follow the conversation.
        let body = if api == Api::Messages {
            let system = json!([{"type": "text", "text": SYSTEM_PROMPT, "cache_control": {"type": "ephemeral"}}]);
            json!({"model": model, "messages": messages, "system": system, "tools": tools, "max_tokens": 100})
        } else if api == Api::Responses {
            json!({"model": model, "instructions": SYSTEM_PROMPT, "input": messages, "tools": tools})
        } else {
            assert_eq!(api, Api::Chat, "the API has no conversations");
            messages.insert(0, json!({"role": "system", "content": SYSTEM_PROMPT}));
            json!({"model": model, "messages": messages, "tools": tools})
        };
        let body = body.to_string();
        let (before, after) = body.rsplit_once(QUESTION).expect("it was added");
        Self {
            before: before.to_owned(),
            after: after.to_owned(),
            random,
            count: 0,
        }
    }

    /// Returns the body of the next request.
    pub fn next_body(&mut self) -> String {
        self.count += 1;
        let question = format!(
            "Question {}:\n{}",
            self.count,
            quote(&mut self.random, 1_000)
        );
        let quoted = Value::String(question).to_string();
        [&self.before, &quoted[1..quoted.len() - 1], &self.after].concat()
    }
}

/// Returns about `bytes` bytes of source code.
fn quote(random: &mut Random, bytes: usize) -> &'static str {
    let text = &FILES[random.index(FILES.len())].text;
    let start = text.floor_char_boundary(random.index(text.len().saturating_sub(bytes) + 1));
    &text[start..text.floor_char_boundary(start + bytes)]
}

fn tool(api: Api, nth: usize, random: &mut Random) -> Value {
    let property = |nth| {
        (
            format!("argument_{nth}"),
            json!({"type": "string", "description": quote(random, 80)}),
        )
    };
    let properties: Value = (0..4).map(property).collect();
    let schema = json!({"type": "object", "properties": properties, "required": ["argument_0"], "additionalProperties": false});
    let (name, description) = (format!("tool_{nth}"), quote(random, 600));
    if api == Api::Messages {
        json!({"name": name, "description": description, "input_schema": schema})
    } else if api == Api::Responses {
        json!({"type": "function", "name": name, "description": description, "parameters": schema})
    } else {
        json!({"type": "function", "function": {"name": name, "description": description, "parameters": schema}})
    }
}

/// Returns a response with a tool call, and the result of the tool.
fn step(api: Api, nth: usize, random: &mut Random) -> Vec<Value> {
    let (id, name) = (format!("call_{nth:024}"), "tool_1");
    let (text, input) = (
        quote(random, 150),
        json!({"argument_0": quote(random, 100)}),
    );
    let result_bytes = random.between(100, 6_000) as usize;
    let result = quote(random, result_bytes);
    if api == Api::Messages {
        let call = json!({"type": "tool_use", "id": id, "name": name, "input": input});
        vec![
            json!({"role": "assistant", "content": [{"type": "text", "text": text}, call]}),
            json!({"role": "user", "content": [{"tool_use_id": id, "type": "tool_result", "content": result}]}),
        ]
    } else if api == Api::Responses {
        vec![
            json!({"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": text}]}),
            json!({"type": "function_call", "name": name, "arguments": input.to_string(), "call_id": id}),
            json!({"type": "function_call_output", "call_id": id, "output": result}),
        ]
    } else {
        let call = json!({"id": id, "type": "function", "function": {"name": name, "arguments": input.to_string()}});
        vec![
            json!({"role": "assistant", "content": text, "tool_calls": [call]}),
            json!({"role": "tool", "tool_call_id": id, "content": result}),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_valid_json_of_about_the_given_size() {
        for api in [Api::Chat, Api::Messages, Api::Responses] {
            let mut requests = AgentRequests::new(api, "m", 50_000, 1, 0);
            let body = requests.next_body();
            assert!((50_000..60_000).contains(&body.len()), "{}", body.len());
            assert!(serde_json::from_str::<Value>(&body).is_ok());
            assert_ne!(body, requests.next_body());
        }
    }
}
