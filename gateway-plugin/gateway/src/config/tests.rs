//! Mistakes of operators: each message contains the setting, the problem and the solution.

mod mesh;
mod zones;

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use clap::{CommandFactory, Parser};

use super::*;
use crate::cli::args::{Cli, Command};

const BASE: &str = "models = ['m']\nworkers = [{ id = 'w0', url = 'http://10.0.0.7:8000' }]\n";

/// Reads a text with one model and one worker before it.
fn parse(extra: &str) -> Result<Config, String> {
    parse_only(&format!("{BASE}{extra}"))
}

fn parse_only(text: &str) -> Result<Config, String> {
    Settings::parse(text)
        .and_then(|settings| Config::new(&settings))
        .map_err(|error| error.to_string())
}

fn rejected(extra: &str, words: &[&str]) {
    contains(&parse(extra).expect_err("must be rejected"), words);
}

fn contains(error: &str, words: &[&str]) {
    for word in words {
        assert!(error.contains(word), "{error:?} does not contain {word:?}");
    }
}

fn flags(flags: &[&str]) -> Result<Config, String> {
    let cli = Cli::try_parse_from([&["covey", "gateway"], flags].concat())
        .map_err(|error| error.to_string())?;
    let Command::Gateway(args) = cli.command else {
        panic!("not a gateway command")
    };
    args.load().map_err(|error| error.to_string())
}

/// A file that exists as long as the value.
struct File {
    _dir: tempfile::TempDir,
    path: PathBuf,
}

impl File {
    fn new(content: &[u8], mode: u32) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        std::fs::write(&path, content).expect("written");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).expect("a mode");
        Self { _dir: dir, path }
    }

    fn secret() -> Self {
        Self::new(&[b'k'; 40], 0o600)
    }

    fn path(&self) -> &str {
        self.path.to_str().expect("a path")
    }
}

#[test]
fn the_example_file_contains_every_key_with_its_default() {
    let example = include_str!("../../../docs/covey.toml");
    let is_setting = |text: &str| {
        text.starts_with('[')
            || text
                .split_once(" = ")
                .is_some_and(|(key, _)| !key.contains(' '))
    };
    let lines = example.lines().map(|line| {
        line.strip_prefix("# ")
            .filter(|text| is_setting(text))
            .unwrap_or(line)
    });
    let with_all = lines.collect::<Vec<_>>().join("\n");
    let defaults = Settings::parse(example).expect("the example is valid");
    assert_eq!(
        format!(
            "{:?}",
            Settings {
                models: vec![],
                workers: vec![],
                ..defaults
            }
        ),
        format!("{:?}", Settings::default())
    );
    let all = format!(
        "{:?}",
        Settings::parse(&with_all).expect("every optional key is valid, too")
    );
    assert!(
        !all.contains("None"),
        "the example does not contain every optional key: {all}"
    );
    for key in all
        .split([' ', '{', '('])
        .filter_map(|word| word.strip_suffix(':'))
        // This field describes the file, and is not a setting.
        .filter(|key| *key != "is_blank")
    {
        let contains = |line: &str| {
            line.starts_with(&format!("{key} = ")) || line.contains(&format!("{key}]"))
        };
        assert!(
            with_all.lines().any(contains),
            "the example does not contain {key}"
        );
    }
}

#[test]
fn without_a_secret_the_gateway_is_alone() {
    let config = parse("").expect("valid");
    assert!(
        config.covey.mesh.net.is_none()
            && config.covey.mesh.hash_key == covey_crdt::hash::HashKey::ZERO
    );
    rejected(
        "mesh.seeds = ['a:1']",
        &[
            "mesh.secret_file (--mesh-secret-file)",
            "copy mesh.secret",
            "covey init",
        ],
    );
}

#[test]
fn an_unknown_key_is_rejected_with_its_line_and_the_nearest_key() {
    rejected(
        "lisen = '127.0.0.1:1'",
        &["line 3", "`lisen`", "did you mean `listen`?"],
    );
    rejected(
        "[mesh]\nname = 'a'\nseed = ['h:1']",
        &["line 5", "`seed`", "`seeds`"],
    );
    rejected(
        "[limits]\nqwxyz = 1",
        &["line 4", "valid keys are:", "drain_delay"],
    );
    contains(
        &parse_only("workers = [{ url = 'http://h:1', events_port = 1 }]").expect_err("rejected"),
        &["line 1", "`events_port`", "`events`"],
    );
    for key in ["state_dir", "save_interval", "block_bytes"] {
        rejected(
            &format!("[mesh]\n{key} = 'x'"),
            &["line 4", key, "move it above"],
        );
    }
    rejected("listen = 'localhost:1'", &["line 3", "not a host name"]);
    rejected("block_bytes = 'x'", &["line 3", "invalid type"]);
    rejected("limits.drain_delay = 'soon'", &["line 3", "500ms"]);
    rejected("listen = ", &["line 3"]);
    let file = File::new(b"listne = 1\n", 0o644);
    contains(
        &flags(&["--check", file.path()]).expect_err("rejected"),
        &[file.path(), "line 1", "`listen`"],
    );
    contains(
        &flags(&["--config", "/no/file"]).expect_err("rejected"),
        &["--config", "/no/file"],
    );
}

