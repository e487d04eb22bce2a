//! [`Delta`] takes the generated output from the scan that counts an event's tokens, so that the event is read only once.
//!
//! Nearly all events of a stream only add a few tokens to the output. The remaining ones start or end something, or
//! report usage or an error. A delta declines those, and any unexpected structure, and leaves them to the decoders in
//! [`chunks`](super::chunks) and [`items`](super::items). The decoders are also its reference model in tests. Unlike
//! them, a delta does not validate the syntax of the fields that it ignores.

#[cfg(test)]
mod tests;

use smallvec::{Array, SmallVec};

use super::EventSummary;
use super::json_scanner::{Selector, Value};
use crate::request::{Api, Completion, ToolCallDelta};

/// An event with a longer string or more token IDs is declined (I9: memory is bounded).
const LENGTH_MAX: usize = 1 << 10;

/// The output that has been scanned in the current event.
#[derive(Debug, Default)]
pub(super) struct Delta {
    is_declined: bool,
    /// The index of the event's only choice.
    choice: Option<u64>,
    /// The index of the event's only tool call.
    tool_call: Option<u64>,
    text_kind: Option<TextKind>,
    text: SmallVec<[u8; 24]>,
    token_ids: SmallVec<[u32; 4]>,
    event_type: SmallVec<[u8; 40]>,
    object_type: SmallVec<[u8; 24]>,
    block_type: SmallVec<[u8; 16]>,
}

/// A position in an event.
#[derive(Clone, Copy, Debug)]
pub(super) enum Part {
    Event,
    EventType,
    /// The `object` field, which some engines set to `error`.
    ObjectType,
    Choices,
    Choice,
    ChoiceIndex,
    ChoiceDelta,
    ToolCalls,
    ToolCall,
    ToolCallIndex,
    Function,
    TokenIds,
    TokenId,
    /// The `delta` at the root: an object in the Messages API, and a string in the Responses API.
    BlockDelta,
    BlockType,
    Text(TextKind),
    /// A value that needs a decoder, unless it is `null`.
    Other,
}

/// The part of the output that a text continues.
#[derive(Clone, Copy, Debug)]
pub(super) enum TextKind {
    Content,
    Reasoning,
    Arguments,
    BlockText,
    BlockThinking,
    BlockInput,
}

impl Delta {
    /// Records a value that the JSON scanner found at `part`.
    pub(super) fn record(&mut self, part: Part, value: Value<'_>) {
        let is_expected = match (part, value) {
            (Part::Choice, Value::ObjectStart) => self.choice.replace(0).is_none(),
            (Part::ToolCall, Value::ObjectStart) => self.tool_call.replace(0).is_none(),
            (Part::ChoiceIndex, Value::Integer(index)) => self.choice.replace(index).is_some(),
            (Part::ToolCallIndex, Value::Integer(index)) => self.tool_call.replace(index).is_some(),
            (Part::TokenId, Value::Integer(id)) => {
                u32::try_from(id).is_ok_and(|id| try_extend(&mut self.token_ids, &[id]))
            }

            (Part::Text(kind), Value::StringStart) => self.text_kind.replace(kind).is_none(),
            (Part::Text(_), Value::StringPart(text)) => try_extend(&mut self.text, text),
            (Part::EventType, Value::StringPart(name)) => try_extend(&mut self.event_type, name),
            (Part::BlockType, Value::StringPart(name)) => try_extend(&mut self.block_type, name),
            (Part::ObjectType, Value::StringPart(name)) => try_extend(&mut self.object_type, name),

            (Part::Event | Part::ChoiceDelta | Part::Function, Value::ObjectStart)
            | (Part::Choices | Part::ToolCalls | Part::TokenIds, Value::ArrayStart)
            | (Part::EventType | Part::ObjectType | Part::BlockType, Value::StringStart)
            | (Part::BlockDelta, Value::ObjectStart | Value::StringStart | Value::StringPart(_)) => {
                true
            }
            _ => false,
        };

        self.is_declined |= !is_expected;
    }

