//! The text view: the content of a request in the order in which engines render it.
//!
//! - The view of a turn with its response is a prefix of that of the next turn.
//! - Different conversations have different views, except for differences that engines ignore: the order of known
//!   keys, whitespace and escaping in the JSON, `cache_control`, and missing or empty content.
//! - Text is unchanged except for its [canonical escapes](super::json::Text), so four bytes are about one token (R12).
//! - It cannot fail. Unknown tools, items and parts count by their bytes.
//!
//! The view is written once, from start to end, into the hasher. Keys can come in any order, so the members of the
//! body, of a message and of a part are located before they are written.

mod chat;
mod content;
mod frame;
mod messages;
mod output;
mod prompts;
mod responses;
mod writer;

pub(super) use self::prompts::Prompts;
use self::writer::{Digest, ViewWriter};
use super::body::Body;
use super::json::Json;
use super::{Answer, Api};

/// Properties of a view besides its bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Written {
    pub(super) form: AnswerForm,
    /// Bytes that stand for media.
    pub(super) media_bytes: u64,
    /// The size of those media in the request body.
    pub(super) media_body_bytes: u64,
    pub(super) is_first_turn: bool,
}

/// Passes the view of a request to `out`, in pieces. `prompts` is the result of [`Prompts::of`].
pub(super) fn write(
    api: Api,
    body: &Body<'_>,
    prompts: Option<Prompts<'_>>,
    out: &mut dyn FnMut(&[u8]),
) -> Written {
    ViewWriter::with(out, |writer| {
        let form = match prompts {
            Some(prompts) => prompts.write(writer, body),
            None => conversation(writer, api, body),
        };
        Written {
            // The response follows the missing part of the body.
            form: if body.is_complete {
                form
            } else {
                AnswerForm::Opaque
            },
            media_bytes: writer.media.view_bytes,
            media_body_bytes: writer.media.body_bytes,
            is_first_turn: writer.answers == 1,
        }
    })
}

fn conversation(writer: &mut ViewWriter<'_>, api: Api, body: &Body<'_>) -> AnswerForm {
    let options = [
        body.chat_template,
        body.chat_template_kwargs,
        body.documents,
    ];
    if options.iter().any(|option| !option.is_empty()) {
        for option in options {
            writer.field(frame::OPTIONS, option);
        }
    }
    writer.optional_field(frame::TOOLS, body.tools);
    if api == Api::Responses {
        responses::write(writer, body)
    } else if api == Api::Messages {
        messages::write(writer, body)
    } else {
        chat::write(writer, body)
    }
}

/// Returns a hash of several values that depends on their positions; `None` if all are empty.
pub(super) fn digest(values: &[Json<'_>]) -> Option<u128> {
    let present = values
        .iter()
        .zip(0..)
        .filter(|(value, _)| !value.is_empty());
    present
        .map(|(value, position)| Digest::of(*value).hash.rotate_left(position))
        .reduce(u128::wrapping_add)
}

/// The way in which a response continues the text view of its prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AnswerForm {
    /// The content of an assistant message that starts in the prompt.
    Message,
    /// More content of the last message of the prompt (`continue_final_message`).
    Continuation,
    /// Items of the responses API.
    Items,
    /// Content blocks of the messages API.
    Blocks,
    /// Text without a chat template.
    Text,
    /// Unknown: the next turn cannot be predicted (`echo`, or no generation prompt).
    Opaque,
}

impl AnswerForm {
    /// Returns the bytes that continue the text view of the prompt. Empty if nothing can be predicted.
    #[must_use]
    pub fn render(self, answer: &Answer) -> Vec<u8> {
        output::render(answer, self)
    }
}
