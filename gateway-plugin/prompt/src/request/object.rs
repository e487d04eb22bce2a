//! [`Object`] locates the top-level members of a request body, for the few cases in which the gateway edits one.
//!
//! An edit removes some members and appends others. It leaves all other bytes untouched, and builds no JSON tree.
//!
//! Edits enforce gateway policy, so the engine must see exactly the same members as the gateway. The separators between
//! members are therefore parsed strictly. Values are not validated, because engines accept more than strict JSON and
//! reject invalid values themselves.

use std::ops::Range;

use bytes::Bytes;

use super::json::{Document, Json, KEYWORD_BYTES_MAX};

/// The most members that an object may have. The engines' largest request type has about a hundred.
const MEMBERS_MAX: usize = 1_024;

/// A complete JSON object in UTF-8.
#[derive(Debug)]
pub struct Object<'a> {
    pub(super) body: &'a [u8],
    pub(super) document: Document<'a>,
    /// The offset just past the opening brace.
    start: usize,
    members: Vec<Member>,
}

#[derive(Debug)]
struct Member {
    /// The unescaped key, or empty if the key is longer than any known one.
    name: Box<[u8]>,
    /// The offset of the key's opening quote.
    start: usize,
    value: Range<usize>,
}

/// A planned change to a body: the byte ranges to keep, and the text to append after them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    kept: Vec<Range<usize>>,
    tail: String,
}

impl<'a> Object<'a> {
    /// Locates the members of `body`. Returns `None` unless the body is a complete JSON object in UTF-8. That excludes
    /// compressed or truncated bodies, forms, and UTF-16, even though Python accepts it.
    #[must_use]
    pub fn parse(body: &'a [u8]) -> Option<Self> {
        let document = Document::scan(body);
        let root = document.root();
        if !root.is_object() {
            return None;
        }

        // The document omits leading whitespace and a byte order mark, so its offsets are relative to the opening brace.
        let opening_brace = root.bytes().as_ptr().addr() - body.as_ptr().addr();
        let closing_brace = body.trim_ascii_end().strip_suffix(b"}")?.len();

        let mut members = Vec::new();
        let mut offset = opening_brace + 1;
        while skip_whitespace(body, offset) != closing_brace {
            let key_start = match members.len() {
                0 => skip_whitespace(body, offset),
                MEMBERS_MAX => return None,
                _ => skip_separator(body, offset, b',')?,
            };
            let key = root.value_at(key_start - opening_brace);

            let value_start = skip_separator(body, key_start + key.bytes().len(), b':')?;
            let value = root.value_at(value_start - opening_brace);
            offset = value_start + value.bytes().len();

            members.push(Member {
                name: member_name(key)?,
                start: key_start,
                value: value_start..offset,
            });
        }

        Some(Self {
            body,
            document,
            start: opening_brace + 1,
            members,
        })
    }

    /// Returns a member's raw JSON. If the key is duplicated, the last value wins, as in the engines.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&'a [u8]> {
        let mut members = self.members.iter();
        let member = members.rfind(|member| *member.name == *name.as_bytes())?;
        Some(&self.body[member.value.clone()])
    }

    /// Returns a member's value if it is a non-empty string, truncated to 4 KiB.
    #[must_use]
    pub fn string(&self, name: &str) -> Option<String> {
        Document::scan(self.get(name)?)
            .root()
            .string()
            .map(Into::into)
    }

    /// Returns a member's value if engines would accept it as a number.
    #[must_use]
    pub fn number(&self, name: &str) -> Option<f64> {
        Document::scan(self.get(name)?).root().number()
    }

    /// Returns whether a member exists at the end of a path of keys. Each item of a list counts as that list's value,
    /// because a batch can have a list of objects where a single request has one object.
    #[must_use]
    pub fn has_nested(&self, path: &[&str]) -> bool {
        let Some((name, rest)) = path.split_first() else {
            return true;
        };
        self.get(name)
            .is_some_and(|json| has_path(Document::scan(json).root(), rest))
    }

    /// Plans an edit. Each change removes all members with the given name, and appends the new JSON value if there is
    /// one.
    #[must_use]
    pub fn edit(&self, changes: &[(&str, Option<String>)]) -> Edit {
        let opening = 0..self.start;
        let mut kept = vec![opening];
        let mut previous_end = self.start;
        let mut has_member = false;

        for (index, member) in self.members.iter().enumerate() {
            let separator_start = previous_end;
            previous_end = member.value.end;

            if changes
                .iter()
                .any(|(name, _)| *name.as_bytes() == *member.name)
            {
                continue;
            }

            // Keep the separator before the member, unless it would leave a comma right after the opening brace.
            let becomes_first = index > 0 && !has_member;
            let start = if becomes_first {
                member.start
            } else {
                separator_start
            };
            has_member = true;

            // Merge adjacent ranges.
            match kept.last_mut() {
                Some(last) if last.end == start => last.end = member.value.end,
                Some(_) | None => kept.push(start..member.value.end),
            }
        }

        let mut tail = String::new();
        for (name, value) in changes {
            let Some(value) = value else {
                continue;
            };
            if has_member {
                tail.push(',');
            }
            tail.extend(["\"", name, "\":", value]);
            has_member = true;
        }
        tail.push('}');

        Edit { kept, tail }
    }
}

