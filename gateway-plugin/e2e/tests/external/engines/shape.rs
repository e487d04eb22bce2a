//! The shapes of requests that clients send, as conversations.
//!
//! A request is a pure function of its conversation and turn, so all gateways that are compared get the same bytes. The
//! replies are therefore scripted, too. Two conversations never share a block in the engine.

use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::installation::Kind;
use crate::kit::*;

const OUTPUT_TOKENS: usize = 4;
const WORDS: [&str; 16] = [
    "the", "weather", "in", "a", "city", "is", "what", "tool", "answer", "question", "and",
    "system", "user", "call", "of", "function",
];

#[derive(Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Shape {
    Chat,
    Tools,
    /// Each later turn is the result of a tool call.
    ToolCalls,
    TextParts,
    /// The messages API with several system blocks, and a `cache_control` that moves, as Claude Code sends them.
    SystemBlocks,
    Developer,
    /// All conversations have the same text, and differ in `cache_salt`.
    Salt,
    Completions,
    /// The responses API with the types of tools and items that Codex sends.
    Responses,
    MessagesWithTools,
    /// SGLang's `/generate` with text, or vLLM's `/inference/v1/generate` with token ids.
    Native,
    /// The first turn has only text. Every second turn adds an image.
    LaterImage,
    /// All conversations have the same text, and differ in the image at their start.
    FirstImage,
    /// The last message ends with documents that the next turn leaves out. Full attention still has the text before
    /// them, but no sliding window or recurrent state ends there.
    Retrieval,
}

impl Shape {
    pub(crate) const TEXT: [Self; 11] = [
        Self::Chat,
        Self::Tools,
        Self::ToolCalls,
        Self::TextParts,
        Self::SystemBlocks,
        Self::Developer,
        Self::Salt,
        Self::Completions,
        Self::Responses,
        Self::MessagesWithTools,
        Self::Native,
    ];
    pub(crate) const IMAGES: [Self; 2] = [Self::LaterImage, Self::FirstImage];
}

#[derive(Clone, Copy)]
pub(crate) struct Conversation {
    pub(crate) shape: Shape,
    pub(crate) number: usize,
    /// Words in each message of the user or a tool.
    pub(crate) words: usize,
}

impl Conversation {
    /// Returns the path and the body of a turn. The first turn is 0.
    pub(crate) fn request(self, kind: Kind, turn: usize, is_stream: bool) -> (&'static str, Value) {
        let (path, mut body) = match self.shape {
            Shape::Chat
            | Shape::Tools
            | Shape::ToolCalls
            | Shape::TextParts
            | Shape::Developer
            | Shape::Salt
            | Shape::LaterImage
            | Shape::FirstImage
            | Shape::Retrieval => ("/v1/chat/completions", self.chat(turn)),
            Shape::SystemBlocks | Shape::MessagesWithTools => ("/v1/messages", self.messages(turn)),
            Shape::Responses => ("/v1/responses", self.responses(kind, turn)),
            Shape::Completions => {
                let body = json!({"model": MODEL, "prompt": self.prompt(turn), "max_tokens": OUTPUT_TOKENS});
                ("/v1/completions", body)
            }
            Shape::Native => self.native(kind, turn),
        };
        // A sampled response is sometimes empty, and SGLang's messages API then streams no usage.
        match body.get_mut("sampling_params") {
            Some(sampling) => sampling["temperature"] = json!(0),
            None => body["temperature"] = json!(0),
        }
        body["stream"] = json!(is_stream);
        // The other APIs always report the usage.
        if is_stream && (path.ends_with("completions") || path.starts_with("/inference")) {
            body["stream_options"] = json!({"include_usage": true});
        }
        (path, body)
    }

