//! Writes chat API messages to the text view, the canonical form of a prompt that is hashed for prefix matching.
//!
//! Fields that no chat template uses (`refusal`, `annotations`, `audio`, …) are ignored, because clients may omit them
//! in the next turn.

use super::content;
use super::frame::{NAME, RESULT_CALL_ID};
use super::writer::{ASSISTANT, ViewWriter};
use crate::request::CompletionForm;
use crate::request::body::Body;
use crate::request::json::Json;

/// Writes the conversation, and returns how the generated output will continue it.
pub(super) fn write(writer: &mut ViewWriter<'_>, body: &Body<'_>) -> CompletionForm {
    let messages = body.messages.records([
        "role",
        "content",
        "tool_calls",
        "tool_call_id",
        "name",
        "reasoning_content",
        "reasoning",
    ]);

    for (message, fields) in messages {
        let [
            role,
            content,
            calls,
            call_id,
            name,
            reasoning_content,
            reasoning,
        ] = fields;

        writer.start_message(role);
        if role.is_missing() {
            writer.unknown(message, &[]);
            continue;
        }

        writer.reasoning(reasoning_content.or(reasoning));
        content::write(writer, content);
        write_tool_calls(writer, calls);
        writer.optional_field(NAME, name);
        writer.optional_field(RESULT_CALL_ID, call_id);
    }

    if body.continue_final_message.flag() == Some(true) {
        CompletionForm::Continuation
    } else if body.add_generation_prompt.flag() == Some(false) {
        writer.end_message();
        CompletionForm::Opaque
    } else {
        writer.start_message(ASSISTANT.root());
        CompletionForm::Message
    }
}

/// Writes a message's tool calls. Function calls have `arguments`, and custom tool calls have `input`.
fn write_tool_calls(writer: &mut ViewWriter<'_>, calls: Json<'_>) {
    for (call, [id, function, custom]) in calls.records(["id", "function", "custom"]) {
        let invocation = function.or(custom);
        if invocation.is_object() {
            let [name, arguments, input] = invocation.fields(["name", "arguments", "input"]);
            let arguments = if input.is_missing() { arguments } else { input };
            writer.tool_call(name, arguments, id);
        } else {
            writer.unknown(call, &[]);
        }
    }
}
