//! Hazards of the command line: a mistake that looks like a result, a worker that outlives its parent process.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use covey_sim::scenario::Plan;
use serde_json::Value;

fn covey_sim(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_covey-sim"));
    command.args(args).stdin(Stdio::null());
    command
}

fn fails(args: &[&str], code: i32) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = covey_sim(args).output().unwrap();
    let text = String::from_utf8(stderr).unwrap();
    assert_eq!(status.code(), Some(code), "{args:?}: {text}");
    assert!(stdout.is_empty(), "an error prints no result");
    text
}

#[test]
fn a_busy_port_is_named() {
    let held = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = held.local_addr().unwrap().to_string();
    let text = fails(&["worker", "--listen", &address], 1);
    assert!(text.contains(&address) && text.contains("in use"), "{text}");
}

#[test]
fn values_out_of_range_are_wrong_usage() {
    for args in [
        ["worker", "--cache-tokens", "3"],
        ["worker", "--prefill-tokens-per-s", "0"],
        ["demo", "--arms", "none"],
    ] {
        let text = fails(&args, 2);
        assert!(text.contains(args[1]), "{text}");
    }
}

#[test]
fn invalid_arguments_are_reported_with_the_valid_form() {
    for (args, word) in [
        (vec!["run", "--seed", "many"], "--seed"),
        (vec!["run", "--until", "41.2"], "needs a unit"),
        (
            vec!["run", "--seed", "1", "--plan", "x.json"],
            "cannot be used with",
        ),
        (vec!["swarm", "--seeds", "9..9"], "FROM must be below TO"),
        (vec!["swarm", "--seeds", "9"], "FROM..TO"),
        (vec!["swarm", "--jobs", "0"], "--jobs"),
        (vec!["swarm", "--time", "soon"], "needs a unit"),
        (vec!["shrink", "--runs", "0"], "--runs"),
    ] {
        let text = fails(&args, 2);
        assert!(text.contains(word), "{args:?}: {text}");
    }
}

#[test]
fn invalid_plans_are_rejected_with_the_invalid_field() {
    let folder = tempfile::tempdir().unwrap();
    let valid = serde_json::to_value(Plan::from_seed(1)).unwrap();
    let write = |name: &str, change: &dyn Fn(&mut Value)| {
        let mut plan = valid.clone();
        change(&mut plan);
        let file = folder.path().join(name);
        std::fs::write(&file, serde_json::to_string_pretty(&plan).unwrap()).unwrap();
        file.to_str().unwrap().to_owned()
    };
    let crash =
        |node: u64| serde_json::json!([{ "at_ms": 5, "fault": { "crash": { "node": node } } }]);
    type Change<'a> = &'a dyn Fn(&mut Value);
    let bad: [(&str, Change, &str); 6] = [
        (
            "extra.json",
            &|plan| plan["gateways"] = 3.into(),
            "unknown field `gateways`",
        ),
        ("type.json", &|plan| plan["nodes"] = "three".into(), "line "),
        (
            "size.json",
            &|plan| plan["nodes"] = 1_000_000_000.into(),
            "nodes",
        ),
        (
            "chance.json",
            &|plan| plan["network"]["break_chance"] = 1.5.into(),
            "network.break_chance",
        ),
        (
            "event.json",
            &|plan| plan["events"] = crash(64),
            "events[0]",
        ),
        (
            "fault.json",
            &|plan| plan["events"] = serde_json::json!([{ "at_ms": 1, "fault": "melt" }]),
            "melt",
        ),
    ];
    for (name, change, word) in bad {
        let file = write(name, change);
        for command in ["run", "shrink"] {
            let text = fails(&[command, "--plan", &file], 1);
            assert!(
                text.contains(name) && text.contains(word),
                "{command} {name}: {text}"
            );
        }
    }
    let text = fails(&["run", "--plan", "/nonexistent/plan.json"], 1);
    assert!(
        text.contains("/nonexistent/plan.json cannot be read"),
        "{text}"
    );
    let good = write("good.json", &|_| {});
    for (args, word) in [
        (
            vec!["run", "--plan", &good, "--trace", "/nonexistent/trace"],
            "/nonexistent/trace cannot be written",
        ),
        (
            vec!["swarm", "--json", "/nonexistent/s.json"],
            "/nonexistent/s.json cannot be written",
        ),
        (vec!["shrink", "--plan", &good], "no violation to shrink"),
        (vec!["swarm", "--mutant", "all"], "make mutants"),
        (
            vec!["run", "--mutant", "adopts-v-end"],
            "--features mutants",
        ),
        (vec!["run", "--scenario", "earthquake"], "long-partition"),
    ] {
        // `make test` builds the mutants.
        if cfg!(feature = "mutants") && args.contains(&"--mutant") {
            continue;
        }
        let text = fails(&args, 1);
        assert!(text.contains(word), "{args:?}: {text}");
    }
}

