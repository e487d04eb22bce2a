//! Writes the input and output items of the Responses API to the text view, the canonical form of a prompt that is
//! hashed for prefix matching.
//!
//! Consecutive items from the model form one assistant message, as in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/openai/responses/utils.py). That message
//! is left open, because the next item may come from the model too.

use super::content;
use super::frame::{BODY, REASONING, RESULT_CALL_ID};
use super::writer::{ASSISTANT, Digest, SYSTEM, ViewWriter};
use crate::request::CompletionForm;
use crate::request::body::Body;
use crate::request::json::{Document, Json};

static USER: Document<'static> = Document::literal("\"user\"");
static TOOL: Document<'static> = Document::literal("\"tool\"");
/// Members of unknown items that engines do not render, and that clients omit in the next turn.
const IGNORED_MEMBERS: [&str; 2] = ["id", "status"];

/// Writes the instructions and the input, and opens the assistant message that the generated output will continue.
pub(super) fn write(writer: &mut ViewWriter<'_>, body: &Body<'_>) -> CompletionForm {
    if !body.instructions.is_empty() {
        writer.start_message(SYSTEM.root());
        content::write(writer, body.instructions);
    }

    let mut items = ItemWriter::new(writer, false);
    items.write(body.input);
    items.assistant_message();
    CompletionForm::Items
}

/// Writes a response's output items into the assistant message that the prompt opened.
pub(super) fn write_output(writer: &mut ViewWriter<'_>, items: Json<'_>) {
    writer.resume_message();
    ItemWriter::new(writer, true).write(items);
}

/// Groups items into messages while writing them.
struct ItemWriter<'w, 'o> {
    writer: &'w mut ViewWriter<'o>,
    /// Whether the open message is an assistant message.
    in_assistant_message: bool,
}

impl<'w, 'o> ItemWriter<'w, 'o> {
    const fn new(writer: &'w mut ViewWriter<'o>, in_assistant_message: bool) -> Self {
        Self {
            writer,
            in_assistant_message,
        }
    }

    /// Writes each item into a message with the appropriate role. A plain string is a user message.
    fn write(&mut self, items: Json<'_>) {
        let items = items.records([
            "type",
            "role",
            "content",
            "call_id",
            "name",
            "arguments",
            "input",
            "output",
        ]);

        for (item, [kind, role, content, id, name, arguments, input, output]) in items {
            match kind.keyword(&mut [0; _]) {
                b"" if item.text().is_some() => {
                    content::write(self.client_message(USER.root()), item)
                }
                b"" | b"message" if role.is_any(&["assistant"]) => {
                    content::write(self.assistant_message(), content);
                }
                b"" | b"message" if !role.is_missing() => {
                    content::write(self.client_message(role), content);
                }
                b"reasoning" => write_reasoning(self.assistant_message(), item, content),
                b"function_call" => self.assistant_message().tool_call(name, arguments, id),
                b"custom_tool_call" => self.assistant_message().tool_call(name, input, id),
                b"function_call_output" | b"custom_tool_call_output" => {
                    content::write(self.client_message(TOOL.root()), output);
                    self.writer.optional_field(RESULT_CALL_ID, id);
                }
                kind if kind.ends_with(b"_output") => {
                    self.client_message(TOOL.root())
                        .unknown(item, &IGNORED_MEMBERS);
                }
                // Assume that the model generated any other item, so that it continues the previous turn's view.
                _ => self.assistant_message().unknown(item, &IGNORED_MEMBERS),
            }
        }
    }

    /// Opens an assistant message, unless one is already open.
    fn assistant_message(&mut self) -> &mut ViewWriter<'o> {
        if !self.in_assistant_message {
            self.in_assistant_message = true;
            self.writer.start_message(ASSISTANT.root());
        }
        self.writer
    }

    /// Opens a new message with a role other than `assistant`.
    fn client_message(&mut self, role: Json<'_>) -> &mut ViewWriter<'o> {
        self.in_assistant_message = false;
        self.writer.start_message(role);
        self.writer
    }
}

/// Writes a reasoning item whose content is `parts`. Without content, falls back to the item's summary, and then to a
/// hash of its encrypted content.
fn write_reasoning<'a>(writer: &mut ViewWriter<'_>, item: Json<'a>, mut parts: Json<'a>) {
    if parts.is_empty() {
        let [summary, encrypted] = item.fields(["summary", "encrypted_content"]);
        if summary.is_empty() && !encrypted.is_empty() {
            writer.byte(REASONING);
            writer.bytes(&Digest::from_json(encrypted).hex());
            return writer.byte(BODY);
        }
        parts = summary;
    }

    for (part, [text]) in parts.records(["text"]) {
        writer.reasoning(if part.is_object() { text } else { part });
    }
}
