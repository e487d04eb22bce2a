//! Generates the tables of `engines.md` from the facts that each kind of engine states.

use covey_router::engine::{Cited, EngineKind, OTHER, Reported, Reports, Source};

use super::page::{check, table};

type Report = fn(&Reports) -> Reported;

/// Each row has a piece of information, and the advice if an engine does not report it.
const REPORTS: [(&str, Report, &str); 11] = [
    ("cached tokens in responses", |it| it.cached_tokens, "no"),
    ("running and waiting requests", |it| it.requests, "no"),
    ("KV usage", |it| it.kv_usage, "no"),
    ("prefix cache counters", |it| it.cache_counters, "no"),
    ("KV cache size", |it| it.cache_size, "no"),
    (
        "size of the cache in host memory",
        |it| it.host_cache_size,
        "no",
    ),
    (
        "context length",
        |it| it.context_length,
        "no; set `context_tokens`",
    ),
    (
        "slots (maximum concurrent requests)",
        |it| it.slots,
        "no; set `slots`",
    ),
    (
        "[restart detection](#restart-detection)",
        |it| it.restarts,
        "no",
    ),
    ("[KV events](#kv-events)", |it| it.events, "no"),
    ("KV event endpoints", |it| it.event_endpoints, "no"),
];

fn name(kind: &EngineKind) -> &'static str {
    if *kind == OTHER {
        "other servers"
    } else {
        kind.name
    }
}

fn source(source: Option<Source>) -> String {
    source.map_or_else(
        || "none".to_owned(),
        |it| format!("`{}`, {}", it.path, it.version),
    )
}

fn code_list<'a>(items: impl IntoIterator<Item = &'a &'static str>) -> String {
    Vec::from_iter(items.into_iter().map(|item| format!("`{item}`"))).join(", ")
}

/// Returns the table of what three engines report.
fn reports(names: [&'static str; 3]) -> String {
    let mut all = EngineKind::ALL.into_iter().chain([&OTHER]);
    let kinds = names.map(|wanted| all.clone().find(|kind| name(kind) == wanted).unwrap());
    assert!(all.all(|kind| *kind == OTHER || TABLES.concat().iter().any(|it| kind.name.starts_with(it))));

    let row = |label: &str, [one, two, three]: [String; 3]| [label.to_owned(), one, two, three];
    let rows = REPORTS.map(|(label, report, advice)| {
        let cells = kinds.map(|kind| match report(&kind.reports) {
            Reported::Always => "always",
            Reported::If(condition) => condition,
            // An engine with events needs their endpoints.
            Reported::Never
                if label.ends_with("endpoints") && kind.reports.events != Reported::Never =>
            {
                "no; set `events` and `replay`"
            }
            Reported::Never => advice,
        });
        row(label, cells.map(str::to_owned))
    });

    let informative = rows
        .into_iter()
        .filter(|row| row[1..].iter().any(|cell| cell != "no"));
    let sources = row("source", kinds.map(|kind| source(kind.reports.source)));
    table(
        ["information", names[0], names[1], names[2]],
        informative.chain([sources]),
    )
}

const TABLES: [[&str; 3]; 2] = [
    ["vLLM", "SGLang", "TensorRT-LLM"],
    ["llama.cpp", "llama.cpp router", "Ollama"],
];

/// Returns a table with one fact. It leaves out the versions and modes of an engine that do not differ in that fact.
fn facts<T>(
    heading: &str,
    fact: fn(&EngineKind) -> &Cited<T>,
    empty: &str,
    describe: fn(&T) -> Vec<String>,
) -> String {
    let mut rows = Vec::new();
    let mut previous: Option<(&EngineKind, String)> = None;
    for kind in EngineKind::ALL.into_iter().chain([&OTHER]) {
        let mut text = describe(fact(kind)).join("; ");
        if text.is_empty() {
            text = if fact(kind).source.is_some() {
                empty
            } else {
                "unknown"
            }
            .to_owned();
        }

        if previous.is_none_or(|(other, same)| !other.is_version_of(kind) || same != text) {
            rows.push([
                name(kind).to_owned(),
                text.clone(),
                source(fact(kind).source),
            ]);
        }
        previous = Some((kind, text));
    }
    table(["engine", heading, "source"], rows)
}

/// Returns `prefix` followed by the items, or nothing if there are none.
fn listed(prefix: &str, items: &[&'static str]) -> Option<String> {
    (!items.is_empty()).then(|| format!("{prefix}{}", code_list(items)))
}

#[test]
fn engines() {
    check("engines.md", |part| match part {
        "reports" => TABLES.map(reports).concat(),
        "salts" => facts(
            "honors the salt in",
            |kind| &kind.salts,
            "no API",
            |salts| {
                listed("", salts.honored)
                    .into_iter()
                    .chain(listed("uncertain: ", salts.uncertain))
                    .collect()
            },
        ),
        "ranks" => facts(
            "reads the rank from",
            |kind| &kind.ranks,
            "nowhere",
            |ranks| {
                let fields = ranks
                    .body_fields
                    .iter()
                    .map(|(path, field)| format!("the field `{field}` in `{path}`"));
                listed("the header in ", ranks.header_paths)
                    .into_iter()
                    .chain(fields)
                    .collect()
            },
        ),
        "models" => facts(
            "model list",
            |kind| &kind.models,
            "",
            |models| {
                [
                    listed("recognized by `owned_by`: ", models.owners),
                    listed(
                        "does not serve a model whose `status.value` is ",
                        models.unserved_states,
                    ),
                    models.normalize.map(|_| {
                        "names can differ in case, and omit their default parts".to_owned()
                    }),
                    models.can_be_empty.then(|| "can have no model".to_owned()),
                ]
                .into_iter()
                .flatten()
                .collect()
            },
        ),
        "progress" => facts(
            "counts as progress",
            |kind| &kind.progress,
            "no metric",
            |progress| {
                Vec::from_iter(listed(
                    "",
                    &[progress.token_counter.as_slice(), progress.prefill_series].concat(),
                ))
            },
        ),
        "refusals" => facts(
            "errors",
            |kind| &kind.refusals,
            "none",
            |refusals| {
                let errors = refusals.errors.iter().map(|it| {
                    format!(
                        "{} with \"{}\" counts as {}",
                        it.status, it.message, it.treated_as
                    )
                });
                errors
                    .chain(
                        refusals
                            .can_be_empty
                            .then(|| "an aborted response without output counts as 503".to_owned()),
                    )
                    .collect()
            },
        ),
        _ => panic!("no table {part}"),
    });
}
