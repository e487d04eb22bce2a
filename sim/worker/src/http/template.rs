//! The built-in, ChatML-like chat template for workers without a tokenizer.
//!
//! A rendered conversation plus its response is a prefix of the next turn, as long as the client sends the response
//! back unchanged. This lets follow-up turns hit the cache. Gateways may render the same messages differently.

use std::fmt::Write as _;

use covey_engine::TOKEN_BYTES;
use serde::Deserialize;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

/// The length of every image in a prompt, whatever its size, as in Gemma 3.
pub const IMAGE_TOKENS: usize = 256;

/// An OpenAI chat message. Fields that do not affect the prompt are ignored.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Message {
    role: String,
    #[serde(default)]
    content: Value,
    name: Option<String>,
    tool_calls: Option<Value>,
    tool_call_id: Option<String>,
}

/// The client sent content that the template cannot render. Each variant holds the message's index.
#[derive(Debug, thiserror::Error)]
pub(super) enum RenderError {
    #[error(
        "messages[{0}].content has a part that is not text or an image URL: other parts are not supported"
    )]
    NonTextPart(usize),
    #[error("messages[{0}].content must be a string or a list of text parts")]
    WrongType(usize),
}

/// Renders a conversation, up to the point where the assistant's response begins.
pub(super) fn render(messages: &[Message], tools: Option<&Value>) -> Result<String, RenderError> {
    let mut text = String::new();
    if let Some(tools) = tools.filter(|tools| !tools.is_null()) {
        let _ = write!(text, "<|im_start|>tools\n{tools}<|im_end|>\n");
    }

    for (index, message) in messages.iter().enumerate() {
        message.render(index, &mut text)?;
    }
    text.push_str("<|im_start|>assistant\n");
    Ok(text)
}

impl Message {
    /// Creates a message from content in the Messages or Responses API: a string, a block, or a list of blocks.
    pub(super) fn from_blocks(role: &str, content: &Value) -> Self {
        let parts = match content {
            Value::Array(blocks) => blocks.iter().map(chat_part).collect(),
            Value::Object(_) => json!([chat_part(content)]),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => content.clone(),
        };

        Self {
            role: role.to_owned(),
            content: parts,
            name: None,
            tool_calls: None,
            tool_call_id: None,
        }
    }

    /// Appends a header line with the role, then the content and any tool calls. `index` is only used in errors.
    fn render(&self, index: usize, text: &mut String) -> Result<(), RenderError> {
        text.push_str("<|im_start|>");
        text.push_str(&self.role);
        if let Some(name) = &self.name {
            let _ = write!(text, " name={name}");
        }
        if let Some(call_id) = &self.tool_call_id {
            let _ = write!(text, " answers={call_id}");
        }
        text.push('\n');

        self.render_content(index, text)?;
        if let Some(calls) = &self.tool_calls {
            let _ = write!(text, "{calls}");
        }
        text.push_str("<|im_end|>\n");
        Ok(())
    }

    /// Appends the content, which may be absent, a string, or a list of text and image parts.
    fn render_content(&self, index: usize, text: &mut String) -> Result<(), RenderError> {
        match &self.content {
            Value::Null => {}
            Value::String(content) => text.push_str(content),
            Value::Array(parts) => {
                for part in parts {
                    if let Some(url) = part["image_url"]["url"].as_str() {
                        text.push_str(&image_placeholder(url));
                        continue;
                    }

                    let part_text = part["text"]
                        .as_str()
                        .ok_or(RenderError::NonTextPart(index))?;
                    text.push_str(part_text);
                }
            }
            Value::Bool(_) | Value::Number(_) | Value::Object(_) => {
                return Err(RenderError::WrongType(index));
            }
        }
        Ok(())
    }
}

/// Converts a content block into a part of a chat message. A block without text or an image, such as a tool call, becomes
/// its JSON.
fn chat_part(block: &Value) -> Value {
    if block["text"].is_string() {
        return json!({"text": block["text"]});
    }

    // Clients move this marker from turn to turn, and it is not part of the prompt.
    let mut block = block.clone();
    if let Some(fields) = block.as_object_mut() {
        fields.remove("cache_control");
    }

    if block["type"] == "image" || block["type"] == "input_image" {
        json!({"image_url": {"url": block.to_string()}})
    } else {
        json!({"text": block.to_string()})
    }
}

/// Returns [`IMAGE_TOKENS`] tokens of text that identify an image.
fn image_placeholder(url: &str) -> String {
    let hash = format!("{:016x}", xxh3_64(url.as_bytes()));
    hash.repeat(IMAGE_TOKENS * TOKEN_BYTES / hash.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(json: &str) -> Vec<Message> {
        serde_json::from_str(json).expect("valid messages")
    }

    #[test]
    fn a_prompt_and_its_response_are_a_prefix_of_the_next_prompt() {
        let one = render(
            &messages(r#"[{"role":"system","content":"s"},{"role":"user","content":"q"}]"#),
            None,
        );
        let two = messages(
            r#"[{"role":"system","content":"s"},{"role":"user","content":"q"},
                {"role":"assistant","content":"the answer"},{"role":"tool","tool_call_id":"c1","content":"r"}]"#,
        );
        let two = render(&two, None).expect("text");
        assert!(two.starts_with(&format!("{}the answer", one.expect("text"))));
    }

    #[test]
    fn tools_and_names_are_rendered() {
        let plain = render(&messages(r#"[{"role":"user","content":"q"}]"#), None).expect("text");
        let tools = serde_json::json!([{"type": "function"}]);
        assert_ne!(
            plain,
            render(
                &messages(r#"[{"role":"user","content":"q"}]"#),
                Some(&tools)
            )
            .expect("text")
        );
        assert_ne!(
            plain,
            render(
                &messages(r#"[{"role":"user","name":"n","content":"q"}]"#),
                None
            )
            .expect("text")
        );
        assert_eq!(
            plain,
            render(
                &messages(r#"[{"role":"user","content":[{"type":"text","text":"q"}]}]"#),
                None
            )
            .expect("text")
        );
    }

    #[test]
    fn messages_without_text_are_rejected() {
        let image = messages(
            r#"[{"role":"user","content":"a"},{"role":"user","content":[{"type":"image_url"}]}]"#,
        );
        let why = render(&image, None).expect_err("no text").to_string();
        assert!(
            why.starts_with("messages[1].content has a part that is not text"),
            "{why}"
        );
    }
}
