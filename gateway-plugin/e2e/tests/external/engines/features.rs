//! Runs `features.py` against an engine and against the gateways, and compares the results: status codes, the paths and
//! types of all fields, and the bytes of the bodies on both sides of the gateway.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use serde_json::Value;
use tokio::process::Command;

use super::relay::{Exchange, Relay};
use super::report::Report;

/// One line of the script's output.
#[derive(serde::Deserialize)]
pub(crate) struct Feature {
    feature: String,
    /// Result of the call of the client library.
    outcome: String,
    exchanges: Vec<Received>,
}

/// An HTTP exchange from the view of the client.
#[derive(serde::Deserialize)]
struct Received {
    id: String,
    status: u16,
    r#type: Option<String>,
    sent: String,
    received: String,
}

/// Runs every feature. The requests go to the URLs in turn.
pub(crate) async fn run(python: &Path, urls: &[String]) -> Vec<Feature> {
    let script =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/external/engines/python/features.py");
    let output = Command::new(python)
        .arg(script)
        .args(urls)
        .output()
        .await
        .expect("Python runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let lines = output
        .stdout
        .split(|&byte| byte == b'\n')
        .filter(|line| !line.is_empty());
    lines
        .map(|line| serde_json::from_slice(line).expect("a feature"))
        .collect()
}

/// Compares the results of direct requests with those of requests through the gateways. The relays have recorded the
/// latter at the engines.
pub(crate) fn compare(
    report: &mut Report,
    direct: &[Feature],
    proxied: &[Feature],
    relays: &[Relay],
) {
    let wrong: Vec<String> = OWN
        .iter()
        .filter_map(|own| wrong_own(own, proxied))
        .collect();
    report.add(
        "client features that the gateways answer themselves",
        1.0,
        OWN.len(),
        &wrong,
    );
    let is_relayed =
        |(feature, _): &(&Feature, &Feature)| OWN.iter().all(|own| own.0 != feature.feature);
    let pairs = || direct.iter().zip(proxied).filter(is_relayed);
    let differing = |differ: &dyn Fn(&Feature, &Feature) -> Option<String>| -> Vec<String> {
        pairs()
            .filter_map(|(a, b)| Some(format!("{}: {}", a.feature, differ(a, b)?)))
            .collect()
    };
    report.add(
        "client features with the engine's status codes",
        1.0,
        pairs().count(),
        &differing(&statuses),
    );
    report.add(
        "client features with the engine's fields",
        1.0,
        pairs().count(),
        &differing(&fields),
    );

    let engines: HashMap<String, Exchange> = relays.iter().flat_map(Relay::exchanges).collect();
    let received: Vec<&Received> = proxied
        .iter()
        .flat_map(|feature| &feature.exchanges)
        .collect();
    // Requests that the gateway answered itself are compared above.
    let relayed: Vec<_> = received
        .iter()
        .filter_map(|one| Some((one, engines.get(&one.id)?)))
        .collect();
    let changed = |(one, engine): &(&&Received, &Exchange)| {
        let part = match (
            bytes(&one.sent) == engine.request,
            bytes(&one.received) == engine.response,
        ) {
            (true, true) => return None,
            (false, _) => "the engine received another request body",
            (true, false) => "the client received another response body",
        };
        Some(format!("{}: {part}", one.id))
    };
    let changed: Vec<String> = relayed.iter().filter_map(changed).collect();
    report.add(
        "bodies with exactly the bytes of client and engine",
        1.0,
        relayed.len(),
        &changed,
    );
    let own = received.len() - relayed.len();
    report.progress(&format!(
        "{own} of {} requests were answered by the gateways themselves",
        received.len()
    ));
}

/// Features whose responses are in OpenAI's format and not in vLLM's, with their status and a field of
/// their body. vLLM has numbers as error codes, and no path for a single model.
const OWN: [(&str, &str, &str, &str); 3] = [
    (
        "chat_unknown_model",
        "404",
        "/error/code",
        "model_not_found",
    ),
    (
        "complete_too_long",
        "400",
        "/error/code",
        "context_length_exceeded",
    ),
    ("model", "200", "/object", "model"),
];

fn wrong_own(
    (name, status, field, value): &(&str, &str, &str, &str),
    proxied: &[Feature],
) -> Option<String> {
    let feature = proxied.iter().find(|feature| feature.feature == *name);
    let is_right = |one: &Received| {
        let body = values(&bytes(&one.received));
        let found = body.first().and_then(|body| body.pointer(field)?.as_str());
        one.status.to_string() == *status && found == Some(*value)
    };
    let is_right = feature
        .and_then(|feature| feature.exchanges.first())
        .is_some_and(is_right);
    (!is_right).then(|| format!("{name}: not status {status} with {field} = {value}"))
}

/// Returns the bytes of a body, which the script writes as one character for each byte.
fn bytes(body: &str) -> Vec<u8> {
    body.chars()
        .map(|byte| u8::try_from(byte).expect("a byte"))
        .collect()
}

fn statuses(direct: &Feature, proxied: &Feature) -> Option<String> {
    let summary = |feature: &Feature| {
        let exchanges = feature
            .exchanges
            .iter()
            .map(|one| format!("{} {}", one.status, one.r#type.as_deref().unwrap_or("-")));
        format!(
            "{} ({})",
            feature.outcome,
            exchanges.collect::<Vec<_>>().join(", ")
        )
    };
    let (direct, proxied) = (summary(direct), summary(proxied));
    (direct != proxied).then(|| format!("{direct} became {proxied}"))
}

fn fields(direct: &Feature, proxied: &Feature) -> Option<String> {
    let summary = |feature: &Feature| -> BTreeSet<String> {
        let mut fields = BTreeSet::new();
        for (nth, one) in feature.exchanges.iter().enumerate() {
            for value in values(&bytes(&one.received)) {
                describe(&value, &format!("{nth}"), &mut fields);
            }
        }
        fields
    };
    let (direct, proxied) = (summary(direct), summary(proxied));
    let only = |a: &BTreeSet<String>, b: &BTreeSet<String>| {
        a.difference(b)
            .take(3)
            .cloned()
            .collect::<Vec<_>>()
            .join(", ")
    };
    (direct != proxied).then(|| {
        format!(
            "only direct: [{}], only proxied: [{}]",
            only(&direct, &proxied),
            only(&proxied, &direct)
        )
    })
}

/// Returns the JSON values of a body: one, or one for each line of a stream.
fn values(body: &[u8]) -> Vec<Value> {
    if let Ok(value) = serde_json::from_slice(body) {
        return vec![value];
    }
    let text = String::from_utf8_lossy(body).into_owned();
    let value = |line: &str| {
        serde_json::from_str(line.strip_prefix("data: ").unwrap_or(line))
            .unwrap_or_else(|_| line.into())
    };
    text.lines()
        .filter(|line| !line.is_empty())
        .map(value)
        .collect()
}

/// Adds the path of each field with its type.
fn describe(value: &Value, path: &str, fields: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Object(object) => {
            object
                .iter()
                .for_each(|(name, field)| describe(field, &format!("{path}.{name}"), fields));
            "object"
        }
        Value::Array(items) => {
            items
                .iter()
                .for_each(|item| describe(item, &format!("{path}[]"), fields));
            "array"
        }
        Value::String(_) => "string",
        Value::Number(_) => "number",
        Value::Bool(_) => "bool",
        Value::Null => "null",
    };
    fields.insert(format!("{path}: {kind}"));
}
