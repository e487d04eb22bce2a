//! Writes requests and responses of Anthropic's Messages API to the text view, the canonical form of a prompt that is
//! hashed for prefix matching.
//!
//! Content blocks that [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/anthropic/serving.py)
//! drops are left out, because they do not affect the engine's cache.

use super::content;
use super::frame::{PART, RESULT_CALL_ID};
use super::writer::{ASSISTANT, SYSTEM, ViewWriter};
use crate::request::CompletionForm;
use crate::request::body::Body;
use crate::request::json::{Json, Text};

/// The prefix of a system block that Claude Code adds. The block contains a hash that can change with every request.
const BILLING_HEADER: &[u8] = b"x-anthropic-billing-header";

/// Writes the conversation, and opens the assistant message that the generated output will continue.
pub(super) fn write(writer: &mut ViewWriter<'_>, body: &Body<'_>) -> CompletionForm {
    write_system(writer, body.system);

    for (message, [role, content]) in body.messages.records(["role", "content"]) {
        if role.is_any(&["system"]) {
            write_system(writer, content);
            continue;
        }

        writer.start_message(role);
        if role.is_missing() {
            writer.unknown(message, &[]);
        } else {
            write_blocks(writer, content);
        }
    }

    writer.start_message(ASSISTANT.root());
    CompletionForm::Blocks
}

/// Writes a system message, unless all of its blocks are dropped.
fn write_system(writer: &mut ViewWriter<'_>, content: Json<'_>) {
    let mut is_started = false;

    for (block, [kind, text]) in content.records(["type", "text"]) {
        if block.text().or(text.text()).is_some_and(is_dropped) {
            continue;
        }

        if !is_started {
            writer.start_message(SYSTEM.root());
            is_started = true;
        }
        content::write_part(writer, block, kind, text);
    }
}

/// Returns whether the engine drops a system block with this text.
fn is_dropped(text: Text<'_>) -> bool {
    text.is_empty() || text.prefix(&mut [0; BILLING_HEADER.len()]) == BILLING_HEADER
}

/// Writes a message's content, which is a string or a list of blocks.
pub(super) fn write_blocks(writer: &mut ViewWriter<'_>, content: Json<'_>) {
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

    // Content parts need a separator between them. Reasoning and tool calls start with their own tags.
    let mut has_part = false;
    let mut start_part = |writer: &mut ViewWriter<'_>| {
        if has_part {
            writer.byte(PART);
        }
        has_part = true;
    };

    for (block, [kind, text, result, call_id, id, name, input, thinking]) in blocks {
        match kind.keyword(&mut [0; _]) {
            b"thinking" => writer.reasoning(thinking),
            b"redacted_thinking" => {}
            // Servers open a text block before they know whether text follows, and clients drop it if it stays empty.
            b"text" if text.is_empty() => {}
            b"tool_use" => writer.tool_call(name, input, id),
            b"tool_result" => {
                start_part(writer);
                content::write(writer, result);
                writer.field(RESULT_CALL_ID, call_id);
            }
            _ => {
                start_part(writer);
                content::write_part(writer, block, kind, text);
            }
        }
    }
}
