//! [`JsonScanner`] reports selected values from streaming JSON. It uses constant memory (I9: memory is bounded).
//!
//! JSON libraries buffer at least one whole string, and stop at the `NaN` that Python engines can write. A client can
//! provoke both, so token accounting must depend on neither. This scanner validates nothing and cannot fail.

use memchr::{memchr2, memchr3};
use smallvec::SmallVec;

/// Containers that are nested more deeply than this are skipped.
const DEPTH_MAX: usize = 16;
/// Longer keys are truncated. No selected key is this long.
const KEY_BYTES_MAX: usize = 32;

/// Identifies a position in a JSON document.
pub(super) trait Selector: Copy {
    /// Returns the position of an object's member, or `None` to skip the member.
    fn member(self, key: &[u8]) -> Option<Self>;

    /// Returns the position of an array's items, which by default is that of the array itself.
    fn item(self) -> Self {
        self
    }
}

/// A selected value, or a part of one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Value<'a> {
    /// The opening quote of a string.
    StringStart,
    /// More of the string, as unescaped UTF-8. A part is never empty, but can end within a character.
    StringPart(&'a [u8]),
    /// The integer part of a number that is not negative.
    Integer(u64),
    ObjectStart,
    ArrayStart,
    /// A negative number, or any word other than `null`. The scanner does not report `null`.
    OtherLiteral,
}

/// Scans one JSON document, which may arrive in pieces of any size.
#[derive(Debug)]
pub(super) struct JsonScanner<S> {
    state: State,
    /// The selected containers that are open, outermost first.
    containers: SmallVec<[Container<S>; DEPTH_MAX]>,
    target: Target<S>,
    key: SmallVec<[u8; KEY_BYTES_MAX]>,
    skipped: Option<SkippedContainer>,
    /// Whether more than whitespace follows the document.
    has_trailing_data: bool,
}

#[derive(Clone, Copy, Debug)]
enum State {
    BetweenTokens,
    Integer(u64),
    /// In a fraction, an exponent, a negative number, or a word such as `null`.
    OtherLiteral,
    String,
    /// After a backslash.
    Escape,
    /// Within the four digits of `\uXXXX`.
    UnicodeEscape {
        digits: u8,
        code: u32,
    },
}

#[derive(Clone, Copy, Debug)]
enum Container<S> {
    Object(S),
    Array(S),
}

/// What the current or next token is.
#[derive(Clone, Copy, Debug)]
enum Target<S> {
    Key,
    Selected(S),
    Skipped,
}

/// A container whose end is found by counting its own kind of bracket. That is fast for megabytes of embeddings.
#[derive(Debug)]
struct SkippedContainer {
    opening: u8,
    closing: u8,
    depth: u64,
}

impl<S: Selector> JsonScanner<S> {
    /// Creates a scanner for a document whose outermost value has the position `root`.
    pub(super) fn new(root: S) -> Self {
        Self {
            state: State::BetweenTokens,
            containers: SmallVec::new(),
            target: Target::Selected(root),
            key: SmallVec::new(),
            skipped: None,
            has_trailing_data: false,
        }
    }

