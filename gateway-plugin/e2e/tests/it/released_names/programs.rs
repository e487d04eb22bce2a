//! Collects commands, flags, environment variables, exit codes and `--json` fields by running the real programs.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::{Names, path};
use crate::kit::*;

/// JSON objects whose keys are data, such as gateway names, rather than field names.
const MAPS: [&str; 12] = [
    "errors",
    "gpus",
    "groups",
    "mesh_events",
    "outcomes",
    "outcomes_per_s",
    "peer_addresses",
    "probe_failures",
    "routing_mode",
    "secrets",
    "untokenized",
    "versions",
];

/// A small scenario with a fault and an expectation, so that its results have those sections.
const RUN_SCENARIO: &str = "
gateways = 2
workers = 2
seeds = 1
warmup = '2s'
compare = ['covey']
workload = { sessions = '2/s' }
fault = [{ partition = 'gw-0', at = '4s', for = '4s' }]
expect.converge = '<= 60s'
";
const PLAN_SCENARIO: &str = "
gateways = 1
workers = 2
seeds = 1
warmup = '10s'
duration = '20s'
compare = ['round-robin']
workload = { kind = 'uniform', sessions = '10/s' }
";

/// Builds a command from a line such as `covey status`. Both programs are taken from the directory of [`binary`].
fn command(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(binary().with_file_name(words.next().unwrap()));
    command.args(words).env_clear();
    command
}

/// Returns the names that need no running gateway.
pub(super) fn offline_names() -> Names {
    let mut names = Names::new();
    for program in ["covey", "covey-sim"] {
        add_help(program, &mut names);
        add_exit_code(program, "--version", "on success", &mut names);
        add_exit_code(program, "--no-such-flag", "on a usage error", &mut names);
    }

    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let unmet = RUN_SCENARIO.replace("<= 60s", "> 60s");
    std::fs::write(dir.join("run.toml"), RUN_SCENARIO).unwrap();
    std::fs::write(dir.join("unmet.toml"), unmet).unwrap();
    std::fs::write(dir.join("plan.toml"), PLAN_SCENARIO).unwrap();
    for (line, arguments) in [
        ("covey init", ""),
        // The second run fails, because the files exist.
        ("covey init", ""),
        ("covey-sim run", "run.toml"),
        ("covey-sim plan", "plan.toml"),
    ] {
        add_json_fields(line, arguments, dir, &mut names);
    }

    let unmet = dir.join("unmet.toml");
    let unmet = unmet.to_str().unwrap();
    add_exit_code(
        "covey-sim run",
        unmet,
        "on an unmet expectation",
        &mut names,
    );

    let captures = path("gateway-plugin/tests/captures");
    let replay = "--capture=gemma3_bs32.events.jsonl --requests=gemma3_bs32.requests.jsonl";
    add_json_fields("covey doctor", replay, &captures, &mut names);
    names
}

/// Adds a command with the flags and variables in its help, and does the same for its subcommands.
fn add_help(line: &str, names: &mut Names) {
    names.insert(format!("command `{line}`"));
    let (_, help, _) = output_of(command(line).arg("--help"));

    let mut heading = "";
    for row in help.lines() {
        let text = row.trim_start();
        let indent = row.len() - text.len();
        let mut words = text.split([' ', ',', '=', '[']);

        if indent == 0 {
            heading = row;
        } else if heading == "Commands:" && indent == 2 && !text.starts_with("help ") {
            add_help(&format!("{line} {}", words.next().unwrap()), names);
        } else if text.starts_with('-') && indent <= 6 {
            // Descriptions that mention a flag are indented further.
            let flag = words.find(|word| word.starts_with("--")).unwrap();
            names.insert(format!("flag `{line} {flag}`"));
        }

        if let Some((_, rest)) = row.split_once("[env: ") {
            let variable = rest.split(['=', ']']).next().unwrap();
            names.insert(format!("variable `{line} ${variable}`"));
        }
    }
}

