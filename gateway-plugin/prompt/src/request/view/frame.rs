//! The tag bytes that separate fields in the text view. None of them can occur in valid UTF-8, so content never needs
//! escaping.
//!
//! A chat message is written as `MESSAGE role BODY [REASONING text BODY] content [CALL name ARGUMENTS text CALL_ID id]*
//! [NAME name] [RESULT_CALL_ID id] END`. The other APIs use the same fields, in the order of their items or blocks.
//! `OPTIONS json` and `TOOLS json` can precede the messages.

/// Template options as compact JSON.
pub(super) const OPTIONS: u8 = 0xC0;
/// The tools as compact JSON.
pub(super) const TOOLS: u8 = 0xC1;
/// The ID of the tool call that a tool result belongs to.
pub(super) const RESULT_CALL_ID: u8 = 0xF5;
/// The message author's name.
pub(super) const NAME: u8 = 0xF6;
/// ID of a tool call.
pub(super) const CALL_ID: u8 = 0xF7;
/// Arguments of a tool call.
pub(super) const ARGUMENTS: u8 = 0xF8;
/// A tool call's function name.
pub(super) const CALL: u8 = 0xF9;
/// Reasoning before the content.
pub(super) const REASONING: u8 = 0xFA;
/// A media hash in hexadecimal, or an unknown part or message as JSON.
pub(super) const OPAQUE: u8 = 0xFB;
/// Separates two content parts, or two prompts in a batch.
pub(super) const PART: u8 = 0xFC;
/// End of a message.
pub(super) const END: u8 = 0xFD;
/// Start of the content, after the role or the reasoning.
pub(super) const BODY: u8 = 0xFE;
/// Start of a message, followed by its role.
pub(super) const MESSAGE: u8 = 0xFF;
