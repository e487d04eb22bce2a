//! [`Json`]: reads JSON in place, without a tree and without validation.
//!
//! A parser would reject bodies that engines accept (`NaN`, repeated keys, lone surrogates) and the start of a body
//! that is too large to buffer. Here, any bytes have a meaning, and valid JSON has its usual one. A value is a slice of
//! the body. Finding the members of an object skips their values by the bitmaps of the [`Document`].

mod document;
mod text;

use std::borrow::Cow;
use std::ops::Range;

pub(crate) use self::document::Document;
pub(crate) use self::text::{Text, WORD_BYTES_MAX};

/// Maximum size of a name, salt or ID that is decoded, in bytes. vLLM accepts salts of up to 1,024 characters.
const STRING_BYTES_MAX: usize = 4 << 10;

/// Maximum number of values of which a JSON tree is built. One of them takes up to 400 bytes.
const TREE_VALUES_MAX: usize = 100_000;

/// Returns whether a JSON tree of these bytes has a bounded size. That of `[[0],[0],…]` is a hundred times as large as
/// its text.
pub(crate) fn has_small_tree(json: &[u8]) -> bool {
    // Strings count, too: the arguments of tool calls are JSON.
    let mut values = memchr::memchr3_iter(b',', b'[', b'{', json);
    json.len() <= TREE_VALUES_MAX || values.nth(TREE_VALUES_MAX).is_none()
}

/// The document of missing values.
static EMPTY: Document<'static> = Document::literal("");

/// The bytes of a value. A missing value and `null` have none.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Json<'a> {
    document: &'a Document<'a>,
    start: u32,
    end: u32,
}

impl<'a> Json<'a> {
    #[inline(always)]
    fn new(document: &'a Document<'a>, range: Range<usize>) -> Self {
        if &document.bytes[range.clone()] == b"null" {
            return Self::default();
        }
        Self::raw(document, range)
    }

    #[inline]
    const fn raw(document: &'a Document<'a>, range: Range<usize>) -> Self {
        Self {
            document,
            start: range.start as u32,
            end: range.end as u32,
        }
    }

