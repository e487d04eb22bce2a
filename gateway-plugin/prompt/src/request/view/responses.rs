//! The items of the responses API, in requests and in responses.
//!
//! Consecutive items of the model form one message, as in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/openai/responses/utils.py). That message
//! stays open, because the next item can be the model's, too.

use super::content;
use super::frame::{ANSWERS, BODY, REASONING};
use super::writer::{ASSISTANT, Digest, SYSTEM, ViewWriter};
use crate::request::AnswerForm;
use crate::request::body::Body;
use crate::request::json::{Document, Json};

static USER: Document<'static> = Document::literal("\"user\"");
static TOOL: Document<'static> = Document::literal("\"tool\"");
/// Members of unknown items that engines do not render, and that clients omit in the next turn.
const IGNORED: [&str; 2] = ["id", "status"];

pub(super) fn write(writer: &mut ViewWriter<'_>, body: &Body<'_>) -> AnswerForm {
    if !body.instructions.is_empty() {
        writer.start_message(SYSTEM.root());
        content::write(writer, body.instructions);
    }
    let mut items = Items::new(writer, false);
    items.write(body.input);
    items.start_model();
    AnswerForm::Items
}

/// Writes the items of a response.
pub(super) fn output(writer: &mut ViewWriter<'_>, items: Json<'_>) {
    writer.resume_message();
    Items::new(writer, true).write(items);
}

struct Items<'w, 'o> {
    writer: &'w mut ViewWriter<'o>,
    /// Whether the open message is the model's.
    is_model: bool,
}

impl<'w, 'o> Items<'w, 'o> {
    const fn new(writer: &'w mut ViewWriter<'o>, is_model: bool) -> Self {
        Self { writer, is_model }
    }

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
        for (whole, [kind, role, content, id, name, arguments, input, output]) in items {
            match kind.word(&mut [0; _]) {
                b"" if whole.text().is_some() => {
                    content::write(self.start_client(USER.root()), whole)
                }
                b"" | b"message" if role.is_any(&["assistant"]) => {
                    content::write(self.start_model(), content);
                }
                b"" | b"message" if !role.is_missing() => {
                    content::write(self.start_client(role), content);
                }
                b"reasoning" => reasoning(self.start_model(), whole, content),
                b"function_call" => self.start_model().tool_call(name, arguments, id),
                b"custom_tool_call" => self.start_model().tool_call(name, input, id),
                b"function_call_output" | b"custom_tool_call_output" => {
                    content::write(self.start_client(TOOL.root()), output);
                    self.writer.optional_field(ANSWERS, id);
                }
                kind if kind.ends_with(b"_output") => {
                    self.start_client(TOOL.root()).unknown(whole, &IGNORED);
                }
                // If the model has generated it, it must continue the view of the previous turn.
                _ => self.start_model().unknown(whole, &IGNORED),
            }
        }
    }

    fn start_model(&mut self) -> &mut ViewWriter<'o> {
        if !std::mem::replace(&mut self.is_model, true) {
            self.writer.start_message(ASSISTANT.root());
        }
        self.writer
    }

    fn start_client(&mut self, role: Json<'_>) -> &mut ViewWriter<'o> {
        self.is_model = false;
        self.writer.start_message(role);
        self.writer
    }
}

/// Writes the text of reasoning, or else its summary, or else the hash of its encrypted form.
fn reasoning<'a>(writer: &mut ViewWriter<'_>, whole: Json<'a>, mut parts: Json<'a>) {
    if parts.is_empty() {
        let [summary, encrypted] = whole.fields(["summary", "encrypted_content"]);
        if summary.is_empty() && !encrypted.is_empty() {
            writer.byte(REASONING);
            writer.bytes(&Digest::of(encrypted).hex());
            return writer.byte(BODY);
        }
        parts = summary;
    }
    for (part, [text]) in parts.records(["text"]) {
        writer.reasoning(if part.is_object() { text } else { part });
    }
}