    /// Scans the next piece of the document, and calls `emit` for each selected value.
    pub(super) fn feed(&mut self, mut bytes: &[u8], emit: &mut impl FnMut(S, Value<'_>)) {
        while let Some(&byte) = bytes.first() {
            // Each step returns the number of bytes that it consumed.
            let consumed = match self.state {
                State::BetweenTokens if self.skipped.is_some() => self.skip_container(bytes),
                State::BetweenTokens => self.start_token(bytes, emit),
                State::Integer(value) => self.continue_integer(value, byte, emit),
                State::OtherLiteral => self.skip_literal(bytes),
                State::String => self.continue_string(bytes, emit),
                State::Escape => self.read_escape(byte, emit),
                State::UnicodeEscape { digits, code } => {
                    self.continue_unicode_escape(digits, code, byte, emit)
                }
            };
            bytes = &bytes[consumed..];
        }
    }

    /// Returns whether no string or container is open, and nothing follows the document.
    pub(super) fn is_complete(&self) -> bool {
        matches!(self.state, State::BetweenTokens)
            && self.containers.is_empty()
            && self.skipped.is_none()
            && !self.has_trailing_data
    }

    /// Returns whether the document has yet to begin.
    pub(super) fn is_at_start(&self) -> bool {
        self.is_complete() && matches!(self.target, Target::Selected(_))
    }

    /// Continues as if a whole document had been scanned. The document must not have begun.
    pub(super) const fn skip_document(&mut self) {
        self.target = Target::Skipped;
    }

    /// Handles whitespace, punctuation, a key, or the first byte of a value. Returns the number of bytes consumed.
    fn start_token(&mut self, bytes: &[u8], emit: &mut impl FnMut(S, Value<'_>)) -> usize {
        let has_ended = self.containers.is_empty() && matches!(self.target, Target::Skipped);
        self.has_trailing_data |= has_ended && !bytes[0].is_ascii_whitespace();

        match bytes[0] {
            b'"' => return 1 + self.start_string(&bytes[1..], emit),
            b'{' => {
                self.report(Value::ObjectStart, emit);
                self.open(b'{', b'}', Container::Object);
            }
            b'[' => {
                self.report(Value::ArrayStart, emit);
                self.open(b'[', b']', Container::Array);
            }
            b'}' | b']' => {
                self.containers.pop();
                self.target = Target::Skipped;
            }
            b',' => self.start_entry(),
            b':' => {
                let key = std::mem::take(&mut self.key);
                self.start_member(&key);
            }
            digit @ b'0'..=b'9' if matches!(self.target, Target::Selected(_)) => {
                self.state = State::Integer(u64::from(digit - b'0'));
            }
            ..=b' ' => {}
            b'n' => self.state = State::OtherLiteral,
            _ => {
                self.report(Value::OtherLiteral, emit);
                self.state = State::OtherLiteral;
            }
        }
        1
    }

    /// Handles the bytes after an opening quote. Returns the number of bytes consumed.
    fn start_string(&mut self, bytes: &[u8], emit: &mut impl FnMut(S, Value<'_>)) -> usize {
        // Most strings are keys that arrive in one piece with their colon, and need no copy.
        if matches!(self.target, Target::Key)
            && self.key.is_empty()
            && let Some(length) = memchr2(b'"', b'\\', bytes)
            && bytes[length..].starts_with(b"\":")
        {
            self.start_member(&bytes[..length]);
            return length + 2;
        }

        self.report(Value::StringStart, emit);
        self.state = State::String;
        self.continue_string(bytes, emit)
    }

    /// Prepares for the value of the member `key`.
    fn start_member(&mut self, key: &[u8]) {
        if let Some(Container::Object(position)) = self.containers.last() {
            let member = position.member(key);
            self.target = member.map_or(Target::Skipped, Target::Selected);
        }
    }

    /// Emits `value` if the current token is selected.
    fn report(&self, value: Value<'_>, emit: &mut impl FnMut(S, Value<'_>)) {
        if let Target::Selected(position) = self.target {
            emit(position, value);
        }
    }

    /// Enters an object or array, or starts skipping it if it is not selected or is nested too deeply.
    fn open(&mut self, opening: u8, closing: u8, container: fn(S) -> Container<S>) {
        if let Target::Selected(position) = self.target
            && self.containers.len() < DEPTH_MAX
        {
            self.containers.push(container(position));
            self.start_entry();
        } else {
            self.target = Target::Skipped;
            self.skipped = Some(SkippedContainer {
                opening,
                closing,
                depth: 1,
            });
        }
    }

    /// Prepares for the next member of an object, or the next item of an array.
    fn start_entry(&mut self) {
        self.key.clear();
        self.target = match self.containers.last() {
            Some(Container::Object(_)) => Target::Key,
            Some(Container::Array(position)) => Target::Selected(position.item()),
            None => Target::Skipped,
        };
    }

    /// Advances past the next quote or bracket in a skipped container. Returns the number of bytes consumed.
    fn skip_container(&mut self, bytes: &[u8]) -> usize {
        let skipped = self
            .skipped
            .as_mut()
            .expect("the scanner should be inside a skipped container");
        let Some(offset) = memchr3(b'"', skipped.opening, skipped.closing, bytes) else {
            return bytes.len();
        };

        match bytes[offset] {
            b'"' => self.state = State::String,
            bracket if bracket == skipped.opening => skipped.depth += 1,
            _ if skipped.depth > 1 => skipped.depth -= 1,
            _ => self.skipped = None,
        }
        offset + 1
    }

    /// Adds a digit to `value`, or emits the integer if `byte` is not a digit. Returns the number of bytes consumed.
    fn continue_integer(
        &mut self,
        value: u64,
        byte: u8,
        emit: &mut impl FnMut(S, Value<'_>),
    ) -> usize {
        if byte.is_ascii_digit() {
            let digit = u64::from(byte - b'0');
            self.state = State::Integer(value.saturating_mul(10).saturating_add(digit));
            return 1;
        }

        self.report(Value::Integer(value), emit);
        self.state = State::OtherLiteral;
        0
    }

    /// Advances to the delimiter after a literal. Returns the number of bytes consumed.
    fn skip_literal(&mut self, bytes: &[u8]) -> usize {
        let Some(offset) = memchr3(b',', b'}', b']', bytes) else {
            return bytes.len();
        };

        self.state = State::BetweenTokens;
        offset
    }

    /// Reads string contents through the next quote or backslash. Returns the number of bytes consumed.
    fn continue_string(&mut self, bytes: &[u8], emit: &mut impl FnMut(S, Value<'_>)) -> usize {
        let Some(offset) = memchr2(b'"', b'\\', bytes) else {
            self.append(bytes, emit);
            return bytes.len();
        };

        self.append(&bytes[..offset], emit);
        self.state = match bytes[offset] {
            b'"' => State::BetweenTokens,
            _ => State::Escape,
        };
        offset + 1
    }

    /// Decodes the byte after a backslash. Always consumes one byte.
    fn read_escape(&mut self, letter: u8, emit: &mut impl FnMut(S, Value<'_>)) -> usize {
        let unescaped = match letter {
            b'u' => {
                self.state = State::UnicodeEscape { digits: 0, code: 0 };
                return 1;
            }
            b'b' => 0x08,
            b'f' => 0x0C,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            literal => literal,
        };

        self.append(&[unescaped], emit);
        self.state = State::String;
        1
    }

    /// Adds one hex digit to a `\uXXXX` escape, and appends the character after the fourth. Always consumes one byte.
    fn continue_unicode_escape(
        &mut self,
        digits: u8,
        code: u32,
        byte: u8,
        emit: &mut impl FnMut(S, Value<'_>),
    ) -> usize {
        let code = code * 16 + char::from(byte).to_digit(16).unwrap_or(0);
        let digits = digits + 1;
        if digits < 4 {
            self.state = State::UnicodeEscape { digits, code };
            return 1;
        }

        // A surrogate pair becomes two replacement characters, which is close enough for counting tokens.
        let character = char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER);
        self.append(character.encode_utf8(&mut [0; 4]).as_bytes(), emit);
        self.state = State::String;
        1
    }

    /// Adds unescaped text to the current string.
    fn append(&mut self, text: &[u8], emit: &mut impl FnMut(S, Value<'_>)) {
        match self.target {
            Target::Key => {
                let kept = text.len().min(KEY_BYTES_MAX - self.key.len());
                self.key.extend_from_slice(&text[..kept]);
            }
            Target::Selected(position) if !text.is_empty() => {
                emit(position, Value::StringPart(text))
            }
            Target::Selected(_) | Target::Skipped => {}
        }
    }
}
