//! The demo with real processes: few gateways, engines and conversations.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use covey_lab::live::client::Client;
use serde_json::Value;

use crate::process::binary;

const POLL: Duration = Duration::from_millis(20);
/// Engines that take seconds, not minutes. Their speed changes times, not the content of caches.
const FAST: [&str; 4] = ["--decode-step-ms", "1", "--prefill-tokens-per-s", "200000"];

/// Runs a scenario with fast engines. Returns the exit code, the text, and the runs of the JSON.
pub(crate) fn play(scenario: &str, covey: &Path, args: &[&str]) -> (Option<i32>, String, Value) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_covey-sim"));
    command
        .args(scenario.split(' '))
        .args(FAST)
        .args(args)
        .arg("--covey")
        .arg(covey)
        .arg("--json")
        .stdin(Stdio::null());
    let output = command.output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    let json: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code(), text, json["runs"].clone())
}

fn demo(covey: &Path, args: &[&str]) -> (Option<i32>, String, Value) {
    let few = [
        "--gateways",
        "3",
        "--workers",
        "4",
        "--sessions",
        "6",
        "--live",
        "6",
    ];
    play("demo", covey, &[&few, args].concat())
}

#[test]
fn gateways_with_the_mesh_find_nearly_all_that_is_cached_and_agree_at_the_end() {
    let covey = binary();
    let (code, text, runs) = demo(&covey, &["--think-ms", "50"]);
    assert_eq!(code, Some(0), "{text}");
    let [mesh, off, optimum] = [0, 1, 2].map(|run| &runs[run]);
    assert_eq!(
        (mesh["name"].as_str(), mesh["differing_gateways"].as_u64()),
        (Some("mesh"), Some(0)),
        "{text}"
    );
    assert_eq!(
        mesh["requests"], off["requests"],
        "all gateways get the same work"
    );
    assert!([mesh, off].iter().all(|run| run["errors"] == 0), "{text}");
    let share = |run: &Value| run["followup_cached_share"].as_f64().unwrap();
    assert!(
        share(mesh) > share(off) + 0.05 && share(optimum) >= share(mesh),
        "{text}"
    );
    assert!(mesh["propagation_ms"]["p50"].is_number() && off["propagation_ms"].is_null());
    assert!(mesh["lookup_us"]["p99"].as_f64().unwrap() > 0.0);
}

/// The times of real processes depend on the machine. `make check-simulator` compares them.
#[test]
fn the_simulator_finds_the_cached_share_of_real_processes_also_from_their_trace() {
    let covey = binary();
    // With a worker for each conversation, no queue moves one, however slow the machine is.
    let args = "--gateways 3 --workers 8 --sessions 8 --live 8 --arms mesh --simulate";
    let (_, text, runs) = play("demo", &covey, &args.split(' ').collect::<Vec<_>>());
    let share = |run: &Value| run["cached_share"].as_f64().expect(&text);
    for (nth, name) in [(1, "simulated"), (2, "replayed")] {
        let (real, run) = (&runs[0], &runs[nth]);
        assert_eq!(run["name"], name, "{text}");
        assert_eq!(run["requests"], real["requests"], "{text}");
        assert!((share(run) - share(real)).abs() <= 0.02, "{text}");
    }
}

/// Runs the mesh with a fault. No request may fail, and all gateways must have the same state at the end.
fn recovery(fault: &str, think_ms: &str) -> (Value, String) {
    let covey = binary();
    let (_, text, runs) = demo(
        &covey,
        &["--arms", "mesh", "--fault", fault, "--think-ms", think_ms],
    );
    let mesh = &runs[0];
    assert_eq!(
        (mesh["errors"].as_u64(), mesh["differing_gateways"].as_u64()),
        (Some(0), Some(0)),
        "{text}"
    );
    assert_eq!(mesh["recovery"]["fault"], fault, "{text}");
    assert!(
        mesh["recovery"]["recovered_ms"].as_f64().unwrap() > 0.0,
        "{text}"
    );
    (mesh["recovery"].clone(), text)
}

#[test]
fn no_request_fails_if_a_gateway_is_killed() {
    recovery("kill", "50");
}