    /// Appends the output of a complete event to `completion`. Returns `None`, and changes nothing, if the event needs
    /// a decoder.
    pub(super) fn read(&self, api: Api, completion: &mut Completion) -> Option<EventSummary> {
        if self.is_declined || &self.object_type[..] == b"error" {
            return None;
        }

        // The scanner turns an escaped surrogate pair into replacement characters.
        let text = str::from_utf8(&self.text).ok()?;
        if text.contains(char::REPLACEMENT_CHARACTER) {
            return None;
        }

        let has_output = match api {
            Api::Chat | Api::Completions | Api::VllmGenerate => {
                self.read_choice(text, completion)?
            }
            Api::Messages if &self.event_type[..] == b"content_block_delta" => {
                completion.continue_item(self.block_member()?, text);
                true
            }
            // The last event repeats the whole output, so the deltas need not be collected.
            Api::Responses if self.event_type.ends_with(b".delta") => true,
            Api::Messages | Api::Responses | Api::SglangGenerate => return None,
        };

        Some(EventSummary {
            has_begun: true,
            has_output,
            ..EventSummary::default()
        })
    }

    /// Appends the first choice of a response to `completion`. Returns whether the event's choice has any output.
    fn read_choice(&self, text: &str, completion: &mut Completion) -> Option<bool> {
        let (content, reasoning, arguments) = match self.text_kind {
            None | Some(TextKind::Content) => (text, "", ""),
            Some(TextKind::Reasoning) => ("", text, ""),
            Some(TextKind::Arguments) => ("", "", text),
            Some(TextKind::BlockText | TextKind::BlockThinking | TextKind::BlockInput) => {
                return None;
            }
        };

        if self.choice? == 0 {
            completion.push_reasoning(reasoning);
            completion.push_content(content);
            if let Some(index) = self.tool_call {
                completion.push_tool_call(&ToolCallDelta {
                    index: usize::try_from(index).unwrap_or(usize::MAX),
                    arguments: Some(arguments.to_owned()),
                    ..ToolCallDelta::default()
                });
            }
            completion.push_token_ids(&self.token_ids);
        }

        Some(!text.is_empty() || self.tool_call.is_some() || !self.token_ids.is_empty())
    }

    /// Returns the member of the current content block that the text continues.
    fn block_member(&self) -> Option<&'static str> {
        match (&self.block_type[..], self.text_kind?) {
            (b"text_delta", TextKind::BlockText) => Some("text"),
            (b"thinking_delta", TextKind::BlockThinking) => Some("thinking"),
            (b"input_json_delta", TextKind::BlockInput) => Some("input"),
            _ => None,
        }
    }
}

impl Selector for Part {
    fn member(self, key: &[u8]) -> Option<Self> {
        let member = match (self, key) {
            (Self::Event, b"type") => Self::EventType,
            (Self::Event, b"object") => Self::ObjectType,
            (Self::Event, b"choices") => Self::Choices,
            (Self::Event, b"delta") => Self::BlockDelta,

            (Self::Choice, b"index") => Self::ChoiceIndex,
            (Self::Choice, b"delta") => Self::ChoiceDelta,
            (Self::Choice, b"token_ids") => Self::TokenIds,
            (Self::Choice, b"text") | (Self::ChoiceDelta, b"content") => {
                Self::Text(TextKind::Content)
            }
            (Self::ChoiceDelta, b"reasoning" | b"reasoning_content") => {
                Self::Text(TextKind::Reasoning)
            }
            (Self::ChoiceDelta, b"tool_calls") => Self::ToolCalls,
            (Self::ToolCall, b"index") => Self::ToolCallIndex,
            (Self::ToolCall, b"function") => Self::Function,
            (Self::Function, b"arguments") => Self::Text(TextKind::Arguments),

            (Self::BlockDelta, b"type") => Self::BlockType,
            (Self::BlockDelta, b"text") => Self::Text(TextKind::BlockText),
            (Self::BlockDelta, b"thinking") => Self::Text(TextKind::BlockThinking),
            (Self::BlockDelta, b"partial_json") => Self::Text(TextKind::BlockInput),

            (Self::Event, b"usage" | b"timings" | b"error")
            | (Self::Choice, b"finish_reason" | b"message" | b"logprobs")
            | (Self::ToolCall, b"id")
            | (Self::Function, b"name") => Self::Other,
            _ => return None,
        };
        Some(member)
    }

    fn item(self) -> Self {
        #[expect(clippy::wildcard_enum_match_arm, reason = "no other part is an array")]
        match self {
            Self::Choices => Self::Choice,
            Self::ToolCalls => Self::ToolCall,
            Self::TokenIds => Self::TokenId,
            _ => Self::Other,
        }
    }
}

/// Appends `items` to `list`, and returns whether they fit within [`LENGTH_MAX`].
fn try_extend<A: Array<Item: Copy>>(list: &mut SmallVec<A>, items: &[A::Item]) -> bool {
    let fits = list.len() + items.len() <= LENGTH_MAX;
    if fits {
        list.extend_from_slice(items);
    }
    fits
}
