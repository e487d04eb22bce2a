//! Token ids that a response adds to its prompt in the next turn.
//!
//! The engine has cached the ids that it generated, while the next turn is encoded again from its text. For plain content,
//! only ids that are equal in both are returned. For reasoning and tool calls, the generated text is unknown. The rendering
//! of the template is used instead, if it continues the prompt and contains the reasoning. The end of the turn is never
//! included, because the engine does not compute its last token.
//!
//! Not here: hashing and publishing.

use serde_json::{Map, Value, json};

use super::content_format::ContentFormat;
use super::{TokenPrompt, Tokenizer};
use crate::request::Answer;

/// The way in which a response continues a prompt.
#[derive(Clone, Debug)]
pub enum Continuation {
    /// Unknown.
    None,
    /// As ids after a prompt of ids. This is correct if the client sends the ids of the response's text.
    Ids,
    /// As text.
    Text {
        /// Text of the prompt.
        text: String,
        /// Whether it was encoded with the special tokens of the tokenizer.
        add_special: bool,
    },
    /// As the next message of a conversation.
    Chat(Box<Turn>),
}

/// A conversation before the response.
#[derive(Clone, Debug)]
pub struct Turn {
    pub(super) text: String,
    pub(super) add_special: bool,
    pub(super) name: String,
    pub(super) format: ContentFormat,
    pub(super) variables: Map<String, Value>,
}

impl Tokenizer {
    /// Returns the ids of a prompt and its response that the next turn also has, or those of the prompt. This renders the
    /// conversation and encodes the new text.
    #[must_use]
    pub fn continued(&self, prompt: &TokenPrompt, answer: &Answer) -> Vec<u32> {
        let more = match &prompt.continuation {
            Continuation::None => None,
            Continuation::Ids => {
                let sampled = self.encode(&answer.content, false).unwrap_or_default();
                return [prompt.ids.as_slice(), &sampled].concat();
            }
            Continuation::Text { text, add_special } if answer.is_plain() => {
                let whole = format!("{text}{}", answer.content);
                self.agreed(prompt, &answer.content, &whole, *add_special)
            }
            Continuation::Text { .. } => None,
            Continuation::Chat(turn) => self.next_turn(prompt, turn, answer),
        };
        more.unwrap_or_else(|| prompt.ids.clone())
    }

    /// Returns the ids of `whole` up to the first difference from those of the engine, which are the prompt's ids and those
    /// of the response's text.
    fn agreed(
        &self,
        prompt: &TokenPrompt,
        sampled: &str,
        whole: &str,
        add_special: bool,
    ) -> Option<Vec<u32>> {
        let mut next = self.encode(whole, add_special).ok()?;
        let engine = prompt
            .ids
            .iter()
            .copied()
            .chain(self.encode(sampled, false).ok()?);
        let agreed = next
            .iter()
            .zip(engine)
            .take_while(|(next, engine)| *next == engine)
            .count();
        next.truncate(agreed);
        (next.len() > prompt.ids.len()).then_some(next)
    }

    fn next_turn(&self, prompt: &TokenPrompt, turn: &Turn, answer: &Answer) -> Option<Vec<u32>> {
        let rendered = self.render_next(turn, answer)?;
        let tail = rendered.strip_prefix(&turn.text)?;
        let end = self.end_of_answer(tail, answer)?;
        let whole = &rendered[..turn.text.len() + end];
        if answer.is_plain() {
            return self.agreed(prompt, &answer.content, whole, turn.add_special);
        }
        self.encode(whole, turn.add_special).ok()
    }

    /// Renders the conversation with the response and another message, because templates treat the last message
    /// differently.
    fn render_next(&self, turn: &Turn, answer: &Answer) -> Option<String> {
        let content = |text: &str| match turn.format {
            ContentFormat::Text => json!(text),
            ContentFormat::Parts if text.is_empty() => json!([]),
            ContentFormat::Parts => json!([{"type": "text", "text": text}]),
        };
        let mut message = json!({"role": "assistant", "content": content(&answer.content)});
        if !answer.reasoning.is_empty() {
            for name in ["reasoning", "reasoning_content", "thinking"] {
                message[name] = json!(answer.reasoning);
            }
        }
        let mut probe = json!({"role": "user", "content": content("x")});
        if !answer.calls.is_empty() {
            message["tool_calls"] = answer
                .calls
                .iter()
                .map(call)
                .collect::<Option<Vec<Value>>>()?
                .into();
            probe = json!({"role": "tool", "content": content("x"), "tool_call_id": answer.calls[0].id});
        }
        let mut variables = turn.variables.clone();
        variables.insert("add_generation_prompt".to_owned(), false.into());
        let messages = variables.get_mut("messages")?.as_array_mut()?;
        messages.extend([message, probe]);
        self.templates.render(&turn.name, &variables).ok()
    }

    /// Returns the position after the response in `tail`, the text after the prompt; `None` if it does not contain the
    /// whole response.
    fn end_of_answer(&self, tail: &str, answer: &Answer) -> Option<usize> {
        let mut at = 0;
        for text in [answer.reasoning.trim(), answer.content.trim()] {
            at += tail[at..].find(text)? + text.len();
        }
        if let Some(last) = answer.calls.last() {
            at += tail[at..].rfind(&last.name)? + last.name.len();
            let eos = self.named_tokens.get("eos_token")?.as_str()?;
            at += tail[at..].find(eos)?;
        }
        Some(at)
    }
}

fn call(call: &crate::request::answer::Call) -> Option<Value> {
    let arguments: Value = if call.arguments.is_empty() {
        json!({})
    } else {
        serde_json::from_str(&call.arguments).ok()?
    };
    let function = json!({"arguments": arguments, "name": call.name});
    Some(json!({"id": call.id, "function": function, "type": "function"}))
}
