//! The response of a worker, rendered as the next turn of the conversation will contain it.
//!
//! Reasoning is rendered before the content, in the order of the model. If the next turn does not contain it, its chain
//! differs from there on, as in the engine's cache.

use super::chat;
use super::frame::END;

/// Maximum size of a response that is read, in bytes. The start of a longer one is still a prefix of the next turn.
pub const ANSWER_BYTES_MAX: usize = 4 << 20;
/// Maximum number of tool calls in a response.
const CALLS_MAX: usize = 256;

/// The way in which a response continues the rendering of its prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AnswerForm {
    /// The content of an assistant message that starts in the prompt.
    Message,
    /// More content of the last message of the prompt (`continue_final_message`).
    Continuation,
    /// Text (`/v1/completions`).
    Text,
    /// Unknown: the next turn cannot be predicted (`echo`, or no generation prompt).
    Opaque,
}

/// A part of a tool call in a stream, or a whole tool call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ToolCallDelta {
    /// Position of the call in the response.
    pub index: usize,
    /// ID of the call. Streams contain it once.
    pub id: Option<String>,
    /// Name of the function, or a part of it.
    pub name: Option<String>,
    /// Arguments, or a part of them.
    pub arguments: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) arguments: String,
}

/// The received part of a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    pub(super) reasoning: String,
    pub(super) content: String,
    pub(super) calls: Vec<Call>,
    token_ids: Vec<u32>,
    finished: bool,
    bytes: usize,
    full: bool,
}

impl Answer {
    /// Appends content.
    pub fn content(&mut self, text: &str) {
        if self.take(text.len()) {
            self.content.push_str(text);
        }
    }

    /// Appends ids of generated tokens, if the engine reports them.
    pub fn token_ids(&mut self, ids: &[u32]) {
        if self.take(size_of_val(ids)) {
            self.token_ids.extend_from_slice(ids);
        }
    }

    /// Returns the ids of the generated tokens without the last one, which the engine has not computed. Empty if the engine
    /// does not report them.
    #[must_use]
    pub fn computed_ids(&self) -> &[u32] {
        self.token_ids
            .split_last()
            .map_or(&[], |(_, computed)| computed)
    }

    /// Appends reasoning.
    pub fn reasoning(&mut self, text: &str) {
        if self.take(text.len()) {
            self.reasoning.push_str(text);
        }
    }

    /// Appends a part of a tool call.
    pub fn tool_call(&mut self, delta: &ToolCallDelta) {
        let texts = [&delta.id, &delta.name, &delta.arguments];
        if delta.index >= CALLS_MAX {
            self.full = true;
        }
        if !self.take(
            texts
                .iter()
                .filter_map(|text| text.as_ref())
                .map(String::len)
                .sum(),
        ) {
            return;
        }
        if self.calls.len() <= delta.index {
            self.calls.resize(delta.index + 1, Call::default());
        }
        let call = &mut self.calls[delta.index];
        if let Some(id) = delta.id.as_ref().filter(|id| !id.is_empty()) {
            call.id.clone_from(id);
        }
        call.name
            .push_str(delta.name.as_deref().unwrap_or_default());
        call.arguments
            .push_str(delta.arguments.as_deref().unwrap_or_default());
    }

    /// Ignores the rest of the response, because a part of it could not be read.
    pub const fn close(&mut self) {
        self.full = true;
    }

    /// Records that the response is complete.
    pub const fn finish(&mut self) {
        self.finished = true;
    }

    /// Returns whether the response is complete.
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        self.finished
    }

    /// Returns whether the response consists of content only.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.reasoning.is_empty() && self.calls.is_empty()
    }

    /// Returns the bytes that continue the rendering of the prompt. Empty if nothing can be predicted.
    #[must_use]
    pub fn render(&self, form: AnswerForm) -> Vec<u8> {
        let mut out = Vec::new();
        match form {
            AnswerForm::Opaque => {}
            AnswerForm::Text => out.extend_from_slice(self.content.as_bytes()),
            AnswerForm::Continuation if !self.reasoning.is_empty() => {}
            AnswerForm::Message | AnswerForm::Continuation => self.render_message(&mut out),
        }
        out
    }

    fn render_message(&self, out: &mut Vec<u8>) {
        chat::reasoning(&self.reasoning, out);
        out.extend_from_slice(self.content.as_bytes());
        for call in &self.calls {
            chat::tool_call(&call.name, &call.arguments, &call.id, out);
        }
        if !self.finished
            && let Some(last) = self.calls.last()
        {
            // The next turn contains the complete call, so an incomplete one ends with its arguments.
            out.truncate(out.len() - 1 - last.id.len());
        }
        if self.finished && !self.full {
            out.push(END);
        }
    }

    fn take(&mut self, bytes: usize) -> bool {
        self.full |= self.bytes + bytes > ANSWER_BYTES_MAX;
        if !self.full {
            self.bytes += bytes;
        }
        !self.full
    }
}
