//! Rewrites model aliases in request bodies. Only the value of `model` changes, and all other bytes are preserved.

use std::collections::BTreeMap;
use std::ops::Range;

use covey_crdt::id::ModelName;
use covey_router::workers::ModelCard;
use serde::Deserialize;
use serde_json::value::RawValue;

/// Maximum length of a JSON-encoded alias. Longer values are not decoded, because decoding copies them.
const NAME_BYTES_MAX: usize = 4 << 10;

#[derive(Deserialize)]
struct ModelField<'a> {
    #[serde(borrow)]
    model: &'a RawValue,
}

/// If the model in a JSON body or multipart form is an alias, replaces it with the model it points to, and returns the
/// alias.
pub(crate) fn resolve<'a>(
    body: &mut Vec<u8>,
    aliases: &'a BTreeMap<String, ModelName>,
) -> Option<&'a str> {
    if aliases.is_empty() {
        return None;
    }

    if let Some(range) = covey_prompt::model_in_form(body) {
        let name = std::str::from_utf8(&body[range.clone()]).ok()?;
        let (alias, model) = aliases.get_key_value(name)?;
        replace_range(body, range, ModelCard::base(model).id().into_bytes());
        return Some(alias);
    }

    let (range, name) = model_in_json(body)?;
    let (alias, model) = aliases.get_key_value(&name)?;
    let model = serde_json::to_vec(&ModelCard::base(model).id())
        .expect("a string should serialize to JSON");
    replace_range(body, range, model);
    Some(alias)
}

fn replace_range(body: &mut Vec<u8>, range: Range<usize>, replacement: Vec<u8>) {
    // Without an exact reservation, `splice` could double the buffer's capacity.
    body.reserve_exact(replacement.len().saturating_sub(range.len()));
    body.splice(range, replacement);
}

/// Returns the ID of the model that `name` stands for, if it is an alias.
pub(super) fn target(name: &str, aliases: &BTreeMap<String, ModelName>) -> Option<String> {
    Some(ModelCard::base(aliases.get(name)?).id())
}

/// Returns the byte range and the value of a JSON body's `model` field.
fn model_in_json(body: &[u8]) -> Option<(Range<usize>, String)> {
    let field: ModelField<'_> = serde_json::from_slice(body).ok()?;
    let value = field.model.get();
    if value.len() > NAME_BYTES_MAX {
        return None;
    }
    let model = serde_json::from_str(value).ok()?;

    // `value` borrows from `body`, so the pointer difference is its offset.
    let start = value.as_ptr().addr() - body.as_ptr().addr();
    Some((start..start + value.len(), model))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_model_changes() {
        let aliases =
            BTreeMap::from([("gpt \"4\"".to_owned(), ModelName::new("m").expect("a name"))]);
        let resolved = |body: &str| {
            let mut bytes = body.as_bytes().to_vec();
            resolve(&mut bytes, &aliases);
            Some(bytes).filter(|bytes| bytes != body.as_bytes())
        };
        let body = r#" { "x" : {"model": "gpt \"4\""}, "model" :  "gpt \u00224\"" , "n":1.50 }"#;
        assert_eq!(
            resolved(body).as_deref(),
            Some(&br#" { "x" : {"model": "gpt \"4\""}, "model" :  "m" , "n":1.50 }"#[..])
        );
        for body in [
            r#"{"model":"m"}"#,
            r#"{"model":1}"#,
            "{}",
            "",
            "[]",
            r#"{"model":"gpt \"4\""#,
        ] {
            assert_eq!(resolved(body), None, "{body}");
        }
    }
}