#[test]
fn flags_have_precedence_and_the_same_effect() {
    let secret = File::secret();
    let text = format!(
        "{BASE}listen = '127.0.0.1:1'\nadmin_listen = '127.0.0.1:2'\n[mesh]\nname = 'a'\nsecret_file = '{}'",
        secret.path()
    );
    let file = File::new(text.as_bytes(), 0o644);
    let config = flags(&[
        "--config",
        file.path(),
        "--listen",
        "127.0.0.1:3",
        "--mesh-name",
        "b",
        "--worker",
        "http://h:1,x=http://h:2",
    ]);
    let config = config.expect("valid");
    assert_eq!(
        (
            config.listen.port(),
            config.admin_listen.port(),
            config.covey.mesh.name.to_string()
        ),
        (3, 2, "b".into())
    );
    let workers: Vec<_> = config
        .covey
        .workers
        .iter()
        .map(|worker| worker.id.to_string())
        .collect();
    assert_eq!(workers, ["http://h:1", "x"]);
    let empty = flags(&["--model", "m"]).expect("workers can be added later");
    let reload = empty.workers.replacing(&config.covey, &Default::default());
    assert!(reload.is_err(), "an empty file must not remove all workers");
}

#[test]
fn every_flag_has_a_variable_and_a_default() {
    let mut command = Cli::command();
    let gateway = command
        .find_subcommand_mut("gateway")
        .expect("there is one");
    let shown = gateway
        .get_arguments()
        .filter(|arg| !["help", "check"].contains(&arg.get_id().as_str()) && !arg.is_hide_set());
    for arg in shown {
        let flag = arg.get_long().expect("every argument is a flag");
        let expected = match flag {
            // Rust programs share this variable.
            "log-filter" => "RUST_LOG".to_owned(),
            _ => format!("COVEY_{}", flag.to_uppercase().replace('-', "_")),
        };
        assert_eq!(
            arg.get_env().and_then(|env| env.to_str()),
            Some(expected.as_str()),
            "--{flag}"
        );
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        assert!(
            help.contains("Default") || help.contains("Needed"),
            "the help of --{flag} has no default"
        );
    }
}

#[test]
fn workers_are_checked_one_by_one_and_together() {
    let workers = |text: &str| {
        parse_only(&format!("models = ['m']\nworkers = [{text}]"))
            .map(|_| ())
            .expect_err("rejected")
    };
    let one = "{ id = 'a', url = 'http://h:1' }";
    contains(
        &workers(&format!("{one}, {{ id = 'a', url = 'http://h:2' }}")),
        &["worker a", "two workers"],
    );
    contains(
        &workers(&format!("{one}, {{ id = 'b', url = 'http://h:1/' }}")),
        &["worker b", "listed twice"],
    );
    for url in [
        "ftp://h:1",
        "10.0.0.9:8000",
        "http://",
        "http://u:p@h:1",
        "http://h:1/?a=b",
        "http://0.0.0.0:1",
    ] {
        contains(
            &workers(&format!("{{ url = '{url}' }}")),
            &["workers (--worker)", url],
        );
    }
    contains(
        &workers("{ id = 'a', url = 'http://h:1', data_parallel = 65 }"),
        &["worker a", "between 1 and 64"],
    );
    contains(
        &workers("{ id = 'a', url = 'http://h:1', replay = 'tcp://h:2' }"),
        &["worker a", "`events`"],
    );
    contains(
        &workers("{ id = 'a', url = 'http://h:1', events = 'udp://h:2' }"),
        &["worker a", "udp://h:2"],
    );
}

