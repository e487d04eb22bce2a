//! Generates realistic coding agent request bodies for the Chat Completions API.
//!
//! The bodies include everything that makes real ones expensive to parse: tool schemas, many turns, and source code
//! that needs JSON escaping.

use serde_json::{Value, json};

use super::corpus::{SYSTEM_PROMPT, random_file};
use crate::kernel::Random;

/// Number of tools. Codex and Claude Code declare between 10 and 30.
const TOOLS: usize = 12;
/// A placeholder for the last message in a serialized conversation.
const QUESTION: &str = "@question@";

/// Generates requests that share one long conversation, and differ only in their last message.
#[derive(Clone, Debug)]
pub struct AgentRequests {
    /// The serialized body up to the last message's text.
    before: String,
    /// The serialized body after the last message's text.
    after: String,
    random: Random,
    count: usize,
}

impl AgentRequests {
    /// Creates conversation number `index`, whose request bodies are about `bytes` long. Conversations with the same
    /// seed declare the same tools.
    #[must_use]
    pub fn new(model: &str, bytes: usize, seed: u64, index: u64) -> Self {
        let mut random = Random::new(seed, "tools");
        let tools: Value = (0..TOOLS)
            .map(|tool| tool_definition(tool, &mut random))
            .collect();

        // Start with a task, and add tool calls until the conversation is long enough.
        let mut random = Random::new(seed, &format!("agent {index}"));
        let task = format!(
            "Task {index}: explain this code.\n{}",
            excerpt(&mut random, 500)
        );
        let mut messages = vec![json!({"role": "user", "content": task})];
        let mut size = tools.to_string().len() + SYSTEM_PROMPT.len();
        while size < bytes {
            for message in tool_exchange(messages.len(), &mut random) {
                size += message.to_string().len();
                messages.push(message);
            }
        }
        messages.push(json!({"role": "user", "content": QUESTION}));

        // Claude Code and Codex put the tools after the conversation, so use the same key order.
        messages.insert(0, json!({"role": "system", "content": SYSTEM_PROMPT}));
        let body = json!({"model": model, "messages": messages, "tools": tools});

        // Serialize once, so that each request only has to splice in its question.
        let body = body.to_string();
        let (before, after) = body
            .rsplit_once(QUESTION)
            .expect("the body should contain the question placeholder");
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
            excerpt(&mut self.random, 1_000)
        );

        let quoted = Value::String(question).to_string();
        let escaped = &quoted[1..quoted.len() - 1];
        [&self.before, escaped, &self.after].concat()
    }
}

/// Returns a random excerpt from the source code corpus, about `bytes` long.
fn excerpt(random: &mut Random, bytes: usize) -> &'static str {
    let text = &random_file(random).text;
    let start = text.floor_char_boundary(random.index(text.len().saturating_sub(bytes) + 1));
    &text[start..text.floor_char_boundary(start + bytes)]
}

/// Generates a tool definition with four string arguments.
fn tool_definition(index: usize, random: &mut Random) -> Value {
    let mut properties = serde_json::Map::new();
    for argument in 0..4 {
        let property = json!({"type": "string", "description": excerpt(random, 80)});
        properties.insert(format!("argument_{argument}"), property);
    }
    let schema = json!({"type": "object", "properties": properties, "required": ["argument_0"], "additionalProperties": false});
    let name = format!("tool_{index}");
    let description = excerpt(random, 600);

    json!({"type": "function", "function": {"name": name, "description": description, "parameters": schema}})
}

/// Generates an assistant message with a tool call, followed by the tool's result.
fn tool_exchange(index: usize, random: &mut Random) -> Vec<Value> {
    let id = format!("call_{index:024}");
    let name = "tool_1";
    let text = excerpt(random, 150);
    let input = json!({"argument_0": excerpt(random, 100)});
    let result_bytes = random.between(100, 6_000) as usize;
    let result = excerpt(random, result_bytes);

    let call = json!({"id": id, "type": "function", "function": {"name": name, "arguments": input.to_string()}});
    vec![
        json!({"role": "assistant", "content": text, "tool_calls": [call]}),
        json!({"role": "tool", "tool_call_id": id, "content": result}),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_valid_json_of_about_the_given_size() {
        let mut requests = AgentRequests::new("m", 50_000, 1, 0);
        let body = requests.next_body();
        assert!((50_000..60_000).contains(&body.len()), "{}", body.len());
        assert!(serde_json::from_str::<Value>(&body).is_ok());
        assert_ne!(body, requests.next_body());
    }
}