impl Edit {
    /// Returns the edited body in pieces, without copying it.
    #[must_use]
    pub fn pieces(self, body: &Bytes) -> Vec<Bytes> {
        let kept = self.kept.into_iter().map(|range| body.slice(range));
        kept.chain([self.tail.into()]).collect()
    }

    /// Edits the body in place.
    pub fn apply(self, body: &mut Vec<u8>) {
        let mut length = 0;
        for range in self.kept {
            if range.start > length {
                body.copy_within(range.clone(), length);
            }
            length += range.len();
        }

        body.truncate(length);
        body.reserve_exact(self.tail.len());
        body.extend_from_slice(self.tail.as_bytes());
    }
}

fn has_path(value: Json<'_>, path: &[&str]) -> bool {
    let Some((name, rest)) = path.split_first() else {
        return true;
    };

    value.items().any(|object| {
        let [member] = object.fields([name]);
        !member.is_missing() && has_path(member, rest)
    })
}

/// Returns the unescaped key, or `None` if it is not a string.
fn member_name(key: Json<'_>) -> Option<Box<[u8]>> {
    key.text()?;
    Some(key.keyword(&mut [0; KEYWORD_BYTES_MAX]).into())
}

/// Returns the offset of the first non-whitespace byte at or after `offset`.
fn skip_whitespace(body: &[u8], offset: usize) -> usize {
    body.len() - body[offset..].trim_ascii_start().len()
}

/// Returns the offset after `separator` and its surrounding whitespace, or `None` if something else comes next.
fn skip_separator(body: &[u8], offset: usize, separator: u8) -> Option<usize> {
    let offset = skip_whitespace(body, offset);
    if body.get(offset) != Some(&separator) {
        return None;
    }
    Some(skip_whitespace(body, offset + 1))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Map, Value};

    use super::*;

    fn edited(body: &[u8], changes: &[(&str, Option<String>)]) -> Option<Vec<u8>> {
        let (edit, mut in_place) = (Object::parse(body)?.edit(changes), body.to_vec());
        edit.clone().apply(&mut in_place);
        assert_eq!(edit.pieces(&body.to_vec().into()).concat(), in_place);
        Some(in_place)
    }

    #[test]
    fn an_edit_removes_each_spelling_of_a_key_and_keeps_all_other_bytes() {
        let changes = [("salt", Some("\"s\"".to_owned())), ("host", None)];
        for (body, expected) in [
            ("{}", r#"{"salt":"s"}"#),
            (
                r#" { "a" : 1.50 , "b":NaN } "#,
                r#" { "a" : 1.50 , "b":NaN,"salt":"s"}"#,
            ),
            (
                r#"{"host":1, "a":{"host":2}}"#,
                r#"{"a":{"host":2},"salt":"s"}"#,
            ),
            (
                r#"{"s\u0061lt":null,"host":"}","salt":[]}"#,
                r#"{"salt":"s"}"#,
            ),
            (
                "\u{feff}{\"a\":1,\"host\":2,\"b\":3}",
                "\u{feff}{\"a\":1,\"b\":3,\"salt\":\"s\"}",
            ),
        ] {
            assert_eq!(
                edited(body.as_bytes(), &changes),
                Some(expected.into()),
                "{body}"
            );
        }
    }

    #[test]
    fn a_body_that_an_engine_could_read_differently_is_no_object() {
        let utf16: Vec<u8> = r#"{"salt":1}"#.bytes().flat_map(|byte| [byte, 0]).collect();
        let many = format!("{{{}\"a\":1}}", "\"a\":1,".repeat(MEMBERS_MAX));
        let texts = [
            "",
            "[]",
            "{",
            r#"{"a":1"#,
            r#"{"a":"}"#,
            r#"{"a" 1}"#,
            r#"{a:1}"#,
            r#"{"a":1,}"#,
            "{}{}",
            &many,
        ];
        for body in texts
            .map(str::as_bytes)
            .into_iter()
            .chain([&utf16[..], b"\x1f\x8b{}"])
        {
            assert!(Object::parse(body).is_none(), "{body:?}");
        }
    }

    /// Hazard: the end is searched again for each member, which takes minutes here.
    #[test]
    fn trailing_whitespace_is_read_once() {
        let members = "\"\":0,".repeat(MEMBERS_MAX - 1);
        let body = format!("{{{members}\"a\":1}}{}", " ".repeat(32 << 20));
        assert!(Object::parse(body.as_bytes()).is_some());
    }

    proptest! {
        /// Invalid JSON must not become valid JSON that has the removed key.
        #[test]
        fn a_parser_finds_no_removed_key_after_an_edit(
            tokens in prop::collection::vec(
                prop::sample::select(&["\"host\":1", "\"a\":", "\"a\":1", ",", ",", "{", "}", "[", "]", "\"", "\\", "1", " "][..]),
                0..12,
            ),
        ) {
            let parse = |json: &[u8]| serde_json::from_slice::<Map<String, Value>>(json).ok();
            let body = format!("{{{}}}", tokens.concat());
            let after = edited(body.as_bytes(), &[("host", None)]).and_then(|json| parse(&json));
            prop_assert!(after.as_ref().is_none_or(|after| !after.contains_key("host")));
            if let Some(mut expected) = parse(body.as_bytes()) {
                expected.remove("host");
                prop_assert_eq!(after, Some(expected));
            }
        }
    }
}