#[test]
fn each_rank_is_a_worker_and_publishes_at_the_next_port() {
    let text = "models = ['m']\nengines.replay_port = 7000\n[[workers]]\nid = 'a'\nurl = 'http://h:1'\ndata_parallel = 2\nevents = 'tcp://h:5557'\n\
                [[workers]]\nurl = 'http://g:1'\nevents = 'tcp://g:6000'";
    let config = parse_only(text).expect("valid").covey;
    let shown: Vec<_> = config
        .workers
        .iter()
        .filter_map(|worker| Some((&worker.id, worker.events.as_ref()?)))
        .map(|(id, at)| format!("{id} {} {}", at.events, at.replay.as_ref().expect("a port")))
        .collect();
    assert_eq!(
        shown,
        [
            "a tcp://h:5557 tcp://h:7000",
            "a#1 tcp://h:5558 tcp://h:7001",
            "http://g:1 tcp://g:6000 tcp://g:7000"
        ]
    );
    assert_eq!(
        config
            .workers
            .iter()
            .map(covey::WorkerSpec::rank)
            .collect::<Vec<_>>(),
        [Some(0), Some(1), None]
    );
    for (ports, words) in [
        ("events = 'tcp://h:65535'", "above port 65535"),
        (
            "events = 'tcp://h:5557'\nreplay = 'tcp://h:5558'",
            "the replays of a and the events of a#1",
        ),
    ] {
        let text = format!(
            "models = ['m']\n[[workers]]\nid = 'a'\nurl = 'http://h:1'\ndata_parallel = 2\n{ports}"
        );
        contains(&parse_only(&text).expect_err("rejected"), &[words]);
    }
}

#[test]
fn other_mistakes_are_named() {
    rejected(
        "listen = '127.0.0.1:9080'",
        &["admin_listen (--admin-listen)", "different ports"],
    );
    rejected("policy = 'fastest'", &["line 3", "least-load"]);
    rejected(
        "engines.capacity_tokens = 0",
        &["engines.capacity_tokens", "at least 1"],
    );
    rejected(
        "allow_paths = ['flush_cache']",
        &["allow_paths", "/flush_cache"],
    );
    rejected("log.filter = 'a=b=c'", &["log.filter"]);
    rejected("block_bytes = 0", &["block_bytes", "256"]);
    rejected("decisions = 100001", &["decisions", "100000"]);
    rejected(
        "session_header = 'two words'",
        &["session_header", "x-session-id"],
    );
    rejected(
        "cors_origins = ['chat.example.com']",
        &["cors_origins", "https://"],
    );
    rejected(
        "[aliases]\na = 'b'\nb = 'm'",
        &["aliases", "the alias \"b\""],
    );
    rejected(
        "limits.first_token_timeout = '0s'",
        &["line 3", "or omitted"],
    );
    rejected("[aliases]\nm = 'm'", &["aliases", "\"m\""]);
    rejected("traces.sample = 1.5", &["traces.sample", "between 0 and 1"]);
    rejected(
        "traces.endpoint = 'collector:4318'",
        &["traces.endpoint", "http://"],
    );
    contains(
        &parse_only("models = ['']\nworkers = [{ url = 'http://h:1' }]").expect_err("rejected"),
        &["models (--model)", "empty"],
    );
    let flags = flags(&[
        "--test-hooks",
        "--admin-listen",
        "10.0.0.1:9080",
        "--model",
        "m",
        "--worker",
        "http://h:1",
    ]);
    contains(&flags.expect_err("rejected"), &["--test-hooks", "loopback"]);
}

#[test]
fn keys_have_different_names_and_contents() {
    let (one, two, short) = (
        File::new(&[b'a'; 32], 0o600),
        File::new(&[b'b'; 32], 0o600),
        File::new(b"abc", 0o600),
    );
    let key = |name: &str, file: &File, more: &str| {
        format!(
            "[[keys]]\nname = '{name}'\nfile = '{}'\n{more}\n",
            file.path()
        )
    };
    let config = parse(&(key("a", &one, "max_requests = 3") + &key("b", &two, ""))).expect("valid");
    assert!(config.keys[0].secrets == [Secret::new([b'a'; 32])]);
    assert_eq!(
        [0, 1].map(|nth| config.keys[nth].limits.requests_max),
        [std::num::NonZeroU64::new(3), None]
    );
    rejected(
        &(key("a", &one, "") + &key("a", &two, "")),
        &["keys", "\"a\"", "name"],
    );
    rejected(
        &(key("a", &one, "") + &key("b", &one, "")),
        &["keys", "the same key as \"a\""],
    );
    rejected(&key("a", &short, ""), &["keys", "at least 16", "openssl"]);
    rejected(&key("a", &one, "max_requests = 0"), &["keys", "at least 1"]);
}

#[test]
fn settings_that_cannot_change_while_the_gateway_runs_are_named() {
    let one = parse("").expect("valid");
    assert!(one.fixed_differences(&one).is_empty());
    let other = parse("policy = 'round-robin'\nexpose_decisions = true\n[mesh]\nname = 'other'")
        .expect("valid");
    assert_eq!(one.fixed_differences(&other), ["mesh", "policy"]);
}

