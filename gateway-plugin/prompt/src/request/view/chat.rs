//! The messages of the chat API.
//!
//! Fields that no chat template uses (`refusal`, `annotations`, `audio`, …) are ignored, because clients may omit them
//! in the next turn.

use super::content;
use super::frame::{ANSWERS, NAME};
use super::writer::{ASSISTANT, ViewWriter};
use crate::request::AnswerForm;
use crate::request::body::Body;
use crate::request::json::Json;

pub(super) fn write(writer: &mut ViewWriter<'_>, body: &Body<'_>) -> AnswerForm {
    let messages = body.messages.records([
        "role",
        "content",
        "tool_calls",
        "tool_call_id",
        "name",
        "reasoning_content",
        "reasoning",
    ]);
    for (
        whole,
        [
            role,
            content,
            calls,
            call_id,
            name,
            reasoning_content,
            reasoning,
        ],
    ) in messages
    {
        writer.start_message(role);
        if role.is_missing() {
            writer.unknown(whole, &[]);
            continue;
        }
        writer.reasoning(reasoning_content.or(reasoning));
        content::write(writer, content);
        tool_calls(writer, calls);
        writer.optional_field(NAME, name);
        writer.optional_field(ANSWERS, call_id);
    }
    if body.continue_final_message.flag() == Some(true) {
        AnswerForm::Continuation
    } else if body.add_generation_prompt.flag() == Some(false) {
        writer.end_message();
        AnswerForm::Opaque
    } else {
        writer.start_message(ASSISTANT.root());
        AnswerForm::Message
    }
}

fn tool_calls(writer: &mut ViewWriter<'_>, calls: Json<'_>) {
    for (whole, [id, function, custom]) in calls.records(["id", "function", "custom"]) {
        let called = function.or(custom);
        if called.is_object() {
            let [name, arguments, input] = called.fields(["name", "arguments", "input"]);
            let arguments = if input.is_missing() { arguments } else { input };
            writer.tool_call(name, arguments, id);
        } else {
            writer.unknown(whole, &[]);
        }
    }
}
