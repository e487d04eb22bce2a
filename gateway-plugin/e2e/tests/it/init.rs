//! `covey init`, and the commands that it prints.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

use covey_testbed::launch::free_ports;
use serde_json::{Value, json};
use tempfile::tempdir;

use crate::kit::*;

const FILES: [&str; 2] = ["covey.toml", "mesh.secret"];

fn shell(dir: &Path, script: &str) -> Command {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", script]).current_dir(dir).env_clear();
    shell.env("PATH", binary().parent().unwrap());
    shell
}

fn printed(dir: &Path, script: &str) -> String {
    let (code, text, error) = output_of(&mut shell(dir, script));
    assert_eq!(code, Some(0), "{error}");
    text
}

/// Checks that a script fails with these words, and leaves no new file.
fn refused(dir: &Path, script: &str, words: &str) {
    let before = fs::read_dir(dir).unwrap().count();
    let (code, _, error) = output_of(&mut shell(dir, script));
    assert!(
        code == Some(2) && error.contains(words),
        "{script}: {error}"
    );
    assert_eq!(fs::read_dir(dir).unwrap().count(), before, "{script}");
}

#[test]
fn without_arguments_the_files_are_valid_and_the_keys_are_new_and_private() {
    let mut keys = std::collections::BTreeSet::new();
    for umask in ["000", "277"] {
        let dir = tempdir().unwrap();
        let text = printed(
            dir.path(),
            &format!("umask {umask}; covey init && covey gateway --check covey.toml"),
        );
        for part in [
            "vLLM's default address",
            "\n  covey gateway --config covey.toml\n",
            "go to http://127.0.0.1:8000/",
        ] {
            assert!(text.contains(part), "{text}");
        }
        let paths = FILES.map(|name| dir.path().join(name));
        let modes = paths
            .each_ref()
            .map(|path| path.metadata().unwrap().permissions().mode() & 0o777);
        assert_eq!(modes, [0o644, 0o600]);
        let secret_file = fs::read_to_string(&paths[1]).unwrap();
        let values = secret_file
            .lines()
            .filter_map(|line| line.split('"').nth(1));
        keys.extend(values.map(str::to_owned));
    }
    assert_eq!(keys.len(), 4);
}

#[test]
fn no_file_or_dangling_link_is_overwritten() {
    for name in FILES {
        let dir = tempdir().unwrap();
        let (path, words) = (dir.path().join(name), format!("{name} exists"));
        fs::write(&path, "mine").unwrap();
        refused(dir.path(), "covey init", &words);
        assert_eq!(fs::read(&path).unwrap(), b"mine");
        fs::remove_file(&path).unwrap();
        symlink("missing", &path).unwrap();
        refused(dir.path(), "covey init", &words);
        assert!(path.is_symlink());
    }
}

#[test]
fn one_of_simultaneous_commands_succeeds() {
    let dir = tempdir().unwrap();
    let start = |()| {
        shell(dir.path(), "covey init --json")
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
    };
    let outputs = [(); 6]
        .map(start)
        .map(|child| child.unwrap().wait_with_output().unwrap());
    let results = outputs.map(|it| serde_json::from_slice::<Value>(&it.stdout).unwrap());
    assert_eq!(results.iter().filter(|it| it["error"].is_null()).count(), 1);
    printed(dir.path(), "covey gateway --check covey.toml");
}

#[test]
fn invalid_arguments_and_failed_writes_leave_nothing() {
    let dir = tempdir().unwrap();
    for (flags, words) in [
        ("--worker ftp://a", "--worker"),
        ("--worker http://a:1,http://a:1", "listed twice"),
        ("--seed ,", "at least one"),
        ("--seed a:b", "expected HOST or HOST:PORT"),
        ("--seed 0.0.0.0:7080", "cannot connect"),
        ("--seed a:1,localhost:1", "loopback"),
        ("--seed a:1", "add --worker"),
        (
            "--seed a:1 --worker http://localhost:1",
            "a different engine",
        ),
    ] {
        refused(dir.path(), &format!("covey init new {flags}"), words);
    }
    refused(
        dir.path(),
        "trap '' XFSZ; ulimit -f 0; covey init",
        "cannot write covey.toml",
    );
}

#[test]
fn on_several_hosts_only_the_mesh_and_metrics_ports_are_exposed() {
    let dir = tempdir().unwrap();
    let text = printed(
        dir.path(),
        "covey init --json --worker w=http://a:1 --seed 10.0.0.1:7080,fd00::1,b",
    );
    let commands = ["covey gateway --config covey.toml"];
    let files = [FILES, ["covey.prometheus.yml", "covey.rules.yml"]].concat();
    assert_eq!(
        serde_json::from_str::<Value>(&text).unwrap(),
        json!({"files": files, "workers": ["w=http://a:1"], "commands": commands})
    );
    printed(dir.path(), &commands[0].replace("--config", "--check"));
    let settings = covey_gateway::config::Settings::read(&dir.path().join(FILES[0])).unwrap();
    assert!(settings.listen.ip().is_loopback() && settings.admin_listen.ip().is_loopback());
    assert_eq!(
        settings.mesh.seeds,
        ["10.0.0.1:7080", "[fd00::1]:7080", "b:7080"]
    );
    assert_eq!(settings.mesh.listen.unwrap().to_string(), "[::]:7080");
    assert_eq!(settings.metrics_listen.unwrap().to_string(), "[::]:9180");
}

#[test]
fn a_single_address_as_the_seed_gets_advice() {
    for (seeds, has_advice) in [
        ("10.0.0.1", true),
        ("10.0.0.1,10.0.0.2", false),
        ("name", false),
    ] {
        let script = format!("covey init --worker http://a:1 --seed {seeds}");
        let text = printed(tempdir().unwrap().path(), &script);
        assert_eq!(text.contains("the only seed"), has_advice, "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_printed_commands_start_two_gateways_that_converge() {
    let (dir, worker) = (tempdir().unwrap(), FakeWorker::serving("a").await);
    let (url, port) = (worker.url(), free_ports(2).unwrap());
    let text = printed(
        dir.path(),
        &format!(r#"covey init --worker {url} --seed 127.0.0.1:{port} -- "-it's \$a/b c""#),
    );
    // Other programs can use the default ports.
    let [listen, admin, second_listen, second_admin] = [(); 4].map(|()| free_address().unwrap());
    let text = text
        .replace("127.0.0.1:8081", &second_listen.to_string())
        .replace("127.0.0.1:9081", &second_admin.to_string());
    let commands = text.lines().filter_map(|line| line.strip_prefix("  "));
    let mut gateways = Vec::new();
    for (line, (own, own_admin)) in commands.zip([(listen, admin), (second_listen, second_admin)]) {
        let command = shell(
            dir.path(),
            &format!("export COVEY_LISTEN={listen} COVEY_ADMIN_LISTEN={admin}; exec {line}"),
        );
        let child = Child::start("covey", command, tempdir().unwrap()).unwrap();
        let mut gateway = Process::from(covey_testbed::launch::Gateway {
            child,
            listen: own,
            admin: own_admin,
        });
        gateway.listening().await;
        gateways.push(gateway);
    }
    until_converged(&[&gateways[0], &gateways[1]]).await;
    let response = gateways[0].chat(&chat("a", 0, 2_000)).await;
    response.error_for_status().unwrap().text().await.unwrap();
    until("the placement", || report(&gateways[1]).1.status.blocks > 0).await;
}