/// Adds the exit code that a command has in a situation, so that a change of the code looks like a removal.
fn add_exit_code(line: &str, argument: &str, situation: &str, names: &mut Names) {
    let (code, ..) = output_of(command(line).arg(argument));
    let code = code.expect("no signal ends the command");
    names.insert(format!("exit code `{line} {code}` {situation}"));
}

/// Runs a command in `dir` with `--json`, and adds the fields that it prints.
fn add_json_fields(line: &str, arguments: &str, dir: &Path, names: &mut Names) {
    let mut command = command(line);
    command.args(arguments.split_whitespace()).arg("--json");
    let (_, output, error) = output_of(command.current_dir(dir));

    let document = serde_json::from_str(&output);
    let document = document.unwrap_or_else(|_| panic!("{line} printed no JSON: {output}{error}"));
    add_fields(&format!("{line} --json "), &document, names);
}

/// Adds the paths of the fields below `path`, as `jq` writes them.
fn add_fields(path: &str, value: &Value, names: &mut Names) {
    for item in value.as_array().into_iter().flatten() {
        add_fields(&format!("{path}[]"), item, names);
    }

    for (key, field) in value.as_object().into_iter().flatten() {
        let path = format!("{path}.{key}");
        names.insert(format!("JSON field `{path}`"));

        let is_map = field.is_object() && MAPS.contains(&key.as_str());
        if !is_map {
            add_fields(&path, field, names);
        }
    }
}

/// Two gateways with a zone, a tenant and an incident, so that their reports have those sections.
pub(super) struct LiveMesh {
    gateways: Vec<Process>,
    _worker: FakeWorker,
    _mesh: Mesh,
}

impl LiveMesh {
    const API_KEY: &str = "the-api-key-of-team-a";

    pub(super) async fn start() -> Self {
        let worker = FakeWorker::start(|_| vec![chat_json_for(750, "hi")]).await;
        let mesh = Mesh::new().unwrap();
        let key_file = mesh.secret_file().with_file_name("team-a.key");
        write_private(&key_file, Self::API_KEY).unwrap();

        // Nothing listens at the address of the worker's KV events, which causes the incident.
        let settings = Process::settings("gateway", &[worker.url()]).with(&[
            "zone = 'eu'",
            "w0.zone = 'eu'",
            "w0.events = 'tcp://127.0.0.1:1'",
            "engines.capacity_tokens = 100000",
            &format!("keys = [{{ name = 'team-a', file = {key_file:?} }}]"),
        ]);
        let live = Self {
            gateways: Process::members(&mesh, 2, &settings).await,
            _worker: worker,
            _mesh: mesh,
        };

        let read_incident = async || {
            live.send_request().await;
            live.gateways[0].json("/mesh").await["incidents"][0].clone()
        };
        until_read("an incident", read_incident, Value::is_object).await;
        live
    }

    /// Sends a request to the first gateway, and returns its ID.
    async fn send_request(&self) -> String {
        let request = self.gateways[0].post(CHAT).bearer_auth(Self::API_KEY);
        let response = response_of(request.json(&chat_body(&"x".repeat(3_000), false))).await;
        assert_eq!(response.status(), 200);

        let id = header(&response, "x-request-id").to_owned();
        response.bytes().await.unwrap();
        id
    }

    /// Returns the names that the operator's commands show for this mesh right now.
    pub(super) async fn names(&self) -> Names {
        let request_id = self.send_request().await;
        let [first, second] = [0, 1].map(|index| format!("--admin={}", self.gateways[index].admin));

        let mut names = Names::new();
        for (line, arguments) in [
            ("covey status", ""),
            ("covey doctor", ""),
            ("covey workers list", ""),
            ("covey explain", &request_id),
            ("covey diff", &second),
        ] {
            let arguments = format!("{first} --timeout=90s {arguments}");
            add_json_fields(line, &arguments, &path(""), &mut names);
        }
        add_exit_code("covey status", &first, "during an incident", &mut names);
        names
    }
}
