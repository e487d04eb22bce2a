//! Bytes that separate the fields of a text view. They are invalid in UTF-8, so that no valid content contains them.
//!
//! A chat message is `MESSAGE role BODY [REASONING text BODY] content [CALL name ARGUMENTS text CALL_ID id]* [NAME
//! name] [ANSWERS id] END`. The other APIs have the same fields in the order of their items or blocks. `OPTIONS json`
//! and `TOOLS json` can precede the messages.

/// Options of the template as compact JSON.
pub(super) const OPTIONS: u8 = 0xC0;
/// The tools as compact JSON.
pub(super) const TOOLS: u8 = 0xC1;
/// ID of the call that a result belongs to.
pub(super) const ANSWERS: u8 = 0xF5;
/// Name of the author.
pub(super) const NAME: u8 = 0xF6;
/// ID of a tool call.
pub(super) const CALL_ID: u8 = 0xF7;
/// Arguments of a tool call.
pub(super) const ARGUMENTS: u8 = 0xF8;
/// Name of the function of a tool call.
pub(super) const CALL: u8 = 0xF9;
/// Reasoning before the content.
pub(super) const REASONING: u8 = 0xFA;
/// Media as a hash in hexadecimal digits, or an unknown part or message as JSON.
pub(super) const OPAQUE: u8 = 0xFB;
/// Separates two parts of a content, or two prompts of a batch.
pub(super) const PART: u8 = 0xFC;
/// End of a message.
pub(super) const END: u8 = 0xFD;
/// Start of the content, after the role or the reasoning.
pub(super) const BODY: u8 = 0xFE;
/// Start of a message, followed by its role.
pub(super) const MESSAGE: u8 = 0xFF;
