//! Replaces aliases of models in requests. Only the value of `model` changes; all other bytes stay.

use std::collections::BTreeMap;
use std::ops::Range;

use covey_crdt::id::ModelName;
use covey_router::fleet::ModelCard;
use serde::Deserialize;
use serde_json::value::RawValue;

/// Maximum size of an alias in a body, with its escapes.
const NAME_BYTES_MAX: usize = 4 << 10;

#[derive(Deserialize)]
struct ModelField<'a> {
    #[serde(borrow)]
    model: &'a RawValue,
}

/// Replaces an alias in a body by the model that it stands for.
pub(crate) fn resolve(body: &mut Vec<u8>, aliases: &BTreeMap<String, ModelName>) {
    if !aliases.is_empty()
        && let Some(range) = covey_prompt::model_in_form(body)
    {
        let name = std::str::from_utf8(&body[range.clone()]).ok();
        if let Some(model) = name.and_then(|name| target(name, aliases)) {
            body.reserve_exact(model.len().saturating_sub(range.len()));
            body.splice(range, model.into_bytes());
        }
    } else if let Some((range, model)) = find(body, aliases) {
        let model = serde_json::to_vec(&ModelCard::base(model).id()).expect("text serializes");
        // Otherwise, the buffer could double.
        body.reserve_exact(model.len().saturating_sub(range.len()));
        body.splice(range, model);
    }
}

/// Returns the ID of the model that `name` stands for, if it is an alias.
pub(super) fn target(name: &str, aliases: &BTreeMap<String, ModelName>) -> Option<String> {
    Some(ModelCard::base(aliases.get(name)?).id())
}

fn find<'a>(
    body: &[u8],
    aliases: &'a BTreeMap<String, ModelName>,
) -> Option<(Range<usize>, &'a ModelName)> {
    if aliases.is_empty() {
        return None;
    }
    let value = serde_json::from_slice::<ModelField<'_>>(body)
        .ok()?
        .model
        .get();
    // Decoding copies the name.
    let value = Some(value).filter(|value| value.len() <= NAME_BYTES_MAX)?;
    let model = aliases.get(&serde_json::from_str::<String>(value).ok()?)?;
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