    fn chat(self, last: usize) -> Value {
        let has_tools = matches!(self.shape, Shape::Tools | Shape::ToolCalls);
        let mut messages = Vec::new();
        if self.shape == Shape::Developer {
            messages.push(message("developer", self.text("rules", 0, 20)));
        } else if has_tools || self.shape == Shape::Chat {
            messages.push(message("system", self.text("rules", 0, 20)));
        }
        for turn in 0..=last {
            if turn > 0 && self.shape == Shape::ToolCalls {
                let id = format!("call_{turn}");
                let function = json!({"name": self.tool_name("read"), "arguments": self.arguments(turn).to_string()});
                messages.extend([
                    json!({"role": "assistant", "content": null, "tool_calls": [{"id": id, "type": "function", "function": function}]}),
                    json!({"role": "tool", "tool_call_id": id, "content": self.input(turn)}),
                ]);
                continue;
            }
            if turn > 0 {
                messages.push(message("assistant", self.reply(turn)));
            }
            let content = if self.shape == Shape::Retrieval && turn == last {
                json!(self.input(turn) + &self.text("documents", turn, self.words))
            } else {
                self.chat_content(turn)
            };
            messages.push(message("user", content));
        }
        let mut body = json!({"model": MODEL, "messages": messages, "max_tokens": OUTPUT_TOKENS});
        if has_tools {
            let function = self.tool("read", "parameters");
            body["tools"] = json!([{"type": "function", "function": function}]);
        }
        if self.shape == Shape::Salt {
            body["cache_salt"] = json!(format!("tenant-{}", self.number));
        }
        body
    }

    fn chat_content(self, turn: usize) -> Value {
        let text = part("text", self.input(turn));
        if self.shape == Shape::TextParts {
            json!([text, part("text", self.text("more", turn, 5))])
        } else if self.shape == Shape::LaterImage && turn % 2 == 1 {
            json!([text, self.image(turn)])
        } else if self.shape == Shape::FirstImage && turn == 0 {
            // The question is shorter than a block of text, so only the image can lead the second turn to its worker.
            json!([self.image(turn), part("text", "What is it?")])
        } else {
            json!(self.input(turn))
        }
    }

    fn messages(self, last: usize) -> Value {
        let has_tools = self.shape == Shape::MessagesWithTools;
        let mut messages = Vec::new();
        for turn in 0..=last {
            let mut block = part("text", self.input(turn));
            if turn > 0 && has_tools {
                let id = format!("toolu_{turn}");
                let call = json!({"type": "tool_use", "id": id, "name": self.tool_name("read"), "input": self.arguments(turn)});
                let blocks = json!([part("text", self.reply(turn)), call]);
                messages.push(message("assistant", blocks));
                block =
                    json!({"type": "tool_result", "tool_use_id": id, "content": self.input(turn)});
            } else if turn > 0 {
                messages.push(message("assistant", self.reply(turn)));
            }
            // Claude Code marks only the last block, and writes a text without a mark as a string.
            messages.push(if turn == last {
                block["cache_control"] = json!({"type": "ephemeral"});
                message("user", json!([block]))
            } else if block["type"] == "text" {
                message("user", self.input(turn))
            } else {
                message("user", json!([block]))
            });
        }
        let mut body = json!({"model": MODEL, "messages": messages, "max_tokens": OUTPUT_TOKENS});
        let rules = self.text("rules", 0, 20);
        if has_tools {
            body["system"] = json!(rules);
            body["tools"] = json!([self.tool("read", "input_schema")]);
        } else {
            // vLLM removes this block, and SGLang keeps it.
            let billing = format!("x-anthropic-billing-header: cch={};", self.number);
            let blocks = [billing, rules, self.text("more", 0, 20)];
            body["system"] = json!(blocks.map(|text| part("text", text)));
        }
        body
    }

