//! Mesh mode with the files from `covey init`: joining with flags or variables, rotating the secret as the guide says,
//! what a refused gateway logs, and a power cycle.

use std::fs;
use std::path::Path;
use std::process::Command;

use covey_testbed::launch::Gateway;
use tempfile::{TempDir, tempdir};

use crate::kit::*;
use crate::registry::{state, workers};

const GUIDE: &str = include_str!("../../../docs/upgrade.md");
const SECRET_FILE: &str = "mesh.secret";

/// Runs `covey` in a directory, and returns its output.
fn run_in(dir: &Path, arguments: &[&str]) -> String {
    let (code, text, error) = output_of(covey(arguments).current_dir(dir));
    assert_eq!(code, Some(0), "{arguments:?}: {error}");
    text
}

/// Starts a gateway in `dir`, which stands for its host.
async fn start(mut command: Command, dir: TempDir) -> Process {
    command.current_dir(dir.path());
    let mut gateway = Process::from(Gateway::start_in("covey", command, dir).unwrap());
    gateway.listening().await;
    gateway.started().await;
    gateway
}

/// Returns a new directory that contains only a secret file.
fn host_with(secret_file: &str) -> TempDir {
    let dir = tempdir().unwrap();
    write_private(&dir.path().join(SECRET_FILE), secret_file).unwrap();
    dir
}

/// Starts a gateway that has only flags and a secret file.
async fn join_with_flags(name: &str, secret_file: &str, seed: &str, workers: &str) -> Process {
    let listen = free_address().unwrap().to_string();
    let mut command = covey(&["gateway", "--worker", workers, "--mesh-name", name]);
    command.args(["--mesh-secret-file", SECRET_FILE, "--mesh-seeds", seed]);
    command.args(["--mesh-listen", &listen]);
    start(command, host_with(secret_file)).await
}

/// Runs `covey init`, and then `covey gateway` next to its files.
async fn start_first(seed: &str, workers: &str) -> Process {
    let dir = tempdir().unwrap();
    run_in(dir.path(), &["init", "--worker", workers, "--seed", seed]);
    start(covey(&["gateway", "--mesh-name=first"]), dir).await
}

fn secret_file_of(gateway: &Process) -> String {
    fs::read_to_string(gateway.child.path(SECRET_FILE)).unwrap()
}

