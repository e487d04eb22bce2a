//! The demo with real processes: few gateways, engines and conversations.

mod recording;
mod workload;

use std::process::Command;

use rustix::process::{Pid, test_kill_process};
use serde_json::Value;

use crate::kit::*;

/// Engines that take seconds, not minutes.
const FAST: [&str; 4] = ["--decode-step-ms", "1", "--prefill-tokens-per-s", "200000"];

/// Runs the demo or a benchmark with fast engines. Returns the exit code, the text, and the runs of the JSON.
pub(crate) fn play(command: Command, args: &[&str]) -> (Option<i32>, String, Value) {
    play_with(FAST, command, args)
}

fn play_with(
    engines: [&str; 4],
    mut command: Command,
    args: &[&str],
) -> (Option<i32>, String, Value) {
    let (code, json, text) = output_of(command.args(engines).args(args).arg("--json"));
    let json: Value = serde_json::from_str(&json).unwrap_or_default();
    (code, text, json["runs"].clone())
}

fn demo(args: &[&str]) -> (Option<i32>, String, Value) {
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
    play(covey_sim(&["demo"]), &[&few, args].concat())
}

#[test]
fn gateways_with_the_mesh_find_nearly_all_that_is_cached_and_agree_at_the_end() {
    let (code, text, runs) = demo(&["--think-ms", "50", "--overload-seconds", "0"]);
    assert_eq!(code, Some(0), "{text}");
    let [mesh, table, off, optimum] = [0, 1, 2, 3].map(|run| &runs[run]);
    assert_eq!(
        (mesh["name"].as_str(), mesh["differing_gateways"].as_u64()),
        (Some("covey"), Some(0)),
        "{text}"
    );
    assert_eq!(
        mesh["requests"], off["requests"],
        "all gateways get the same work"
    );
    assert!([mesh, off].iter().all(|run| run["errors"] == 0), "{text}");
    let share = |run: &Value| run["followup_cache_hit_rate"].as_f64().unwrap();
    assert!(
        share(mesh) > share(off) + 0.05 && share(optimum) >= share(mesh),
        "{text}"
    );
    assert!((share(table) - share(optimum)).abs() < 0.005, "{text}");
    assert!(mesh["propagation_ms"]["p50"].is_number() && off["propagation_ms"].is_null());
    assert!(mesh["lookup_us"]["p99"].as_f64().unwrap() > 0.0);
}

#[test]
fn the_default_demo_splits_the_mesh_and_restarts_a_gateway_without_a_failed_request() {
    let flags = "--methods=covey --gateways=2 --workers=2 --sessions=1 --live=2 --phase-seconds=8";
    let (_, text, runs) = play(covey_sim(&["demo"]), &flags.split(' ').collect::<Vec<_>>());

    let [healthy, partitioned, healed, restarted] = [2, 3, 4, 5].map(|index| &runs[index]);
    for phase in [healthy, partitioned, healed, restarted] {
        assert_eq!(phase["errors"], 0, "{text}");
    }
    assert!(partitioned["requests"].as_u64() > Some(0), "{text}");
    assert_eq!(partitioned["differing_gateways"], 1, "{text}");
    for phase in [healed, restarted] {
        assert!(phase["converge_ms"].as_f64() > Some(0.0), "{text}");
    }
}

