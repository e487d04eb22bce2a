//! Opens the files that earlier releases wrote, which are in `tests/released`, and files that claim a later version.
//!
//! Scenarios and secret files are also written again, so that a change to their formats fails here. Recordings and
//! traces have that check in `covey-status`, and captures in [`crate::captures`].

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use covey_crdt::hash::HashKey;
use covey_mesh_net::{SecretError, SecretFile};
use covey_simulator::scenario::file::{Overrides, START_MS, Scenario};
use covey_status::recording::Line;
use covey_status::{Condition, VERSION};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::kit::*;

const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Returns the path of a released file, such as `0.1.0/trace.jsonl`.
pub(crate) fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/released")
        .join(name)
}

fn read(name: &str) -> String {
    fs::read_to_string(path(name)).unwrap()
}

/// Writes a temporary file that only its owner can read.
fn temporary(text: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    file
}

/// Returns the text as a Windows editor might save it.
fn edited_on_windows(text: &str) -> String {
    format!("{BYTE_ORDER_MARK}{}", text.replace('\n', "\r\n"))
}

fn json_lines(text: &str) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).unwrap();
    text.lines().map(parse).collect()
}

/// Returns the recording that `covey-sim play` serves to the dashboard for a file with this text.
async fn play(text: &str) -> String {
    let file = temporary(text);
    let mut command = covey_sim(&["play", "--listen=127.0.0.1:0"]);
    command.arg(file.path());
    let player = Child::start("covey-sim", command, tempfile::tempdir().unwrap()).unwrap();

    let url = player.wait_for_url("").await.unwrap() + "api/recording";
    let (status, recording) = text_of(client().get(url)).await;
    assert_eq!(status, 200, "{recording}");
    recording
}

#[tokio::test]
async fn recordings_play_with_every_snapshot() {
    for (name, incident) in [
        ("a3c09970/recording.jsonl", "wrong_clock"),
        ("0.1.0/recording.jsonl", "worker_down"),
    ] {
        let stored = json_lines(&read(name));
        let played = json_lines(&play(&read(name)).await);

        assert_eq!(played.len(), stored.len(), "{name}");
        for (played, stored) in played.iter().zip(&stored) {
            assert_eq!(played["version"], VERSION);
            for field in ["seq", "t_ms", "merged", "serving", "incidents", "events"] {
                assert_eq!(played[field], stored[field], "{name}: {field}");
            }
        }
        assert!(played.iter().any(|snapshot| snapshot["merged"].is_u64()));

        let last = played.last().unwrap();
        assert_eq!(last["incidents"][0]["kind"], incident);
        assert_eq!(last["gateways"][1]["name"], "gw-b");
        assert_eq!(last["tenants"][0]["name"], "team-a");
        assert_eq!(last["workers"].as_array().unwrap().len(), 2);
    }
}

#[test]
fn a_snapshot_of_version_6_is_converted() {
    let recording = read("a3c09970/recording.jsonl");
    let snapshot = Line::parse(recording.lines().last().unwrap())
        .unwrap()
        .snapshot;

    let traffic = snapshot.gateways[0].traffic.unwrap();
    assert_eq!((traffic.sent_bytes, traffic.repair_bytes), (57_102, 7_474));

    let causes = snapshot.results.miss_causes.unwrap();
    assert_eq!((causes.new, causes.unexpected), (1.0, 0.0));

    let wrong_clock = &snapshot.gateways[2];
    assert_eq!(wrong_clock.health.condition, Condition::Unknown);
    assert!(wrong_clock.clock_ahead_ms > Some(100_000));
}

#[tokio::test]
async fn a_recording_plays_after_it_was_edited_or_cut_off() {
    let text = read("0.1.0/recording.jsonl");
    let expected = play(&text).await;

    assert_eq!(play(&edited_on_windows(&text)).await, expected);
    assert_eq!(play(&format!("{text}{{\"schema\":")).await, expected);
}