/// Sends the prompt with this number, and returns why the gateway chose its worker.
async fn reason(gateway: &Process, number: usize) -> serde_json::Value {
    let response = gateway.chat(&chat("a", number, 2_000)).await;
    response.error_for_status().unwrap().text().await.unwrap();
    gateway.json("/decisions?last=1").await["decisions"][0]["reason"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn gateways_with_only_the_secret_file_join_and_keep_their_coverage_through_a_rotation() {
    let engines = FakeWorker::fleet(&["a", "a"]).await;
    let workers = urls(&engines).join(",");
    let seed = free_address().unwrap().to_string();

    let first = start_first(&seed, &workers).await;
    assert!(first.child.log().contains("using ./covey.toml"));
    let original = secret_file_of(&first);
    let with_flags = join_with_flags("flags", &original, &seed, &workers).await;
    let mut command = covey(&["gateway"]);
    command.envs([
        ("COVEY_WORKER", workers.as_str()),
        ("COVEY_MESH_NAME", "variables"),
        ("COVEY_MESH_SECRET_FILE", SECRET_FILE),
        ("COVEY_MESH_SEEDS", &seed),
        ("COVEY_MESH_LISTEN", &free_address().unwrap().to_string()),
    ]);
    let with_variables = start(command, host_with(&original)).await;
    let mut gateways = [first, with_flags, with_variables];
    until_converged(&gateways.each_ref()).await;

    // Sending a prompt again would restore its coverage, so each later check gets a prompt of its own.
    let steps = Vec::from_iter(
        GUIDE
            .lines()
            .filter_map(|line| line.trim().strip_prefix("covey rotate-secret ")),
    );
    assert_eq!(steps.len(), 3);
    let mut prompts = 0..steps.len() * gateways.len();
    for number in prompts.clone() {
        assert_ne!(reason(&gateways[0], number).await, "cache_hit");
    }

    let mut versions = vec![original.clone()];
    for (number, step) in steps.into_iter().enumerate() {
        let arguments = Vec::from_iter(["rotate-secret"].into_iter().chain(step.split(' ')));
        let printed = run_in(&gateways[0].child.path(""), &arguments);
        let rotated = secret_file_of(&gateways[0]);
        for gateway in &gateways[1..] {
            write_private(&gateway.child.path(SECRET_FILE), &rotated).unwrap();
        }
        versions.push(rotated);

        let awaited = printed.lines().find_map(|line| line.strip_prefix("  "));
        let awaited = format!("\n{}: all 3 gateways\n", awaited.unwrap());
        until(&awaited, || {
            String::from_utf8_lossy(&status(&gateways[0].admin, &[]).stdout).contains(&awaited)
        })
        .await;

        // A running gateway never changes its hash key. Only a restart shows that the file still has the same one.
        gateways[number].child.restart().unwrap();
        gateways[number].listening().await;
        until_converged(&gateways.each_ref()).await;
        for gateway in &gateways {
            let prompt = prompts.next().unwrap();
            assert_eq!(reason(gateway, prompt).await, "cache_hit", "after {step}");
        }
    }

    let outdated = join_with_flags("outdated", &original, &seed, &workers).await;
    assert_refused(&outdated, "their mesh secrets differ").await;

    for gateway in &gateways {
        let mut shown = gateway.child.log();
        for path in ["/mesh", "/doctor", "/metrics"] {
            shown += &gateway.page(path).await;
        }

        let lines = versions.iter().flat_map(|text| text.lines());
        for value in lines.filter_map(|line| line.split('"').nth(1)) {
            assert!(!shown.contains(value), "{shown}");
        }
    }
}

/// Checks that a gateway logs why it is alone, and never that it is in a mesh.
async fn assert_refused(gateway: &Process, cause: &str) {
    until(cause, || {
        let log = gateway.child.log();
        log.lines()
            .any(|line| line.contains("serving alone") && line.contains(cause))
    })
    .await;

    gateway.signal(Signal::INT);
    until("the log is complete", || {
        gateway.child.log().contains("SIGINT")
    })
    .await;
    let log = gateway.child.log();
    assert!(
        !log.contains("in sync") && !log.contains("joined the mesh"),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_with_another_hash_key_says_so_and_is_not_in_sync() {
    let worker = FakeWorker::serving("a").await;
    let seed = free_address().unwrap().to_string();
    let first = start_first(&seed, &worker.url()).await;
    let original = secret_file_of(&first);

    // Someone has copied only the secret, so that the hash key is derived from it.
    let bare_secret = original.split('"').nth(1).unwrap();
    let refused = join_with_flags("refused", bare_secret, &seed, &worker.url()).await;
    assert_refused(&refused, "their hash keys differ").await;
    assert!(first.child.log().contains("a different hash key"));

    let accepted = join_with_flags("accepted", &original, &seed, &worker.url()).await;
    until("the join is logged", || {
        let log = accepted.child.log();
        log.contains("joined the mesh") && log.contains("the replica is in sync")
    })
    .await;
}

#[test]
fn the_file_in_the_working_directory_is_used_only_without_another_file_or_a_worker() {
    let dir = tempdir().unwrap();
    let (code, _, error) = output_of(covey(&["gateway", "--check"]).current_dir(dir.path()));
    assert!(
        code == Some(2) && error.contains("no ./covey.toml"),
        "{error}"
    );

    run_in(dir.path(), &["init"]);
    fs::write(dir.path().join("other.toml"), "# The defaults.").unwrap();
    for command in ["gateway", "picker"] {
        for (flags, start, mesh_mode) in [
            ("--check", "using ./covey.toml\ncovey.toml is valid", "on"),
            (
                "--check --worker=http://10.0.0.1:1",
                "ignoring ./covey.toml",
                "off",
            ),
            ("--config covey.toml --check", "covey.toml is valid", "on"),
            ("--check --config other.toml", "other.toml is valid", "off"),
            ("--check other.toml", "other.toml is valid", "off"),
        ] {
            let arguments = Vec::from_iter([command].into_iter().chain(flags.split(' ')));
            let text = run_in(dir.path(), &arguments);
            let text = text.trim_start_matches(&format!("covey {command}: "));
            assert!(text.starts_with(start), "{flags}: {text}");
            assert!(
                text.contains(&format!("mesh mode: {mesh_mode}")),
                "{flags}: {text}"
            );
        }
    }

    let mut record = covey(&["doctor", "--record=capture", "--worker=nobody"]);
    let (_, _, error) = output_of(record.current_dir(dir.path()));
    assert!(
        error.contains("using ./covey.toml") && error.contains("127.0.0.1:8000"),
        "{error}"
    );
}

/// Hazard: `covey init` leaves out `state_dir`, so a power cycle silently undoes the operator's commands.
#[tokio::test(flavor = "multi_thread")]
async fn the_file_from_init_keeps_drains_and_added_workers_through_a_power_cycle() {
    let engines = FakeWorker::fleet(&["a", "a", "a"]).await;
    let listed = format!("w0={},w1={}", engines[0].url(), engines[1].url());
    let seed = free_address().unwrap().to_string();

    let dir = tempdir().unwrap();
    run_in(dir.path(), &["init", "--worker", &listed, "--seed", &seed]);
    let generated = fs::read_to_string(dir.path().join("covey.toml")).unwrap();
    let config = generated + "[engines]\nallowed_networks = ['127.0.0.0/8']\n";
    let secret_file = fs::read_to_string(dir.path().join(SECRET_FILE)).unwrap();

    let mut gateways = Vec::new();
    let second_address = free_address().unwrap().to_string();
    for (name, address) in [("first", &seed), ("second", &second_address)] {
        let host = host_with(&secret_file);
        fs::write(host.path().join("covey.toml"), &config).unwrap();
        let command = covey(&["gateway", "--mesh-name", name, "--mesh-listen", address]);
        gateways.push(start(command, host).await);
    }
    until_converged(&[&gateways[0], &gateways[1]]).await;

    let added = format!("w2={}", engines[2].url());
    assert_eq!(workers(&gateways[1], &["add", &added]).0, Some(0));
    until_states(&gateways[0], ["up", "up", "up"]).await;
    // A drain returns only after a save, which includes the added worker.
    assert_eq!(workers(&gateways[0], &["drain", "w0"]).0, Some(0));

    for gateway in &mut gateways {
        gateway.child.kill();
    }
    for gateway in &mut gateways {
        gateway.child.restart().unwrap();
        gateway.listening().await;
    }

    for gateway in &gateways {
        until_states(gateway, ["drained", "up", "up"]).await;
    }
}

/// Waits until a gateway lists w0, w1 and w2 in these states.
async fn until_states(gateway: &Process, wanted: [&str; 3]) {
    let read = async || ["w0", "w1", "w2"].map(|id| state(gateway, id).unwrap_or_default());
    until_read("the workers' states", read, |states| *states == wanted).await;
}

#[test]
fn a_variable_or_flag_overrides_the_state_directory_from_init() {
    let dir = tempdir().unwrap();
    run_in(dir.path(), &["init"]);
    // Not even root can create a directory inside a file, so this stands for a read-only mount.
    let blocker = dir.path().join("state");
    fs::write(&blocker, "").unwrap();

    let fails = |command: &mut Command| {
        let (code, _, error) = output_of(command.current_dir(dir.path()));
        let is_refused = error.contains("cannot write to state_dir");
        assert_eq!(code, Some(if is_refused { 2 } else { 0 }), "{error}");
        is_refused
    };
    let check = || covey(&["gateway", "--check"]);
    assert!(fails(&mut check()));
    assert!(!fails(check().env("COVEY_STATE_DIR", dir.path())));
    assert!(!fails(check().arg("--state-dir").arg(dir.path())));
}
