//! Replaces aliases of models in requests. Only the value of `model` changes; all other bytes stay.

use std::collections::BTreeMap;

use bytes::Bytes;
use covey::fleet::ModelCard;
use covey_crdt::id::ModelName;
use serde::Deserialize;
use serde_json::value::RawValue;

#[derive(Deserialize)]
struct Request<'a> {
    #[serde(borrow)]
    model: &'a RawValue,
}

/// Returns the body with the model that an alias stands for; `None` if the body names no alias.
pub(crate) fn resolve(body: &Bytes, aliases: &BTreeMap<String, ModelName>) -> Option<Bytes> {
    if aliases.is_empty() {
        return None;
    }
    let value = serde_json::from_slice::<Request<'_>>(body)
        .ok()?
        .model
        .get();
    let model = aliases.get(&serde_json::from_str::<String>(value).ok()?)?;
    let start = value.as_ptr().addr() - body.as_ptr().addr();
    let model = serde_json::to_string(&ModelCard::base(model).id()).expect("text serializes");
    Some(
        [
            &body[..start],
            model.as_bytes(),
            &body[start + value.len()..],
        ]
        .concat()
        .into(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_model_changes() {
        let aliases =
            BTreeMap::from([("gpt \"4\"".to_owned(), ModelName::new("m").expect("a name"))]);
        let resolved = |body: &'static str| resolve(&Bytes::from_static(body.as_bytes()), &aliases);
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
