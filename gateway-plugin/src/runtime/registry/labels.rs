//! Encodes the settings of a worker that was added at runtime as `key=value` labels. The labels are stored in the
//! worker's replicated record, which is how other gateways learn about it.

use std::sync::Arc;

use covey_crdt::change::WorkerView;
use covey_crdt::id::{ModelName, ZoneName};
use covey_crdt::limits::NAME_BYTES_MAX;
use covey_router::{Endpoint, KvEventSource, Role, WorkerSpec};

/// Keys of the labels that describe an added worker.
const KEYS: [&str; 13] = [
    "added",
    "url",
    "events",
    "replay",
    "topic",
    "model",
    "adapter",
    "context",
    "offload",
    "slots",
    "role",
    "bootstrap",
    "zone",
];
/// How many of a record's 64 labels the settings may use.
const LABELS_MAX: usize = 56;

/// Encodes a worker's settings as labels, omitting those that have their default value.
pub(super) fn encode(spec: &WorkerSpec) -> Vec<Arc<str>> {
    let default = WorkerSpec::new(spec.id.clone());
    let mut labels = Vec::new();
    if let Some(source) = &spec.events {
        if let Some(replay) = &source.replay {
            labels.push(format!("replay={replay}"));
        }
        labels.push(format!("events={}", source.events));
        labels.push(format!("topic={}", source.topic));
    }

    labels.push(format!("url={}", spec.url));
    labels.extend(spec.models.iter().map(|name| format!("model={name}")));
    labels.extend(spec.adapters.iter().map(|name| format!("adapter={name}")));

    if let Some(tokens) = spec.context_tokens {
        labels.push(format!("context={tokens}"));
    }
    if let Some(tokens) = spec.offload_tokens {
        labels.push(format!("offload={tokens}"));
    }
    if let Some(slots) = spec.slots {
        labels.push(format!("slots={slots}"));
    }
    if spec.role != default.role {
        labels.push(format!("role={}", spec.role.name()));
    }
    if spec.bootstrap_port != default.bootstrap_port {
        labels.push(format!("bootstrap={}", spec.bootstrap_port));
    }
    if let Some(zone) = &spec.zone {
        labels.push(format!("zone={zone}"));
    }

    labels.into_iter().map(Arc::from).collect()
}

/// Returns whether a record can hold the settings.
pub(super) fn fits(spec: &WorkerSpec) -> bool {
    let labels = encode(spec);
    labels.len() <= LABELS_MAX && labels.iter().all(|label| label.len() <= NAME_BYTES_MAX)
}

/// Decodes a worker's settings, ignoring invalid optional values. Returns `None` if there is no valid `url` label,
/// which means that the worker was not added at runtime, or if the zone is invalid.
pub(super) fn decode(record: &WorkerView) -> Option<WorkerSpec> {
    let value = |key| values(record, key).next();
    let endpoint = |key| Endpoint::parse(value(key)?).ok();

    let mut spec = WorkerSpec::parse(value("url")?).ok()?;
    spec.id = record.worker.clone();
    // An invalid zone must not be ignored, because a worker without a zone gets prompts from every zone.
    spec.zone = value("zone").map(ZoneName::new).transpose().ok()?;
    spec.models = model_names(record, "model");
    spec.adapters = model_names(record, "adapter");
    spec.context_tokens = value("context").and_then(|tokens| tokens.parse().ok());
    spec.offload_tokens = value("offload").and_then(|tokens| tokens.parse().ok());
    spec.slots = value("slots").and_then(|slots| slots.parse().ok().filter(|slots| *slots > 0));

    spec.role = [Role::Prefill, Role::Decode, Role::Encode]
        .into_iter()
        .find(|role| Some(role.name()) == value("role"))
        .unwrap_or_default();
    spec.bootstrap_port = value("bootstrap")
        .and_then(|port| port.parse().ok())
        .unwrap_or(spec.bootstrap_port);
    spec.events = endpoint("events").map(|events| KvEventSource {
        events,
        replay: endpoint("replay"),
        topic: value("topic").unwrap_or_default().to_owned(),
    });
    Some(spec)
}

fn model_names(record: &WorkerView, key: &str) -> Vec<ModelName> {
    values(record, key)
        .filter_map(|name| ModelName::new(name).ok())
        .collect()
}

/// Returns the values of a record's labels with this key.
pub(super) fn values<'a>(record: &'a WorkerView, key: &'a str) -> impl Iterator<Item = &'a str> {
    record
        .labels
        .iter()
        .filter_map(move |label| label.strip_prefix(key)?.strip_prefix('='))
}

/// Returns the record's unrelated labels, such as a drain, which must survive when the settings are rewritten.
pub(super) fn others(record: &WorkerView) -> impl Iterator<Item = Arc<str>> {
    record
        .labels
        .iter()
        .filter(|label| !is_setting(label))
        .cloned()
}

fn is_setting(label: &str) -> bool {
    label
        .split_once('=')
        .is_some_and(|(key, _)| KEYS.contains(&key))
}

#[cfg(test)]
mod tests {
    use covey_crdt::id::Incarnation;
    use covey_router::workers::DRAINED;

    use super::*;

    #[test]
    fn the_labels_of_a_record_contain_the_worker_and_its_overrides() {
        let endpoint =
            |port: u16| Endpoint::parse(&format!("tcp://10.0.0.9:{port}")).expect("an endpoint");
        let name = |name| ModelName::new(name).expect("a name");
        let plain = WorkerSpec::parse("http://10.0.0.9:8000").expect("a URL");
        let mut full = plain.clone();
        full.events = Some(KvEventSource {
            events: endpoint(5557),
            replay: Some(endpoint(5558)),
            topic: "kv".to_owned(),
        });
        full.models = vec![name("b"), name("a=1")];
        full.adapters = vec![name("sql")];
        full.context_tokens = Some(2_048);
        full.offload_tokens = Some(1_000_000);
        full.slots = Some(4);
        full.role = Role::Prefill;
        full.bootstrap_port = 9;
        full.zone = Some(ZoneName::new("eu").expect("a name"));

        // Released gateways read these labels from their peers and from their state files.
        let released = "replay=tcp://10.0.0.9:5558 events=tcp://10.0.0.9:5557 topic=kv url=http://10.0.0.9:8000 \
            model=b model=a=1 adapter=sql context=2048 offload=1000000 slots=4 role=prefill bootstrap=9 zone=eu";
        assert_eq!(encode(&full).join(" "), released);
        assert_eq!(DRAINED, "drained");

        let mut spec = plain.clone();
        spec.adapters = vec![name("sql"); 64];
        assert!(!fits(&spec));
        for spec in [plain, full] {
            let record = WorkerView {
                worker: spec.id.clone(),
                incarnation: Incarnation::unknown(),
                capacity_tokens: None,
                labels: [encode(&spec), vec![DRAINED.into()]].concat(),
            };
            assert_eq!(decode(&record), Some(spec));
            let labels: Vec<_> = others(&record).collect();
            assert_eq!(labels, [DRAINED.into()]);
            assert_eq!(decode(&WorkerView { labels, ..record }), None);
        }
    }
}
