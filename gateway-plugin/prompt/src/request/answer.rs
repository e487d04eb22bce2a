//! [`Answer`]: the output of a response, as far as it has been received.

use serde_json::Value;

/// Maximum size of a response that is read, in bytes. The start of a longer one is still a prefix of the next turn.
pub const ANSWER_BYTES_MAX: usize = 4 << 20;
/// Maximum number of tool calls in a response.
const CALLS_MAX: usize = 256;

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

/// An item of the responses API, or a content block of the messages API.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Item {
    json: String,
    /// The member that a stream continues, with the continuation.
    delta: Option<(&'static str, String)>,
}

impl Item {
    /// Returns the item with its continuation; `None` if its input is not valid JSON.
    fn merged(&self) -> Option<Value> {
        let mut item: Value = serde_json::from_str(&self.json).ok()?;
        if let Some((member, more)) = &self.delta {
            let value = item.as_object_mut()?.entry(*member).or_insert(Value::Null);
            *value = match *member {
                "input" => serde_json::from_str(more).ok()?,
                _ => [value.as_str().unwrap_or_default(), more].concat().into(),
            };
        }
        Some(item)
    }
}

/// The received part of a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    pub(super) reasoning: String,
    pub(super) content: String,
    pub(super) calls: Vec<Call>,
    items: Vec<Item>,
    token_ids: Vec<u32>,
    finished: bool,
    bytes: usize,
    full: bool,
}

impl Answer {
    /// Returns the size of its parts, in bytes.
    pub(crate) const fn memory_bytes(&self) -> usize {
        self.bytes
    }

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

    /// Returns the ids of the generated tokens without the last one, which the engine has not computed. Empty if the
    /// engine does not report them.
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

    /// Appends an item of the responses API, or a content block of the messages API.
    pub(crate) fn item(&mut self, item: &Value) {
        let json = item.to_string();
        if self.take(size_of::<Item>() + json.len()) {
            self.items.push(Item { json, delta: None });
        }
    }

    /// Continues a member of the last content block: its text, or the JSON of its `input`.
    pub(crate) fn continue_item(&mut self, member: &'static str, more: &str) {
        if more.is_empty() || !self.take(more.len()) {
            return;
        }
        match self.items.last_mut().map(|item| &mut item.delta) {
            Some(delta @ None) => *delta = Some((member, more.to_owned())),
            Some(Some((continued, text))) if *continued == member => text.push_str(more),
            Some(Some(_)) | None => self.close(),
        }
    }

    /// Returns the items as a JSON array, and whether it has all of them.
    pub(super) fn items(&self) -> (Vec<u8>, bool) {
        let mut items: Vec<Value> = self.items.iter().map_while(Item::merged).collect();
        let has_all = items.len() == self.items.len();
        // Only an incomplete text is a prefix of the complete one.
        let is_text = |item: &Value| item["type"] == "text" || item["type"] == "message";
        if has_all && !self.is_whole() {
            items.pop_if(|item| !is_text(item));
        }
        (Value::Array(items).to_string().into_bytes(), has_all)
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

    /// Returns whether the response is complete and no part of it was ignored.
    pub(super) const fn is_whole(&self) -> bool {
        self.finished && !self.full
    }

    fn take(&mut self, bytes: usize) -> bool {
        self.full |= self.bytes + bytes > ANSWER_BYTES_MAX;
        if !self.full {
            self.bytes += bytes;
        }
        !self.full
    }
}
