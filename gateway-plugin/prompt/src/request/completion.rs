//! [`Completion`] accumulates the text, reasoning and tool calls that a model generates.
//!
//! The engine caches its output along with the prompt, and the client sends that output back in the next turn. The
//! gateway collects it to predict the next turn's prefix. Collection stops for good at the size limit or at the first
//! unreadable part, so the collected output never has gaps.

use serde_json::Value;

/// The most output that is collected per response, in bytes. Truncated output is still a prefix of the next turn.
pub const COMPLETION_BYTES_MAX: usize = 4 << 20;
/// Maximum number of tool calls in a response.
const CALLS_MAX: usize = 256;

/// A streamed fragment of a tool call, or a complete tool call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ToolCallDelta {
    /// The call's position in the response.
    pub index: usize,
    /// The call ID. A stream sends it only once.
    pub id: Option<String>,
    /// The function name, or a fragment of it.
    pub name: Option<String>,
    /// The arguments, or a fragment of them.
    pub arguments: Option<String>,
}

/// A tool call, assembled from its deltas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) arguments: String,
}

/// An output item of the Responses API, or a content block of the Messages API.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Item {
    json: String,
    /// The name of the member that later stream events extend, and the text that they added.
    delta: Option<(&'static str, String)>,
}

impl Item {
    /// Returns the item with its streamed text merged in, or `None` if a streamed `input` is not valid JSON.
    fn merged(&self) -> Option<Value> {
        let mut item: Value = serde_json::from_str(&self.json).ok()?;

        if let Some((member, streamed)) = &self.delta {
            let value = item.as_object_mut()?.entry(*member).or_insert(Value::Null);
            *value = match *member {
                "input" => serde_json::from_str(streamed).ok()?,
                _ => [value.as_str().unwrap_or_default(), streamed]
                    .concat()
                    .into(),
            };
        }

        Some(item)
    }
}

/// The generated output that has been received so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Completion {
    pub(super) reasoning: String,
    pub(super) content: String,
    pub(super) calls: Vec<Call>,
    items: Vec<Item>,
    token_ids: Vec<u32>,
    is_finished: bool,
    bytes: usize,
    /// Whether further output is ignored.
    is_closed: bool,
}

impl Completion {
    /// Returns the size of the collected output, in bytes.
    pub(crate) const fn memory_bytes(&self) -> usize {
        self.bytes
    }

    /// Appends generated text.
    pub fn push_content(&mut self, text: &str) {
        if self.try_reserve(text.len()) {
            self.content.push_str(text);
        }
    }

    /// Appends the IDs of generated tokens, for engines that report them.
    pub fn push_token_ids(&mut self, ids: &[u32]) {
        if self.try_reserve(size_of_val(ids)) {
            self.token_ids.extend_from_slice(ids);
        }
    }

    /// Returns the generated token IDs that are in the engine's KV cache: all but the last, which was only sampled. The
    /// slice is empty if the engine reports no IDs.
    #[must_use]
    pub fn computed_ids(&self) -> &[u32] {
        self.token_ids
            .split_last()
            .map_or(&[], |(_, computed)| computed)
    }

    /// Appends reasoning text.
    pub fn push_reasoning(&mut self, text: &str) {
        if self.try_reserve(text.len()) {
            self.reasoning.push_str(text);
        }
    }

    /// Merges `delta` into the tool call at its index.
    pub fn push_tool_call(&mut self, delta: &ToolCallDelta) {
        if delta.index >= CALLS_MAX {
            self.close();
            return;
        }

        let id = delta.id.as_deref().unwrap_or_default();
        let name = delta.name.as_deref().unwrap_or_default();
        let arguments = delta.arguments.as_deref().unwrap_or_default();
        if !self.try_reserve(id.len() + name.len() + arguments.len()) {
            return;
        }

        if self.calls.len() <= delta.index {
            self.calls.resize(delta.index + 1, Call::default());
        }

        let call = &mut self.calls[delta.index];
        if !id.is_empty() {
            id.clone_into(&mut call.id);
        }
        call.name.push_str(name);
        call.arguments.push_str(arguments);
    }

    /// Appends an output item of the Responses API, or a content block of the Messages API.
    pub(crate) fn push_item(&mut self, item: &Value) {
        let json = item.to_string();
        if self.try_reserve(size_of::<Item>() + json.len()) {
            self.items.push(Item { json, delta: None });
        }
    }

    /// Appends streamed text to `member` of the last content block. For `input`, the text is a JSON fragment.
    ///
    /// Stops collecting if there is no block, or if earlier events extended a different member.
    pub(crate) fn continue_item(&mut self, member: &'static str, fragment: &str) {
        if fragment.is_empty() || !self.try_reserve(fragment.len()) {
            return;
        }

        match self.items.last_mut().map(|item| &mut item.delta) {
            Some(delta @ None) => *delta = Some((member, fragment.to_owned())),
            Some(Some((continued, text))) if *continued == member => text.push_str(fragment),
            Some(Some(_)) | None => self.close(),
        }
    }

    /// Returns the items as a JSON array, up to the first invalid one, and whether all items were valid.
    pub(super) fn items(&self) -> (Vec<u8>, bool) {
        let mut items: Vec<Value> = self.items.iter().map_while(Item::merged).collect();
        let has_all_items = items.len() == self.items.len();

        // The last item may be unfinished. Unfinished text is a prefix of the finished text, but other items are not.
        if has_all_items && !self.is_whole() {
            items.pop_if(|item| item["type"] != "text" && item["type"] != "message");
        }

        (Value::Array(items).to_string().into_bytes(), has_all_items)
    }

    /// Ignores all further output. Call this when part of the response cannot be parsed.
    pub const fn close(&mut self) {
        self.is_closed = true;
    }

    /// Records that the response is complete.
    pub const fn finish(&mut self) {
        self.is_finished = true;
    }

    /// Returns whether the response is complete.
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Returns whether the response is complete and no part of it was ignored.
    pub(super) const fn is_whole(&self) -> bool {
        self.is_finished && !self.is_closed
    }

    /// Counts `bytes` against the size limit, and returns whether they may be stored.
    fn try_reserve(&mut self, bytes: usize) -> bool {
        self.is_closed |= self.bytes + bytes > COMPLETION_BYTES_MAX;
        if !self.is_closed {
            self.bytes += bytes;
        }
        !self.is_closed
    }
}
