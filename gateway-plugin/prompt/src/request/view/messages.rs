//! The content blocks of Anthropic's messages API, in requests and in responses.
//!
//! The view drops the blocks that
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/anthropic/serving.py) drops.

use super::content;
use super::frame::{ANSWERS, PART};
use super::writer::{ASSISTANT, SYSTEM, ViewWriter};
use crate::request::AnswerForm;
use crate::request::body::Body;
use crate::request::json::{Json, Text};

/// Start of a system block that Claude Code adds, with a hash that can change in each request.
const BILLING_HEADER: &[u8] = b"x-anthropic-billing-header";

pub(super) fn write(writer: &mut ViewWriter<'_>, body: &Body<'_>) -> AnswerForm {
    system(writer, body.system);
    for (whole, [role, content]) in body.messages.records(["role", "content"]) {
        if role.is_any(&["system"]) {
            system(writer, content);
            continue;
        }
        writer.start_message(role);
        if role.is_missing() {
            writer.unknown(whole, &[]);
        } else {
            blocks(writer, content);
        }
    }
    writer.start_message(ASSISTANT.root());
    AnswerForm::Blocks
}

/// Writes a system message, unless it is empty.
fn system(writer: &mut ViewWriter<'_>, content: Json<'_>) {
    let is_dropped = |text: Text<'_>| {
        text.is_empty() || text.start(&mut [0; BILLING_HEADER.len()]) == BILLING_HEADER
    };
    let mut is_started = false;
    for (whole, [kind, text]) in content.records(["type", "text"]) {
        if whole.text().or(text.text()).is_some_and(is_dropped) {
            continue;
        }
        if !std::mem::replace(&mut is_started, true) {
            writer.start_message(SYSTEM.root());
        }
        content::part(writer, whole, kind, text);
    }
}

/// Writes the content of a message.
pub(super) fn blocks(writer: &mut ViewWriter<'_>, content: Json<'_>) {
    if let Some(text) = content.text() {
        return writer.text(text);
    }
    let blocks = content.records([
        "type",
        "text",
        "content",
        "tool_use_id",
        "id",
        "name",
        "input",
        "thinking",
    ]);
    let mut has_part = false;
    let mut separate = |writer: &mut ViewWriter<'_>| {
        if std::mem::replace(&mut has_part, true) {
            writer.byte(PART);
        }
    };
    for (whole, [kind, text, result, call_id, id, name, input, thinking]) in blocks {
        match kind.word(&mut [0; _]) {
            b"thinking" => writer.reasoning(thinking),
            b"redacted_thinking" => {}
            // Servers open a text block before they know whether text follows, and clients drop it.
            b"text" if text.is_empty() => {}
            b"tool_use" => writer.tool_call(name, input, id),
            b"tool_result" => {
                separate(writer);
                content::write(writer, result);
                writer.field(ANSWERS, call_id);
            }
            _ => {
                separate(writer);
                content::part(writer, whole, kind, text);
            }
        }
    }
}
