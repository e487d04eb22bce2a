//! Writes generated output to the text view, the canonical form of a prompt that is hashed for prefix matching. The
//! bytes match what the next turn produces when the client sends the output back.
//!
//! Reasoning is included. If the client omits it from the next turn, the hashes diverge at that point, just as the
//! tokens do in the engine's cache.

use super::frame::{ARGUMENTS, CALL, CALL_ID};
use super::writer::ViewWriter;
use super::{messages, responses};
use crate::request::json::Document;
use crate::request::{Completion, CompletionForm};

/// Returns the bytes that `completion` appends to the prompt's view. The result is empty if the next turn cannot be
/// predicted.
pub(super) fn render(completion: &Completion, form: CompletionForm) -> Vec<u8> {
    let mut view = Vec::new();
    let mut out = |piece: &[u8]| view.extend_from_slice(piece);

    ViewWriter::with(&mut out, |writer| match form {
        CompletionForm::Opaque => {}
        CompletionForm::Text => {
            writer.value(Document::scan(&json_string(&completion.content)).root())
        }
        // Reasoning belongs before the message's content, which the prompt already started.
        CompletionForm::Continuation if !completion.reasoning.is_empty() => {}
        CompletionForm::Message | CompletionForm::Continuation => {
            write_message(writer, completion);
            end_if_complete(writer, completion.is_whole());
        }
        CompletionForm::Items => {
            let (items, _) = completion.items();
            responses::write_output(writer, Document::scan(&items).root());
        }
        CompletionForm::Blocks => {
            let (blocks, has_all_items) = completion.items();
            messages::write_blocks(writer, Document::scan(&blocks).root());
            end_if_complete(writer, has_all_items && completion.is_whole());
        }
    });
    view
}

/// Writes the reasoning, content and tool calls of a chat response.
fn write_message(writer: &mut ViewWriter<'_>, completion: &Completion) {
    writer.reasoning(Document::scan(&json_string(&completion.reasoning)).root());
    writer.value(Document::scan(&json_string(&completion.content)).root());

    for (index, call) in completion.calls.iter().enumerate() {
        writer.field(CALL, Document::scan(&json_string(&call.name)).root());
        writer.field(
            ARGUMENTS,
            Document::scan(&json_string(&call.arguments)).root(),
        );

        // The last call of an unfinished response may have partial arguments. Stop there, so that the view remains a
        // prefix of the complete call.
        if completion.is_whole() || index + 1 < completion.calls.len() {
            writer.field(CALL_ID, Document::scan(&json_string(&call.id)).root());
        }
    }
}

/// Closes the assistant message that the prompt opened, if the whole output was collected.
fn end_if_complete(writer: &mut ViewWriter<'_>, is_whole: bool) {
    if is_whole {
        writer.resume_message();
        writer.end_message();
    }
}

/// Encodes `text` as a JSON string, so that it gets the same escaping as in a request.
fn json_string(text: &str) -> Vec<u8> {
    serde_json::to_vec(text).expect("a string should serialize to JSON")
}