#[test]
fn the_json_of_a_batch_has_the_documented_fields() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let args = [
        "swarm",
        "--seeds",
        "0..4",
        "--json",
        file.path().to_str().unwrap(),
    ];
    assert!(
        covey_sim(&args).output().unwrap().status.success(),
        "coverage counters are not required for four seeds"
    );
    let json: Value = serde_json::from_slice(&std::fs::read(file.path()).unwrap()).unwrap();
    let keys: Vec<_> = json
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect();
    let wanted = [
        "seeds",
        "failures",
        "events_per_second_per_core",
        "ops_per_seed_median",
        "counters_missing",
        "mutants",
    ];
    assert_eq!(keys, wanted);
    assert_eq!(
        (
            json["seeds"].as_u64(),
            json["failures"].as_array().map(Vec::len)
        ),
        (Some(4), Some(0))
    );
    assert!(
        json["events_per_second_per_core"].as_u64() > Some(1_000)
            && json["ops_per_seed_median"].as_u64() > Some(0)
    );
}

#[test]
fn a_missing_gateway_binary_is_reported_with_the_build_command() {
    let text = fails(&["demo", "--covey", "/nonexistent/covey"], 1);
    assert!(
        text.contains("/nonexistent/covey is missing") && text.contains("cargo build"),
        "{text}"
    );
}

#[test]
fn invalid_arguments_of_the_demo_are_reported_before_a_process_starts() {
    for (args, code, word) in [
        (vec!["demo", "--gateways", "0"], 2, "--gateways"),
        (vec!["demo", "--sessions", "0"], 2, "--sessions"),
        (
            vec!["demo", "--fault", "kill", "--gateways", "1"],
            1,
            "two gateways",
        ),
        (
            vec!["demo", "--fault", "restart-engine"],
            1,
            "covey-sim events",
        ),
        (vec!["race", "--rate", "0"], 1, "--rate"),
    ] {
        let text = fails(&args, code);
        assert!(text.contains(word), "{text}");
    }
}

#[test]
fn the_output_of_a_gateway_that_cannot_start_is_reported() {
    // The simulator prints an error and exits, like a gateway with invalid arguments.
    let text = fails(
        &[
            "demo",
            "--covey",
            env!("CARGO_BIN_EXE_covey-sim"),
            "--workers",
            "1",
            "--arms",
            "one",
        ],
        1,
    );
    assert!(
        text.contains("g0 has ended") && text.contains("unrecognized subcommand 'gateway'"),
        "{text}"
    );
}

#[test]
fn a_worker_ends_with_its_parent_process() {
    let mut command = covey_sim(&["worker", "--exit-with-stdin"]);
    let mut worker = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(worker.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    assert!(line.starts_with(covey_sim::engine::http::READY), "{line}");
    drop(worker.stdin.take());
    let deadline = Instant::now() + Duration::from_secs(10);
    let status = loop {
        if let Some(status) = worker.try_wait().unwrap() {
            break status;
        }
        if Instant::now() > deadline {
            worker.kill().unwrap();
            panic!("the worker outlives its parent process");
        }
        std::thread::sleep(Duration::from_millis(10));
    };
    assert!(status.success());
}
