//! Checks that recordings and traces are still written as in the release that introduced their versions.
//!
//! New fields are allowed. The expected files come from that release, and `COVEY_WRITE_GOLDEN` does not touch them.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::{VERSION, recording, reference, trace};

const REMEDY: &str =
    "undo the change, or raise the version and convert older files where they are read";
const NEW_VERSION: &str = "a new version needs its own files: see e2e/tests/released/README.md";

fn read(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../e2e/tests/released");
    fs::read_to_string(folder.join(name)).expect("the released file should exist")
}

/// Asserts that every value in `released` is at the same place in `written`.
fn assert_kept(path: &str, released: &Value, written: &Value) {
    match (released, written) {
        (Value::Object(released), Value::Object(written)) => {
            for (key, value) in released {
                let path = format!("{path}.{key}");
                assert!(written.contains_key(key), "{path} is gone; {REMEDY}");
                assert_kept(&path, value, &written[key]);
            }
        }
        (Value::Array(released), Value::Array(written)) if released.len() <= written.len() => {
            for (index, (released, written)) in released.iter().zip(written).enumerate() {
                assert_kept(&format!("{path}[{index}]"), released, written);
            }
        }
        _ => assert_eq!(written, released, "{path} has changed; {REMEDY}"),
    }
}

/// Lists the fields and variants of TypeScript types, each after the name of its type.
fn members(typescript: &str) -> Vec<String> {
    let mut members = Vec::new();
    for declaration in typescript.split("export type ").skip(1) {
        let (name, definition) = declaration.split_once(" = ").expect("a definition");
        let definition = definition.trim_end().trim_end_matches(';');
        let separator = if definition.starts_with('"') {
            '|'
        } else {
            '\n'
        };

        let parts = definition.split(separator);
        members.extend(parts.map(|part| format!("{name}: {}", part.trim())));
    }
    members
}

#[test]
fn snapshots_are_written_as_released() {
    for text in read("0.1.0/recording.jsonl").lines() {
        let released: Value = serde_json::from_str(text).expect("JSON");
        assert_eq!(released["version"], VERSION, "{NEW_VERSION}");

        let line = recording::Line::parse(text).unwrap_or_else(|error| panic!("{error}; {REMEDY}"));
        assert_kept("snapshot", &released, &json!(line));
    }
}

/// Covers the optional fields and the variants that the released recording does not happen to contain.
#[test]
fn snapshots_have_every_released_field_and_variant() {
    let released = members(&read("0.1.0/snapshot-types.txt"));
    assert!(released.len() > 200, "the released types were found");

    let current = members(&reference::typescript());
    for member in released {
        assert!(current.contains(&member), "`{member}` is gone; {REMEDY}");
    }
}

#[test]
fn traces_are_written_as_released() {
    for text in read("0.1.0/trace.jsonl").lines() {
        let line: trace::Line =
            serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}; {REMEDY}"));
        if let trace::Line::CoveyTrace(header) = &line {
            assert_eq!(header.version, trace::VERSION, "{NEW_VERSION}");
        }

        let released: Value = serde_json::from_str(text).expect("JSON");
        assert_kept("line", &released, &json!(line));
    }
}
