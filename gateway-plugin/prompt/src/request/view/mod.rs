//! The *text view* is a canonical serialization of a request's content, in the order in which engines render it.
//! Hashing the view lets the router match prefixes without a tokenizer or a chat template.
//!
//! - The view of a request followed by its response is a prefix of the next turn's view.
//! - Different conversations have different views, except for differences that engines ignore: the order of known keys,
//!   JSON whitespace and escaping, `cache_control`, and missing versus empty content.
//! - Text is copied unchanged apart from [canonical escaping](super::json::Text), so the estimate of four bytes per
//!   token (R12) applies to the view.
//! - Writing a view cannot fail. Unknown tools, items and parts are included as JSON.
//!
//! The view is streamed into the hasher in a single pass. JSON keys can appear in any order, so the members of each
//! object are located before any of them is written.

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
use super::{Api, Completion};

/// What was learned about a prompt while writing its view.
#[derive(Clone, Copy, Debug)]
pub(super) struct ViewSummary {
    pub(super) form: CompletionForm,
    /// The size of the media placeholders in the view.
    pub(super) media_bytes: u64,
    /// The size of the media in the request body.
    pub(super) media_body_bytes: u64,
    /// Whether the only assistant message is the one that the model is about to generate.
    pub(super) is_first_turn: bool,
}

/// Passes a request's text view to `out`, in pieces. `prompts` holds the plain prompts of a completion request, and is
/// `None` for conversation APIs.
pub(super) fn write(
    api: Api,
    body: &Body<'_>,
    prompts: Option<Prompts<'_>>,
    out: &mut dyn FnMut(&[u8]),
) -> ViewSummary {
    ViewWriter::with(out, |writer| {
        let form = match prompts {
            Some(prompts) => prompts.write(writer, body),
            None => write_conversation(writer, api, body),
        };
        ViewSummary {
            // If the body is truncated, the end of the prompt is unknown, so the output cannot be appended.
            form: if body.is_complete {
                form
            } else {
                CompletionForm::Opaque
            },
            media_bytes: writer.media.view_bytes,
            media_body_bytes: writer.media.body_bytes,
            is_first_turn: writer.assistant_messages == 1,
        }
    })
}

/// Writes the template options, the tools and the messages. Returns how the generated output will continue the view.
fn write_conversation(writer: &mut ViewWriter<'_>, api: Api, body: &Body<'_>) -> CompletionForm {
    // The options have the same tag and are identified by position, so write either all of them or none.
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

/// Combines `values` into one order-dependent hash. Returns `None` if all of them are empty.
pub(super) fn digest(values: &[Json<'_>]) -> Option<u128> {
    let present = values
        .iter()
        .zip(0..)
        .filter(|(value, _)| !value.is_empty());
    present
        .map(|(value, position)| Digest::from_json(*value).hash.rotate_left(position))
        .reduce(u128::wrapping_add)
}

/// How the generated output continues the prompt's text view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CompletionForm {
    /// The output is the content of a new assistant message, which the prompt opened.
    Message,
    /// The output extends the prompt's last message (`continue_final_message`).
    Continuation,
    /// Items of the responses API.
    Items,
    /// Content blocks of the messages API.
    Blocks,
    /// Text without a chat template.
    Text,
    /// The next turn cannot be predicted, for example with `echo` or without a generation prompt.
    Opaque,
}

impl CompletionForm {
    /// Returns the bytes that `completion` appends to the prompt's text view. The result is empty if the next turn
    /// cannot be predicted.
    #[must_use]
    pub fn render(self, completion: &Completion) -> Vec<u8> {
        output::render(completion, self)
    }
}