/// On a busy machine, the cores saturate before the engines do. So only `make check-times` compares the results.
#[test]
fn the_demo_ties_in_calm_traffic_and_wins_in_overload() {
    if is_full() {
        let (code, text, log) = output_of(&mut covey_sim(&["demo", "--overload"]));
        assert_eq!(code, Some(0), "{text}{log}");
        let (calm, overload) = text.split_once("OVERLOAD").expect(&text);
        assert!(calm.contains(r#""stick table": a tie"#), "{text}");
        assert!(overload.contains(r#""stick table": Covey wins"#), "{text}");
        return;
    }
    let flags = "--methods=covey,stick-table --gateways=2 --sessions=1 --live=1 --think-ms=50 --overload-seconds=2";
    let (_, text, runs) = play(covey_sim(&["demo"]), &flags.split(' ').collect::<Vec<_>>());
    for (nth, name) in [(3, "covey-overload"), (4, "stick-table-overload")] {
        let run = &runs[nth];
        assert!(
            run["name"] == name && run["errors"] == 0 && run["requests"] != 0,
            "{text}"
        );
    }
}

/// The times of real processes depend on the machine. `make check-simulator` compares them.
#[test]
fn the_simulator_finds_the_cached_share_of_real_processes_also_from_their_trace() {
    // With a worker for each conversation, no queue moves one, however slow the machine is.
    let args = "--gateways 3 --workers 8 --sessions 8 --live 8 --methods covey --simulate";
    // Routers move more conversations if they measure a fast prefill. Only simulated engines reach that of `FAST`.
    let engines = ["--decode-step-ms", "1", "--prefill-tokens-per-s", "20000"];
    let (_, text, runs) = play_with(
        engines,
        covey_sim(&["demo"]),
        &args.split(' ').collect::<Vec<_>>(),
    );
    let share = |run: &Value| run["cache_hit_rate"].as_f64().expect(&text);
    for (nth, name) in [(1, "simulated"), (2, "replayed")] {
        let (real, run) = (&runs[0], &runs[nth]);
        assert_eq!(run["name"], name, "{text}");
        assert_eq!(run["requests"], real["requests"], "{text}");
        assert!((share(run) - share(real)).abs() <= 0.02, "{text}");
    }
}

/// Runs the mesh with a fault. No request may fail, and all gateways must have the same state at the end.
fn recovery(fault: &str, think_ms: &str) -> (Value, String) {
    let (_, text, runs) = demo(&[
        "--methods",
        "covey",
        "--fault",
        fault,
        "--think-ms",
        think_ms,
    ]);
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
fn a_gateway_without_network_answers_and_has_the_same_state_afterwards() {
    let (recovery, text) = recovery("cut", "1500");
    let answered = recovery["answered"].as_array().unwrap();
    assert!(
        answered.iter().all(|count| count.as_u64() > Some(0)),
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

/// Starts a small demo. Returns it with the URL of its dashboard, which follows `label` in its output.
async fn start(flags: &[&str], label: &str) -> (Child, String) {
    let mut command = covey_sim(&[
        "demo",
        "--gateways=2",
        "--workers=2",
        "--methods=covey",
        "--overload-seconds=0",
    ]);
    command.args(flags);
    let demo = Child::start("demo", command, tempfile::tempdir().unwrap()).unwrap();
    let url = demo.wait_for_url(label).await.unwrap();
    (demo, url)
}

#[tokio::test]
async fn an_interrupted_demo_leaves_no_process_behind() {
    let files = tempfile::tempdir().unwrap();
    let [script, pids] = ["covey", "pids"].map(|name| files.path().join(name));
    // A shell writes it: a file that this process has open for writing cannot be executed.
    let text = format!("#!/bin/sh\necho $$ >> {pids:?}\nexec {:?} \"$@\"", binary());
    output_of(
        Command::new("sh")
            .args(["-c", r#"echo "$0" > "$1" && chmod +x "$1""#, &text])
            .arg(&script),
    );
    let (mut demo, _) = start(&["--covey", script.to_str().unwrap()], "Dashboard").await;
    let pids = std::fs::read_to_string(pids).unwrap();
    let runs = |pid: &&str| test_kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap()).is_ok();
    assert_eq!(pids.lines().filter(runs).count(), 2);
    demo.signal(Signal::INT);
    assert_eq!(demo.exit_code().await.unwrap(), Some(2));
    assert_eq!(pids.lines().filter(runs).count(), 0);
}

#[tokio::test]
async fn the_dashboard_stays_open_until_the_demo_is_interrupted() {
    let flags = [
        ["--sessions=2", "--live=2", "--stay", "--think-ms=50"],
        FAST,
    ];
    let (mut demo, url) = start(flags.as_flattened(), "Dashboard:").await;
    let read = async || {
        let (_, page) = text_of(client().get(format!("{url}api/snapshot"))).await;
        serde_json::from_str::<Value>(&page).unwrap_or_default()
    };
    until_read("load on the dashboard", read, |snapshot| {
        let mut rows = snapshot["gateways"].as_array().into_iter().flatten();
        snapshot["verdict"]["word"] == "converged"
            && rows.any(|row| row["routing"]["measured"].as_u64() > Some(0))
    })
    .await;
    demo.check().unwrap();
    demo.signal(Signal::INT);
    assert_eq!(
        demo.exit_code().await.unwrap(),
        Some(0),
        "the comparison was successful"
    );
    assert!(
        client().get(url).send().await.is_err(),
        "the gateways have ended"
    );
}
