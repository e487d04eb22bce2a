//! Hazards of the command line: a mistake that looks like a result, a worker that outlives its parent process.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Command, Stdio};

use covey_testbed::until;
use serde_json::Value;

fn covey_sim(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_covey-sim"));
    command.args(args);
    command
}

fn fails(args: &[&str], code: i32) -> String {
    let output = covey_sim(args).output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();

    assert_eq!(output.status.code(), Some(code), "{args:?}: {text}");
    assert!(output.stdout.is_empty(), "an error prints no result");
    text
}

#[test]
fn a_busy_port_is_named() {
    let held = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = held.local_addr().unwrap().to_string();
    let text = fails(&["worker", "--listen", &address], 2);
    assert!(text.contains(&address) && text.contains("in use"), "{text}");
}

#[test]
fn values_out_of_range_are_wrong_usage() {
    for args in [
        ["worker", "--cache-tokens", "3"],
        ["worker", "--prefill-tokens-per-s", "0"],
        ["demo", "--methods", "none"],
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
            vec!["run", "--scenario", "month", "x.toml"],
            "cannot be used with",
        ),
        (
            vec!["swarm", "--seeds", "9..9"],
            "FROM must be less than TO",
        ),
        (vec!["swarm", "--seeds", "9"], "FROM..TO"),
        (vec!["swarm", "--jobs", "0"], "--jobs"),
        (vec!["swarm", "--time", "soon"], "not a time with a unit"),
        (vec!["shrink", "--runs", "0"], "--runs"),
    ] {
        let text = fails(&args, 2);
        assert!(text.contains(word), "{args:?}: {text}");
    }
}

#[test]
fn a_scenario_that_cannot_run_has_the_exit_code_2() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("fleet.toml");
    std::fs::write(&file, "gateways = 2\nworker = 3\n").unwrap();
    let file = file.to_str().unwrap();
    let typo = "fleet.toml, line 2: worker: unknown key; did you mean `workers`?";
    for (args, word) in [
        (vec!["run", file], typo),
        (vec!["shrink", file], typo),
        (
            vec!["run", "/nonexistent/a.toml"],
            "/nonexistent/a.toml cannot be read",
        ),
        (
            vec!["run", "--trace", "/nonexistent/t.jsonl"],
            "/nonexistent/t.jsonl",
        ),
        (
            vec!["run", "--seed", "1", "--save", "/nonexistent/s"],
            "cannot write /nonexistent/s",
        ),
        (vec!["run", "--until", "1s"], "need --seed"),
        (
            vec!["run", "--watch", "--listen", "127.0.0.1:0", "--as", "gw-9"],
            "gw-0 to gw-3",
        ),
        (vec!["run", "--scenario", "earthquake"], "long-partition"),
        (vec!["shrink"], "shrink needs --seed"),
        (vec!["shrink", "--seed", "1"], "no violation to shrink"),
    ] {
        let text = fails(&args, 2);
        assert!(text.contains(word), "{args:?}: {text}");
    }
}

#[test]
fn the_help_lists_at_most_ten_commands() {
    let help = String::from_utf8(covey_sim(&["--help"]).output().unwrap().stdout).unwrap();
    let commands = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let count = commands.take_while(|line| !line.is_empty()).count();
    assert!((1..=10).contains(&count), "{help}");
}

#[test]
fn completions_contain_the_commands_and_their_flags() {
    for shell in ["bash", "zsh", "fish"] {
        let output = covey_sim(&["--completions", shell]).output().unwrap();
        let script = String::from_utf8(output.stdout).unwrap();
        assert!(
            output.status.success() && script.contains("calibrate") && script.contains("event-log")
        );
    }
}

#[test]
fn a_swarm_shows_and_checks_its_coverage_only_on_request() {
    let output = covey_sim(&["swarm", "--seeds", "1..2"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.lines().count() <= 5,
        "{text}"
    );

    let output = covey_sim(&["swarm", "--seeds", "1..2", "--check-coverage"])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1));
    assert!(text.contains("MISSING COVERAGE"), "{text}");
}

#[test]
fn the_json_of_a_batch_has_the_documented_fields() {
    let output = covey_sim(&["swarm", "--seeds", "0..4", "--json"])
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "coverage counters are only required on request"
    );
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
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
        "convergence_ms",
        "counters_missing",
        "mutants",
        "version",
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
        json["events_per_second_per_core"].as_u64() > Some(0)
            && json["ops_per_seed_median"].as_u64() > Some(0)
    );
}

#[test]
fn a_missing_gateway_binary_is_reported_with_the_build_command() {
    let text = fails(&["demo", "--covey", "/nonexistent/covey"], 2);
    assert!(
        text.contains("/nonexistent/covey is missing") && text.contains("cargo build"),
        "{text}"
    );
}

#[test]
fn invalid_arguments_of_the_demo_are_reported_before_a_process_starts() {
    for (args, word) in [
        (vec!["demo", "--gateways", "0"], "--gateways"),
        (vec!["demo", "--sessions", "0"], "--sessions"),
        (
            vec!["demo", "--fault", "kill", "--gateways", "1"],
            "two gateways",
        ),
        (
            vec!["demo", "--fault", "restart-engine"],
            "covey-live events",
        ),
    ] {
        let text = fails(&args, 2);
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
            "--methods",
            "one",
        ],
        2,
    );
    assert!(
        text.contains("g0 has exited") && text.contains("unrecognized subcommand 'gateway'"),
        "{text}"
    );
}

#[tokio::test]
async fn a_worker_ends_with_its_parent_process() {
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
    assert!(line.starts_with(covey_worker::http::READY), "{line}");
    drop(worker.stdin.take());
    until("it ends", async || worker.try_wait().unwrap().is_some())
        .await
        .unwrap();
    assert!(worker.wait().unwrap().success());
}