#[test]
fn a_gateway_without_network_answers_and_has_the_same_state_soon_afterwards() {
    let (recovery, text) = recovery("cut", "1500");
    let answered = recovery["answered"].as_array().unwrap();
    assert!(
        answered.iter().all(|count| count.as_u64() > Some(0)),
        "{text}"
    );
    // The demo's limit is two seconds. Tests share their machine with others.
    assert!(
        recovery["recovered_ms"].as_f64().unwrap() < 5_000.0,
        "{text}"
    );
}

#[test]
fn no_request_fails_if_a_mesh_thread_panics_or_stalls() {
    recovery("panic", "50");
    let (recovery, text) = recovery("stall", "1200");
    // The watchdog waits for two seconds.
    assert!(
        recovery["recovered_ms"].as_f64().unwrap() > 1_000.0,
        "{text}"
    );
}

/// Returns the running children of a process.
fn children(parent: u32) -> Vec<u32> {
    let processes = std::fs::read_dir("/proc")
        .unwrap()
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    processes
        .filter(|process| state(*process).is_some_and(|(_, of)| of == parent))
        .collect()
}

/// Returns the state of a process and its parent.
fn state(process: u32) -> Option<(char, u32)> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    Some((fields.next()?.chars().next()?, fields.next()?.parse().ok()?))
}

fn interrupt(process: u32) {
    assert!(
        Command::new("kill")
            .args(["-INT", &process.to_string()])
            .status()
            .unwrap()
            .success()
    );
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < Duration::from_secs(30), "{what}");
        std::thread::sleep(POLL);
    }
}

#[test]
fn an_interrupted_demo_leaves_no_process_behind() {
    let covey = binary();
    let mut command = Command::new(env!("CARGO_BIN_EXE_covey-sim"));
    command
        .args([
            "demo",
            "--gateways",
            "2",
            "--workers",
            "2",
            "--arms",
            "mesh",
        ])
        .arg("--covey")
        .arg(covey);
    let mut running = command
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut gateways = Vec::new();
    until("two gateways run", || {
        gateways = children(running.id());
        gateways.len() == 2
    });
    interrupt(running.id());
    assert_eq!(running.wait().unwrap().code(), Some(2));
    until("the gateways have ended", || {
        gateways
            .iter()
            .all(|gateway| state(*gateway).is_none_or(|(state, _)| state == 'Z'))
    });
}

#[test]
fn the_dashboard_stays_open_until_the_demo_is_interrupted() {
    let covey = binary();
    let mut command = Command::new(env!("CARGO_BIN_EXE_covey-sim"));
    command.args([
        "demo",
        "--gateways",
        "2",
        "--workers",
        "2",
        "--sessions",
        "2",
        "--live",
        "2",
        "--arms",
        "mesh",
    ]);
    command
        .args(["--stay", "--think-ms", "50"])
        .args(FAST)
        .arg("--covey")
        .arg(covey);
    let mut running = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(running.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    let line = lines
        .find(|line| line.contains("Dashboard"))
        .expect("the address of the dashboard");
    let url = line
        .split_whitespace()
        .find(|word| word.starts_with("http://"))
        .unwrap()
        .to_owned();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let client = Client::new().unwrap();
    let page =
        |path: &str| runtime.block_on(client.page(&format!("{url}{path}"), Duration::from_secs(5)));
    until("load on the dashboard", || {
        let snapshot: Value =
            serde_json::from_str(&page("api/snapshot").unwrap_or_default()).unwrap_or_default();
        let measured = |row: &Value| row["effect"]["measured"].as_u64().unwrap_or(0);
        snapshot["verdict"]["word"] == "converged"
            && snapshot["gateways"]
                .as_array()
                .is_some_and(|rows| rows.iter().map(measured).sum::<u64>() > 0)
    });
    assert_eq!(running.try_wait().unwrap(), None);
    interrupt(running.id());
    assert_eq!(
        running.wait().unwrap().code(),
        Some(0),
        "the comparison was successful"
    );
    assert!(page("").is_err(), "the gateways have ended");
}
