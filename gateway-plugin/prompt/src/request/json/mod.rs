//! [`Json`] is a lenient, zero-copy JSON reader that neither builds a tree nor validates its input.
//!
//! A strict parser would reject bodies that engines accept (`NaN`, duplicate keys, lone surrogates), as well as the
//! truncated start of a body that is too large to buffer. This reader accepts any bytes, and gives valid JSON its usual
//! meaning. Each value is a slice of the body, and unneeded values are skipped using the [`Document`]'s index.

mod document;
mod text;

use std::borrow::Cow;
use std::ops::Range;

pub(crate) use self::document::Document;
pub(crate) use self::text::{KEYWORD_BYTES_MAX, Text};

/// The longest name, salt or ID that is decoded, in bytes. vLLM accepts salts of up to 1,024 characters.
const STRING_BYTES_MAX: usize = 4 << 10;

/// The most values that may be parsed into a JSON tree. Each value takes up to 400 bytes of memory.
const TREE_VALUES_MAX: usize = 100_000;

/// Returns whether `json` can be parsed into a tree with bounded memory. The text size alone is a poor guide: the tree
/// for `[[0],[0],…]` is a hundred times larger than its text.
pub(crate) fn has_small_tree(json: &[u8]) -> bool {
    // Separators inside strings count too, because tool call arguments are strings that contain JSON.
    let mut values = memchr::memchr3_iter(b',', b'[', b'{', json);
    json.len() <= TREE_VALUES_MAX || values.nth(TREE_VALUES_MAX).is_none()
}

/// The document that missing values point to.
static EMPTY: Document<'static> = Document::literal("");

/// A JSON value, stored as a byte range of its document. The range is empty for `null` and for a missing value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Json<'a> {
    document: &'a Document<'a>,
    start: u32,
    end: u32,
}

impl<'a> Json<'a> {
    /// Creates the value at `range`, treating `null` as missing.
    #[inline(always)]
    fn new(document: &'a Document<'a>, range: Range<usize>) -> Self {
        if &document.bytes[range.clone()] == b"null" {
            return Self::default();
        }
        Self::raw(document, range)
    }

    /// Creates the value at `range`, without special treatment of `null`.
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

    /// Returns the value that starts at `offset` within [`Self::bytes`]. A `null` is returned as is, not as missing.
    #[inline(always)]
    pub(super) fn value_at(self, offset: usize) -> Self {
        let Range { start, end } = self.range();
        let start = end.min(start + offset);
        Self::raw(self.document, start..self.document.value_end(start..end))
    }

    /// Returns whether the value has neither whitespace between its tokens nor escapes that could be shorter.
    #[inline]
    pub(super) fn is_canonical(self) -> bool {
        self.document.next_noncanonical(self.range()).is_none()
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

    /// Returns the contents between the quotes, or `None` if the value is not a string.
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

    /// Returns a short string, such as a type name, in a form that can be compared with literals. Returns an empty
    /// slice for long strings and other values. `buffer` is scratch space for unescaping.
    #[inline(always)]
    pub(crate) fn keyword<'b>(self, buffer: &'b mut [u8; KEYWORD_BYTES_MAX]) -> &'b [u8]
    where
        'a: 'b,
    {
        self.text().unwrap_or_default().keyword(buffer)
    }

    /// Decodes a complete, non-empty string. Long strings are truncated to bound the memory that a name can take.
    pub(crate) fn string(self) -> Option<Cow<'a, str>> {
        let raw = self.text().filter(|text| !text.is_empty())?.0.bytes();

        if raw.len() + 2 != self.bytes().len() {
            // The closing quote is missing. A partial name could be mistaken for a different one.
            None
        } else if raw.len() > STRING_BYTES_MAX {
            Some(String::from_utf8_lossy(&raw[..STRING_BYTES_MAX]))
        } else if raw.contains(&b'\\') {
            serde_json::from_slice(self.bytes()).ok().map(Cow::Owned)
        } else {
            str::from_utf8(raw).ok().map(Cow::Borrowed)
        }
    }

    /// Parses a number. Numeric strings are accepted too, as in pydantic, which the engines use.
    pub(crate) fn number(self) -> Option<f64> {
        let digits = self.text().map_or(self, |text| text.0).bytes();
        str::from_utf8(digits).ok()?.trim().parse().ok()
    }

    /// Parses a boolean. Numbers and words such as `"yes"` are accepted too, as in pydantic, which the engines use.
    pub(crate) fn flag(self) -> Option<bool> {
        let keyword = self.text().map_or(self, |text| text.0).bytes().trim_ascii();
        let matches_keyword = |candidate: &&str| keyword.eq_ignore_ascii_case(candidate.as_bytes());

        if ["true", "t", "yes", "y", "on"].iter().any(matches_keyword) {
            Some(true)
        } else if ["false", "f", "no", "n", "off"].iter().any(matches_keyword) {
            Some(false)
        } else {
            self.number().map(|number| number != 0.0)
        }
    }

    /// Iterates over an object's members. Other values have none.
    pub(crate) fn members(self) -> Members<'a> {
        let object = if self.is_object() {
            self
        } else {
            Self::default()
        };
        Members(Cursor::inside(object))
    }

    /// Returns the value for each of `names`. If a key is duplicated, the last value wins, as in the engines.
    pub(crate) fn fields<const N: usize>(self, names: [&str; N]) -> [Self; N] {
        self.members().select(&names)
    }

    /// Iterates over an array's items. Any other value is treated as a one-item array, because the APIs accept a single
    /// value in place of a list.
    pub(crate) fn items(self) -> impl Iterator<Item = Self> {
        let mut cursor = self.cursor();
        std::iter::from_fn(move || cursor.advance().then(|| cursor.value()))
    }

    /// Returns the first of the [items](Self::items).
    pub(crate) fn first(self) -> Self {
        self.items().next().unwrap_or_default()
    }

    /// Iterates over the [items](Self::items), each paired with its [fields](Self::fields). Unlike calling those two
    /// methods, this scans each item only once.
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

            // The member scan stopped at the object's closing brace. Continue just past it.
            cursor = Cursor::inside(members.0.rest);
            let end = cursor.rest.start;
            Some((Self { end, ..rest }, fields))
        })
    }

    /// Returns a cursor before the first of the [items](Self::items).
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

/// An iterator over an object's keys and values.
pub(crate) struct Members<'a>(Cursor<'a>);

impl<'a> Members<'a> {
    /// Returns whether iteration stopped at the closing brace. If not, the object is truncated or invalid.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.rest.bytes().starts_with(b"}")
    }

    /// Consumes the remaining members, and returns the last value for each of `names`.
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
    /// Returns a cursor just past the bracket that starts `rest`.
    #[inline]
    fn inside(mut rest: Json<'a>) -> Self {
        rest.start += u32::from(!rest.is_missing());
        Self { rest }
    }

    /// Skips whitespace and separators up to the next key or value. Returns `false` at the end of the container.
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

    /// Consumes and returns the key or value at the cursor.
    #[inline(always)]
    fn value(&mut self) -> Json<'a> {
        let value = self.rest.value_at(0);
        self.rest.start = value.end;
        Json::new(value.document, value.range())
    }
}