#[test]
fn a_trace_replays_with_its_shared_prefixes() {
    let mut command = covey_sim(&["run", "--json", "--set=seeds=1", "--trace"]);
    let (code, report, errors) = output_of(command.arg(path("0.1.0/trace.jsonl")));
    assert_eq!(code, Some(0), "{errors}");

    // The trace has two conversations of three turns, a cancelled request, and a rejected one that is skipped.
    let report: Value = serde_json::from_str(&report).unwrap();
    let results = &report["methods"][0]["mean"]["whole"];
    assert_eq!(results["requests"], 7.0);
    assert_eq!(results["tasks_finished"], 3.0);
    assert!(
        results["followup_cache_hit_rate"].as_f64() > Some(0.4),
        "{results}"
    );
}

#[test]
fn a_capture_replays_exactly() {
    let text = read("0.1.0/capture.jsonl");
    let with_version = format!("{{\"covey_capture_version\":1}}\n{text}");

    for text in [edited_on_windows(&text), with_version, text] {
        let file = temporary(&text);
        let (code, report, errors) =
            output_of(covey(&["doctor", "--json", "--capture"]).arg(file.path()));
        assert_eq!(code, Some(0), "{report}{errors}");

        let report: Value = serde_json::from_str(&report).unwrap();
        for (field, expected) in [
            ("requests", json!(24)),
            ("batches", json!(21)),
            ("reported_tokens", json!(3_360)),
            ("predicted_tokens", json!(3_360)),
            ("mismatches", json!([])),
            ("bad_lines", json!([])),
        ] {
            assert_eq!(report[field], expected, "{field}");
        }
    }
}

/// Lists every value of a TOML document, as in `.advanced.events[0].at_ms = 1000`.
fn toml_values(text: &str) -> BTreeSet<String> {
    let mut values = BTreeSet::new();
    let mut pending = vec![(String::new(), toml::from_str::<Value>(text).unwrap())];

    while let Some((path, value)) = pending.pop() {
        if let Value::Object(table) = value {
            pending.extend(
                table
                    .into_iter()
                    .map(|(key, value)| (format!("{path}.{key}"), value)),
            );
        } else if let Value::Array(list) = value {
            pending.extend(
                (0..)
                    .zip(list)
                    .map(|(index, item)| (format!("{path}[{index}]"), item)),
            );
        } else {
            values.insert(format!("{path} = {value}"));
        }
    }
    values
}

#[test]
fn saved_scenarios_open_whole_and_are_saved_as_released() {
    for name in ["faults", "seed-42", "serving", "shrunk", "tenants"] {
        let name = format!("0.1.0/scenarios/{name}.toml");
        let saved = NamedTempFile::new().unwrap();

        // A saved scenario names its traces relative to the working directory.
        let mut command = covey_sim(&["run", "--until=1ms"]);
        command.arg(path(&name)).arg("--save").arg(saved.path());
        let (code, report, errors) = output_of(command.current_dir(path("0.1.0")));
        assert_eq!(code, Some(0), "{name}: {report}{errors}");

        let released = toml_values(&read(&name));
        let written = toml_values(&fs::read_to_string(&saved).unwrap());
        let lost = Vec::from_iter(released.difference(&written));
        assert!(released.len() > 30, "{name} has its values");
        assert!(
            lost.is_empty(),
            "{name} needs a new format version: {lost:#?}"
        );
    }
}

#[test]
fn a_handwritten_scenario_keeps_its_durations() {
    let text = read("0.1.0/scenarios/handwritten.toml");

    for text in [
        edited_on_windows(&text),
        format!("version = 1\n{text}"),
        text,
    ] {
        let scenario = Scenario::parse(&text, Path::new("f.toml"), Overrides::default()).unwrap();
        assert_eq!(scenario.methods.len(), 18);

        // Release 0.1.0 derived these values from the file.
        let plan = &scenario.plan;
        assert_eq!(plan.faults_ms - START_MS, 129_600_000);

        let faults = plan.events.iter();
        let faults = faults.map(|event| (event.at_ms - START_MS, event.fault.duration_ms()));
        assert_eq!(
            Vec::from_iter(faults),
            [(5_400_000, 120_000), (75_600_000, 1_500)]
        );

        let workloads = plan.traffic();
        assert_eq!(workloads.len(), 7);
        assert_eq!(workloads[0].pause_us_max, 2_630_016_000_000);
        assert_eq!(workloads[1].pause_us_max, 31_557_600_000_000);
    }
}

