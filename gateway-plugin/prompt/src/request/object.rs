//! [`Object`]: the members of a request body, for the few cases in which a gateway edits one.
//!
//! An edit removes members and appends others. All other bytes stay, and no JSON tree is built.
//!
//! Edits enforce rules, so an engine must not read other members than the gateway does. Therefore, the separators
//! between members must be exact. Values are not validated: engines accept more than strict JSON, and reject the rest.

use std::ops::Range;

use bytes::Bytes;

use super::json::{Document, Json, WORD_BYTES_MAX};

/// Maximum number of members. The largest request of an engine has about a hundred.
const MEMBERS_MAX: usize = 1_024;

/// A complete JSON object in UTF-8.
#[derive(Debug)]
pub struct Object<'a> {
    pub(super) body: &'a [u8],
    pub(super) document: Document<'a>,
    /// Position after the opening brace.
    start: usize,
    members: Vec<Member>,
}

#[derive(Debug)]
struct Member {
    /// Without escapes. It is empty if the key is longer than any known one.
    name: Box<[u8]>,
    /// Position of its key.
    start: usize,
    value: Range<usize>,
}

/// A change of a body: the parts that stay, and the bytes that follow them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    kept: Vec<Range<usize>>,
    tail: String,
}

impl<'a> Object<'a> {
    /// Finds the members. Returns `None` for any other body, such as a compressed or incomplete one, a form, or JSON in
    /// UTF-16, which Python reads.
    #[must_use]
    pub fn parse(body: &'a [u8]) -> Option<Self> {
        let document = Document::of(body);
        let root = Some(document.root()).filter(|root| root.is_object())?;
        let offset = root.bytes().as_ptr().addr() - body.as_ptr().addr();
        let skip_space = |at: usize| body.len() - body[at..].trim_ascii_start().len();
        let after = |at: usize, separator: u8| {
            let at = skip_space(at);
            (body.get(at) == Some(&separator)).then(|| skip_space(at + 1))
        };
        let (mut members, mut at) = (Vec::new(), offset + 1);
        let end = body.trim_ascii_end().strip_suffix(b"}")?.len();
        while skip_space(at) != end {
            let start = match members.len() {
                0 => skip_space(at),
                MEMBERS_MAX => return None,
                _ => after(at, b',')?,
            };
            let key = root.value_at(start - offset);
            let value_start = after(start + key.bytes().len(), b':')?;
            at = value_start + root.value_at(value_start - offset).bytes().len();
            members.push(Member {
                name: name_of(key)?,
                start,
                value: value_start..at,
            });
        }
        Some(Self {
            body,
            document,
            start: offset + 1,
            members,
        })
    }

    /// Returns the JSON of a member. Of a repeated key, the last value counts, as in engines.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&'a [u8]> {
        let mut members = self.members.iter();
        let member = members.rfind(|member| *member.name == *name.as_bytes())?;
        Some(&self.body[member.value.clone()])
    }

    /// Returns a member that is a string and not empty. It is cut off after 4 KiB.
    #[must_use]
    pub fn string(&self, name: &str) -> Option<String> {
        Document::of(self.get(name)?)
            .root()
            .string()
            .map(Into::into)
    }

    /// Returns a member that engines read as a number.
    #[must_use]
    pub fn number(&self, name: &str) -> Option<f64> {
        Document::of(self.get(name)?).root().number()
    }

    /// Returns the edit that removes all members with these names, and appends those that have JSON for a new value.
    #[must_use]
    pub fn edit(&self, changes: &[(&str, Option<String>)]) -> Edit {
        let is_changed = |name: &[u8]| changes.iter().any(|(other, _)| other.as_bytes() == name);
        let mut kept = Vec::from_iter(std::iter::once(0..self.start));
        let (mut previous_end, mut has_member) = (self.start, false);
        for member in &self.members {
            let before = std::mem::replace(&mut previous_end, member.value.end);
            if is_changed(&member.name) {
                continue;
            }
            // The first member that stays must not keep a comma before it.
            let has_comma = before > self.start;
            let is_first = !std::mem::replace(&mut has_member, true);
            let start = if is_first && has_comma {
                member.start
            } else {
                before
            };
            match kept.last_mut() {
                Some(last) if last.end == start => last.end = member.value.end,
                Some(_) | None => kept.push(start..member.value.end),
            }
        }
        let mut tail = String::new();
        for (name, value) in changes {
            if let Some(value) = value {
                let comma = if std::mem::replace(&mut has_member, true) {
                    ","
                } else {
                    ""
                };
                tail.extend([comma, "\"", name, "\":", value]);
            }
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

fn name_of(key: Json<'_>) -> Option<Box<[u8]>> {
    key.text()?;
    Some(key.word(&mut [0; WORD_BYTES_MAX]).into())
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