    fn responses(self, kind: Kind, last: usize) -> Value {
        let item = |role: &str, text: String| json!({"type": "message", "role": role, "content": [part("input_text", text)]});
        let mut input = vec![
            item("developer", self.text("more", 0, 20)),
            item("user", self.input(0)),
        ];
        for turn in 1..=last {
            let (id, arguments) = (format!("call_{turn}"), self.arguments(turn).to_string());
            input.extend([
                json!({"type": "function_call", "call_id": id, "name": self.tool_name("read"), "arguments": arguments}),
                json!({"type": "function_call_output", "call_id": id, "output": self.input(turn)}),
            ]);
        }
        let function = |name: &str| {
            let mut tool = self.tool(name, "parameters");
            (tool["type"], tool["strict"]) = (json!("function"), json!(false));
            tool
        };
        let namespace = json!({"type": "namespace", "name": "agents", "description": "Agents.", "tools": [function("spawn")]});
        let mut tools = vec![function("read"), namespace];
        // SGLang 1.0.2 rejects this tool unless it has a search provider.
        if kind == Kind::Vllm {
            tools.push(json!({"type": "web_search"}));
        }
        json!({
            "model": MODEL, "instructions": self.text("rules", 0, 20), "input": input,
            "tools": tools, "tool_choice": "auto",
            "store": false, "max_output_tokens": 16,
        })
    }

    fn native(self, kind: Kind, last: usize) -> (&'static str, Value) {
        match kind {
            Kind::Sglang => {
                let sampling = json!({"max_new_tokens": OUTPUT_TOKENS});
                let body = json!({"text": self.prompt(last), "sampling_params": sampling});
                ("/generate", body)
            }
            Kind::Vllm => {
                // The ids from 8 to 1,007 are ordinary tokens.
                let ids = self.random("ids", 0).map(|random| 8 + random % 1_000);
                let ids: Vec<usize> = ids.take((last + 1) * 2 * self.words).collect();
                let body = json!({"model": MODEL, "token_ids": ids, "sampling_params": {"max_tokens": OUTPUT_TOKENS}});
                ("/inference/v1/generate", body)
            }
        }
    }

    fn prompt(self, last: usize) -> String {
        let inputs: Vec<String> = (0..=last).map(|turn| self.input(turn)).collect();
        inputs.join("\n")
    }

    /// Returns a tool whose JSON schema is in the field `schema_key`.
    fn tool(self, name: &str, schema_key: &str) -> Value {
        let schema = json!({"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]});
        json!({"name": self.tool_name(name), "description": self.text("tool", 0, 8), schema_key: schema})
    }

    /// Returns a name that only this conversation uses.
    fn tool_name(self, name: &str) -> String {
        format!("{name}_{}_{}", self.shape as usize, self.number)
    }

    fn arguments(self, turn: usize) -> Value {
        json!({"path": self.text("path", turn, 2)})
    }

    /// Returns gray noise of 336 × 336 pixels, which are 144 tokens.
    fn image(self, turn: usize) -> Value {
        // `P5 336 336 255\n`, the header of a portable graymap, in Base64. It has no padding, so any digits can follow
        // it.
        let mut url = "data:image/x-portable-graymap;base64,UDUgMzM2IDMzNiAyNTUK".to_owned();
        let digits = self.random("image", turn).take(336 * 336 / 3 * 4);
        url.extend(digits.map(|random| char::from(b'a' + (random % 26) as u8)));
        json!({"type": "image_url", "image_url": {"url": url}})
    }

    fn input(self, turn: usize) -> String {
        self.text("input", turn, self.words)
    }

    fn reply(self, turn: usize) -> String {
        self.text("reply", turn, 6)
    }

    fn text(mut self, purpose: &str, turn: usize, words: usize) -> String {
        if matches!(self.shape, Shape::Salt | Shape::FirstImage) {
            self.number = 0;
        }
        let word = |random: usize| WORDS[random % WORDS.len()];
        let words: Vec<&str> = self.random(purpose, turn).map(word).take(words).collect();
        words.join(" ") + "."
    }

    fn random(self, purpose: &str, turn: usize) -> impl Iterator<Item = usize> {
        let key = format!("{} {} {purpose} {turn}", self.shape, self.number);
        (0..).map(move |nth| xxh3_64_with_seed(key.as_bytes(), nth) as usize)
    }
}

fn message(role: &str, content: impl Into<Value>) -> Value {
    json!({"role": role, "content": content.into()})
}

fn part(r#type: &str, text: impl Into<Value>) -> Value {
    json!({"type": r#type, "text": text.into()})
}
