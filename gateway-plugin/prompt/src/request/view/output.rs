//! The output of a response, as the next turn of the conversation will contain it.
//!
//! Reasoning is part of it. If the next turn does not contain the reasoning, its chain differs from there on, as in the
//! engine's cache.

use super::frame::{ARGUMENTS, CALL, CALL_ID};
use super::writer::ViewWriter;
use super::{messages, responses};
use crate::request::json::Document;
use crate::request::{Answer, AnswerForm};

/// Returns the bytes that continue the view of the prompt. Empty if nothing can be predicted.
pub(super) fn render(answer: &Answer, form: AnswerForm) -> Vec<u8> {
    let mut view = Vec::new();
    let mut out = |piece: &[u8]| view.extend_from_slice(piece);
    ViewWriter::with(&mut out, |writer| match form {
        AnswerForm::Opaque => {}
        AnswerForm::Text => writer.value(Document::of(&quoted(&answer.content)).root()),
        AnswerForm::Continuation if !answer.reasoning.is_empty() => {}
        AnswerForm::Message | AnswerForm::Continuation => {
            message(writer, answer);
            end(writer, answer.is_whole());
        }
        AnswerForm::Items => responses::output(writer, Document::of(&answer.items().0).root()),
        AnswerForm::Blocks => {
            let (blocks, has_all) = answer.items();
            messages::blocks(writer, Document::of(&blocks).root());
            end(writer, has_all && answer.is_whole());
        }
    });
    view
}

fn message(writer: &mut ViewWriter<'_>, answer: &Answer) {
    writer.reasoning(Document::of(&quoted(&answer.reasoning)).root());
    writer.value(Document::of(&quoted(&answer.content)).root());
    for (index, call) in answer.calls.iter().enumerate() {
        writer.field(CALL, Document::of(&quoted(&call.name)).root());
        writer.field(ARGUMENTS, Document::of(&quoted(&call.arguments)).root());
        // The next turn contains the complete call, so an incomplete one ends with its arguments.
        if answer.is_whole() || index + 1 < answer.calls.len() {
            writer.field(CALL_ID, Document::of(&quoted(&call.id)).root());
        }
    }
}

fn end(writer: &mut ViewWriter<'_>, is_whole: bool) {
    if is_whole {
        writer.resume_message();
        writer.end_message();
    }
}

fn quoted(text: &str) -> Vec<u8> {
    serde_json::to_vec(text).expect("a string serializes")
}
