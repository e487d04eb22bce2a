//! [`Json`]: reads JSON in place, without a tree and without validation.
//!
//! A parser would reject bodies that engines accept (`NaN`, repeated keys, lone surrogates) and the start of a body
//! that is too large to buffer. Here, any bytes have a meaning, and valid JSON has its usual one. A value is a slice of
//! the body. Finding the members of an object skips their values, which is several times as fast as decoding them.

pub(super) mod scan;
mod text;

use std::borrow::Cow;

use self::scan::{skip_space, value_end};
pub(crate) use self::text::{Text, WORD_BYTES_MAX};

/// Maximum size of a name, salt or ID that is decoded, in bytes. vLLM accepts salts of up to 1,024 characters.
const STRING_BYTES_MAX: usize = 4 << 10;

/// The bytes of a value. A missing value and `null` have none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Json<'a>(&'a [u8]);

impl<'a> Json<'a> {
    /// Returns the value of a whole body.
    pub(crate) fn of(body: &'a [u8]) -> Self {
        // Engines use Python's parser, which skips a byte order mark.
        let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
        Self::new(body.trim_ascii())
    }

    #[inline]
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(if bytes == b"null" { b"" } else { bytes })
    }

    pub(super) const fn literal(json: &'a str) -> Self {
        Self(json.as_bytes())
    }

    pub(crate) const fn bytes(self) -> &'a [u8] {
        self.0
    }

    pub(crate) const fn is_missing(self) -> bool {
        self.0.is_empty()
    }

    pub(crate) const fn is_array(self) -> bool {
        matches!(self.0, [b'[', ..])
    }

    pub(crate) const fn is_object(self) -> bool {
        matches!(self.0, [b'{', ..])
    }

    /// Returns whether the value is missing, or is `""`, `[]` or `{}`.
    pub(crate) fn is_empty(self) -> bool {
        match self.0 {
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
        let rest = self.0.strip_prefix(b"\"")?;
        Some(Text(rest.strip_suffix(b"\"").unwrap_or(rest)))
    }

    /// Returns whether the value is one of these strings.
    pub(crate) fn is_any(self, names: &[&str]) -> bool {
        self.text().and_then(|text| text.position(names)).is_some()
    }

    /// Returns a string that names a type, for comparisons. It is empty for other values.
    #[inline]
    pub(crate) fn word<'b>(self, buffer: &'b mut [u8; WORD_BYTES_MAX]) -> &'b [u8]
    where
        'a: 'b,
    {
        self.text().unwrap_or_default().word(buffer)
    }

    /// Decodes a string that is complete and not empty. A long one is cut off, so that a name cannot take much memory.
    pub(crate) fn string(self) -> Option<Cow<'a, str>> {
        let raw = self.text().filter(|text| !text.is_empty())?.0;
        if raw.len() + 2 != self.0.len() {
            // The body ends within the string, and the start of a name is another name.
            None
        } else if raw.len() > STRING_BYTES_MAX {
            Some(String::from_utf8_lossy(&raw[..STRING_BYTES_MAX]))
        } else if raw.contains(&b'\\') {
            serde_json::from_slice(self.0).ok().map(Cow::Owned)
        } else {
            str::from_utf8(raw).ok().map(Cow::Borrowed)
        }
    }

    /// Reads a number as engines do (pydantic), also from a string.
    pub(crate) fn number(self) -> Option<f64> {
        let digits = self.text().map_or(self.0, |text| text.0);
        str::from_utf8(digits).ok()?.trim().parse().ok()
    }

    /// Reads a boolean as engines do (pydantic), also from numbers and words.
    pub(crate) fn flag(self) -> Option<bool> {
        let word = self.text().map_or(self.0, |text| text.0).trim_ascii();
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
        Members(Cursor::inside(if self.is_object() { self.0 } else { b"" }))
    }

    /// Returns the values of some members. Of a repeated key, the last value counts, as in engines.
    pub(crate) fn fields<const N: usize>(self, names: [&str; N]) -> [Self; N] {
        self.members().select(&names)
    }

    /// Returns the items of an array. Any other value is its only item, because APIs accept one value in place of a list.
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
            let rest = &cursor.bytes[cursor.at..];
            if rest[0] != b'{' {
                return Some((cursor.value(), [Self::default(); N]));
            }
            let mut members = Members(Cursor::inside(rest));
            let fields = members.select(&names);
            let length = rest.len().min(members.0.at + 1);
            cursor.at += length;
            Some((Self(&rest[..length]), fields))
        })
    }

    fn cursor(self) -> Cursor<'a> {
        Cursor {
            bytes: self.0,
            at: usize::from(self.is_array()),
        }
    }
}

/// The keys and values of an object.
pub(crate) struct Members<'a>(Cursor<'a>);

impl<'a> Members<'a> {
    /// Returns whether the iteration has reached the closing brace. Otherwise the object is cut off or invalid.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.bytes.get(self.0.at) == Some(&b'}')
    }

    #[inline]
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

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let key = self.0.advance().then(|| self.0.value())?;
        let value = self.0.advance().then(|| self.0.value())?;
        Some((key.text().unwrap_or_default(), value))
    }
}

/// A position in an array or an object.
struct Cursor<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Cursor<'a> {
    const fn inside(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 1 }
    }

    /// Moves to the next key or value. Returns `false` at the end.
    #[inline]
    fn advance(&mut self) -> bool {
        loop {
            self.at = skip_space(self.bytes, self.at);
            match self.bytes.get(self.at) {
                None | Some(b']' | b'}') => return false,
                Some(b',' | b':') => self.at += 1,
                Some(_) => return true,
            }
        }
    }

    #[inline]
    fn value(&mut self) -> Json<'a> {
        let start = self.at;
        self.at = value_end(self.bytes, start);
        Json::new(&self.bytes[start..self.at])
    }
}