/// Reads a secret file from a private copy, because Git does not store permissions.
fn read_secret(text: &str) -> Result<SecretFile, SecretError> {
    SecretFile::read(temporary(text).path())
}

#[test]
fn secret_files_keep_their_secrets_and_are_written_as_released() {
    for (name, accepted) in [
        ("new", None),
        ("accepted", Some("next_secret")),
        ("presented", Some("previous_secret")),
        ("bare-accepted", Some("next_secret")),
    ] {
        let text = read(&format!("0.1.0/secrets/{name}.secret"));
        let entries: Value = toml::from_str(&text).unwrap();
        let entry = |key: &str| entries[key].as_str().unwrap();
        let file = read_secret(&text).unwrap();

        let net = file.net_config("127.0.0.1:0".parse().unwrap(), Vec::new());
        assert_eq!(&*net.secret, entry("secret").as_bytes(), "{name}");
        let accepted = Vec::from_iter(accepted.map(|key| entry(key).as_bytes().into()));
        assert_eq!(net.accepted_secrets, accepted, "{name}");

        let key_byte =
            |index: usize| u8::from_str_radix(&entry("hash_key")[2 * index..][..2], 16).unwrap();
        assert_eq!(
            file.hash_key(),
            HashKey::new(std::array::from_fn(key_byte)),
            "{name}"
        );

        // Release 0.1.0 rejects unknown entries, so even an added one needs a new version.
        assert_eq!(toml_values(&file.to_text()), toml_values(&text), "{name}");
    }
}

#[test]
fn a_bare_secret_keeps_its_derived_hash_key() {
    let bare = read_secret(&read("0.1.0/secrets/bare.secret")).unwrap();
    let with_stated_key = read_secret(&read("0.1.0/secrets/bare-accepted.secret")).unwrap();

    assert_eq!(bare.hash_key(), with_stated_key.hash_key());
}

#[test]
fn files_of_a_later_version_ask_for_an_upgrade() {
    let later_toml = |name| format!("new_key = true\nversion = 99\n{}", read(name));

    // Only the last line is newer, and must not be mistaken for one that was cut off.
    let mut recording = read("0.1.0/recording.jsonl");
    recording += "{\"schema\":\"covey-mesh-snapshot\",\"version\":99}\n";

    for (mut command, text) in [
        (covey_sim(&["play", "--listen=127.0.0.1:0"]), recording),
        (
            covey_sim(&["run", "--trace"]),
            read("0.1.0/trace.jsonl").replace("\"version\":1", "\"version\":99"),
        ),
        (
            covey_sim(&["run"]),
            later_toml("0.1.0/scenarios/seed-42.toml"),
        ),
        (
            covey(&["rotate-secret", "accept"]),
            later_toml("0.1.0/secrets/new.secret"),
        ),
        (
            covey(&["doctor", "--capture"]),
            format!(
                "{{\"covey_capture_version\":99}}\n{}",
                read("0.1.0/capture.jsonl")
            ),
        ),
    ] {
        let file = temporary(&text);
        let (code, _, message) = output_of(command.arg(file.path()));

        assert_eq!(code, Some(2), "{command:?}: {message}");
        for part in ["version 99", "from a later release", "upgrade Covey"] {
            assert!(message.contains(part), "{command:?}: {message}");
        }
        assert_eq!(
            fs::read_to_string(&file).unwrap(),
            text,
            "the file is unchanged"
        );
    }
}