    #[inline]
    const fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }

    #[inline]
    pub(crate) fn bytes(self) -> &'a [u8] {
        &self.document.bytes[self.range()]
    }

    /// Returns the value that starts at a position of [`Self::bytes`]. Here, `null` keeps its bytes.
    #[inline(always)]
    pub(super) fn value_at(self, at: usize) -> Self {
        let Range { start, end } = self.range();
        let start = end.min(start + at);
        Self::raw(self.document, start..self.document.value_end(start..end))
    }

    /// Returns whether the value has neither whitespace between its tokens nor escapes that could be shorter.
    #[inline]
    pub(super) fn is_canonical(self) -> bool {
        self.document.next_optional(self.range()).is_none()
    }

    pub(crate) const fn is_missing(self) -> bool {
        self.start == self.end
    }

    pub(crate) fn is_array(self) -> bool {
        matches!(self.bytes(), [b'[', ..])
    }

    pub(crate) fn is_object(self) -> bool {
        matches!(self.bytes(), [b'{', ..])
    }

    /// Returns whether the value is missing, or is `""`, `[]` or `{}`.
    pub(crate) fn is_empty(self) -> bool {
        match self.bytes() {
            [b'[' | b'{', rest @ ..] => matches!(rest.trim_ascii_start(), [] | [b']' | b'}', ..]),
            bytes => bytes.is_empty() || bytes == b"\"\"",
        }
    }

    /// Returns this value, or `other` if it is empty.
    pub(crate) fn or(self, other: Self) -> Self {
        if self.is_empty() { other } else { self }
    }

    /// Returns the content of a string.
    #[inline]
    pub(crate) fn text(self) -> Option<Text<'a>> {
        let rest = self.bytes().strip_prefix(b"\"")?;
        Some(Text(Self {
            start: self.start + 1,
            end: self.end - u32::from(rest.ends_with(b"\"")),
            ..self
        }))
    }

    /// Returns whether the value is one of these strings.
    pub(crate) fn is_any(self, names: &[&str]) -> bool {
        self.text().and_then(|text| text.position(names)).is_some()
    }

    /// Returns a string that names a type, for comparisons. It is empty for other values.
    #[inline(always)]
    pub(crate) fn word<'b>(self, buffer: &'b mut [u8; WORD_BYTES_MAX]) -> &'b [u8]
    where
        'a: 'b,
    {
        self.text().unwrap_or_default().word(buffer)
    }

    /// Decodes a string that is complete and not empty. A long one is cut off, so that a name cannot take much memory.
    pub(crate) fn string(self) -> Option<Cow<'a, str>> {
        let raw = self.text().filter(|text| !text.is_empty())?.0.bytes();
        if raw.len() + 2 != self.bytes().len() {
            // The body ends within the string, and the start of a name is another name.
            None
        } else if raw.len() > STRING_BYTES_MAX {
            Some(String::from_utf8_lossy(&raw[..STRING_BYTES_MAX]))
        } else if raw.contains(&b'\\') {
            serde_json::from_slice(self.bytes()).ok().map(Cow::Owned)
        } else {
            str::from_utf8(raw).ok().map(Cow::Borrowed)
        }
    }

    /// Reads a number as engines do (pydantic), also from a string.
    pub(crate) fn number(self) -> Option<f64> {
        let digits = self.text().map_or(self, |text| text.0).bytes();
        str::from_utf8(digits).ok()?.trim().parse().ok()
    }

    /// Reads a boolean as engines do (pydantic), also from numbers and words.
    pub(crate) fn flag(self) -> Option<bool> {
        let word = self.text().map_or(self, |text| text.0).bytes().trim_ascii();
        let is_any = |words: [&str; 5]| {
            let is_equal = |other: &&str| word.eq_ignore_ascii_case(other.as_bytes());
            words.iter().any(is_equal)
        };
        if is_any(["true", "t", "yes", "y", "on"]) {
            Some(true)
        } else if is_any(["false", "f", "no", "n", "off"]) {
            Some(false)
        } else {
            self.number().map(|number| number != 0.0)
        }
    }

    /// Returns the members of an object; none for other values.
    pub(crate) fn members(self) -> Members<'a> {
        Members(Cursor::inside(if self.is_object() {
            self
        } else {
            Self::default()
        }))
    }

    /// Returns the values of some members. Of a repeated key, the last value counts, as in engines.
    pub(crate) fn fields<const N: usize>(self, names: [&str; N]) -> [Self; N] {
        self.members().select(&names)
    }

    /// Returns the items of an array. Any other value is its only item, because APIs accept one value in place of a
    /// list.
    pub(crate) fn items(self) -> impl Iterator<Item = Self> {
        let mut cursor = self.cursor();
        std::iter::from_fn(move || cursor.advance().then(|| cursor.value()))
    }

    /// Returns the first of the [items](Self::items).
    pub(crate) fn first(self) -> Self {
        self.items().next().unwrap_or_default()
    }

    /// Returns each of the [items](Self::items) with its [fields](Self::fields), and skips over each item only once.
    pub(crate) fn records<const N: usize>(
        self,
        names: [&'static str; N],
    ) -> impl Iterator<Item = (Self, [Self; N])> {
        let mut cursor = self.cursor();
        std::iter::from_fn(move || {
            if !cursor.advance() {
                return None;
            }
            let rest = cursor.rest;
            if !rest.is_object() {
                return Some((cursor.value(), [Self::default(); N]));
            }
            let mut members = Members(Cursor::inside(rest));
            let fields = members.select(&names);
            cursor = Cursor::inside(members.0.rest);
            let end = cursor.rest.start;
            Some((Self { end, ..rest }, fields))
        })
    }

    fn cursor(self) -> Cursor<'a> {
        if self.is_array() {
            Cursor::inside(self)
        } else {
            Cursor { rest: self }
        }
    }
}

impl Default for Json<'_> {
    fn default() -> Self {
        Self::raw(&EMPTY, 0..0)
    }
}

/// The keys and values of an object.
pub(crate) struct Members<'a>(Cursor<'a>);

impl<'a> Members<'a> {
    /// Returns whether the iteration has reached the closing brace. Otherwise the object is cut off or invalid.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.rest.bytes().starts_with(b"}")
    }

    #[inline(always)]
    pub(super) fn select<const N: usize>(&mut self, names: &[&str; N]) -> [Json<'a>; N] {
        let mut fields = [Json::default(); N];
        for (key, value) in self {
            if let Some(position) = key.position(names) {
                fields[position] = value;
            }
        }
        fields
    }
}

impl<'a> Iterator for Members<'a> {
    type Item = (Text<'a>, Json<'a>);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        let key = self.0.advance().then(|| self.0.value())?;
        let value = self.0.advance().then(|| self.0.value())?;
        Some((key.text().unwrap_or_default(), value))
    }
}

/// A position in an array or an object.
struct Cursor<'a> {
    rest: Json<'a>,
}

impl<'a> Cursor<'a> {
    /// Returns the position after the first byte, which is a bracket.
    #[inline]
    fn inside(mut rest: Json<'a>) -> Self {
        rest.start += u32::from(!rest.is_missing());
        Self { rest }
    }

    /// Moves to the next key or value. Returns `false` at the end.
    #[inline(always)]
    fn advance(&mut self) -> bool {
        for byte in self.rest.bytes() {
            match byte {
                b']' | b'}' => break,
                ..=b' ' | b',' | b':' => self.rest.start += 1,
                _ => return true,
            }
        }
        false
    }

    #[inline(always)]
    fn value(&mut self) -> Json<'a> {
        let value = self.rest.value_at(0);
        self.rest.start = value.end;
        Json::new(value.document, value.range())
    }
}