#[test]
fn a_worker_url_is_a_complete_configuration() {
    let config = flags(&["--worker", "http://h:1/v1"]).expect("valid");
    assert!(config.covey.models.is_empty());
    contains(
        &config.summary(),
        &["go to http://h:1/v1/...", "as reported by the workers"],
    );
}

#[test]
fn settings_can_name_models_that_workers_report_later() {
    let config = parse("aliases.gpt = 'later'\nrouting_mode = { later = 'off', '*' = 'shadow' }");
    let modes = config.expect("valid").covey.routing_mode;
    assert_eq!(
        modes.keys().map(ModelName::as_str).collect::<Vec<_>>(),
        ["*", "later"]
    );
}

#[test]
fn the_workers_of_a_service_get_its_overrides() {
    let text = "[[workers]]\nurl = 'http://llama:8000/v1'\ndiscover = 'dns'\nmodels = ['llama']\n\
                adapters = ['sql']\ncontext_tokens = 4096\noffload_tokens = 90000";
    let config = parse_only(text).expect("valid");
    assert_eq!(config.covey.expected_models[0].as_str(), "llama");
    let service = config.workers.services().next().expect("a service");
    let state = AddressState {
        is_ready: true,
        rank: None,
    };
    let addresses = Addresses::from([(SocketAddr::from(([10, 0, 0, 1], 8000)), state)]);
    let workers = config
        .workers
        .with_discovered(&Found::from([(service.clone(), addresses)]));
    let worker = &workers.expect("valid")[0];
    assert_eq!(
        (
            &*worker.url,
            worker.models[0].as_str(),
            worker.adapters[0].as_str(),
            worker.context_tokens
        ),
        ("http://10.0.0.1:8000", "llama", "sql", Some(4_096))
    );
    assert_eq!(worker.offload_tokens, Some(90_000));
    let error = parse_only(&text.replace("4096", "0")).expect_err("rejected");
    contains(&error, &["workers.context_tokens"]);
}

#[test]
fn costs_of_tiers_and_chunk_sizes_have_ranges() {
    rejected(
        "engines.host_cost = 25",
        &["engines.host_cost", "between 0 and 1"],
    );
    rejected("engines.host_cost = nan", &["engines.host_cost"]);
    rejected("engines.host_cost = 0.8", &["engines.storage_cost", "0.8"]);
    rejected(
        "tokens.attention_chunks.m = 0",
        &["tokens.attention_chunks", "config.json"],
    );
}

#[test]
fn discovered_workers_warn_about_autoscalers_if_requests_can_wait() {
    let admission_control = "admission_control.m = true";
    assert!(
        parse(admission_control)
            .expect("valid")
            .warnings()
            .is_empty()
    );

    for discovery in ["dns", "endpoints", "pool"] {
        if discovery != "dns" && !cfg!(feature = "kubernetes") {
            continue;
        }

        let warnings = |settings: &str, worker_settings: &str| {
            let worker = format!("url = 'http://vllm:8000'\ndiscover = '{discovery}'");
            let text = format!("{settings}\n[[workers]]\n{worker}\n{worker_settings}");
            parse_only(&text).expect("valid").warnings().concat()
        };
        assert_eq!(warnings("", ""), "");
        assert_eq!(warnings("admission_control.'*' = false", ""), "");

        for (settings, worker_settings) in [
            (admission_control, ""),
            ("tenant_header = 'x-tenant'", ""),
            ("", "slots = 32"),
        ] {
            contains(
                &warnings(settings, worker_settings),
                &["covey_fleet_model_waiting_requests"],
            );
        }
    }
}

#[test]
fn discovery_fills_the_limit_of_workers_without_displacing_any() {
    let text = "[[workers]]\nurl = 'http://10.0.9.9:8000'\n\
                [[workers]]\nurl = 'http://llama:8000'\ndiscover = 'dns'\ndata_parallel = 8";
    let mut config = parse_only(text).expect("valid");
    let service = config.workers.services().next().expect("a service").clone();
    let state = AddressState {
        is_ready: true,
        rank: None,
    };

    // In the second round, the new addresses sort before those in use.
    for (hosts, refused) in [(100..700_u16, 611..700), (90..611, 90..100)] {
        let address = |host: u16| SocketAddr::from(([10, 0, 0, 1], host));
        let addresses = hosts.map(|host| (address(host), state)).collect();
        let found = Found::from([(service.clone(), addresses)]);

        let list = &config.workers;
        let mut workers = list.replacing(&config.covey, &found).expect("valid");
        let excess = list.remove_excess(&mut workers, &config.covey.workers, 4_096);
        let expected = refused.map(|host| format!("http://{}", address(host)));
        assert_eq!(excess, expected.collect::<Vec<_>>());
        assert_eq!(workers.len(), 1 + 511 * 8);
        config.covey.workers = workers;
    }
}
