//! Paths in a configuration file are relative to that file. Those in flags and the environment are relative to the
//! working directory.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use crate::kit::*;

const ONE: &str = "1111111111111111111111111111111111111111111111111111111111111111";
const TWO: &str = "2222222222222222222222222222222222222222222222222222222222222222";
const THREE: &str = "3333333333333333333333333333333333333333333333333333333333333333";

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect("a directory")).expect("created");
    write_private(path, text).unwrap();
}

/// Creates or updates the volume `etc` as the kubelet does: each file is a link through `..data` into a directory of
/// one version.
fn mount(root: &Path, version: &str, files: &[(&str, &str)]) {
    let volume = root.join("etc");
    let previous = fs::read_link(volume.join("..data"));
    for (name, text) in files {
        write(&volume.join(version).join(name), text);
        if previous.is_err() {
            symlink(Path::new("..data").join(name), volume.join(name)).expect("a link");
        }
    }
    symlink(version, volume.join("..new")).expect("a link");
    fs::rename(volume.join("..new"), volume.join("..data")).expect("renamed");
    if let Ok(previous) = previous {
        fs::remove_dir_all(volume.join(previous)).expect("removed");
    }
}

fn configuration(url: &str, settings: &str) -> String {
    format!(
        "listen = '127.0.0.1:0'\nadmin_listen = '127.0.0.1:0'\nmesh.listen = '127.0.0.1:0'\nlimits.drain_delay = '0s'\n\
         models = ['test-model']\nworkers = [{{ id = 'w0', url = '{url}' }}]\n{settings}"
    )
}

/// Starts a gateway in `dir`, with the file `etc/covey.toml`.
async fn start(dir: tempfile::TempDir) -> Process {
    let mut command = covey(&["gateway", "--config", "etc/covey.toml"]);
    command.current_dir(dir.path());
    let mut process =
        Process::from(covey_testbed::launch::Gateway::start_in("covey", command, dir).unwrap());
    process.listening().await;
    process.started().await;
    process
}

async fn status_with(process: &Process, key: &str) -> u16 {
    let url = process.url(CHAT);
    let request = client().post(url).bearer_auth(key);
    let response = request.body(chat_body("x", false).to_string()).send();
    response.await.expect("answered").status().as_u16()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_reads_the_files_of_an_updated_volume_and_not_those_of_the_working_directory() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let text = configuration(&worker.url(), "keys = [{ name = 'a', file = 'a.key' }]");
    let dir = tempfile::tempdir().expect("a directory");
    write(&dir.path().join("a.key"), THREE);
    mount(dir.path(), "..1", &[("covey.toml", &text), ("a.key", ONE)]);
    let process = start(dir).await;
    assert_eq!(status_with(&process, ONE).await, 200);
    assert_eq!(status_with(&process, THREE).await, 401);

    let files = [("covey.toml", text.as_str()), ("a.key", TWO)];
    mount(&process.child.path(""), "..2", &files);
    let reload = process.admin_post("/reload");
    assert_eq!(status_of(reload).await, 200);
    assert_eq!(status_with(&process, TWO).await, 200);
    assert_eq!(status_with(&process, ONE).await, 401);
}

#[test]
fn flags_and_the_environment_are_relative_to_the_working_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    let text = configuration("http://127.0.0.1:1", "mesh.secret_file = 'beside'");
    write(&dir.path().join("etc/covey.toml"), &text);
    write(&dir.path().join("etc/beside"), ONE);
    write(&dir.path().join("here"), ONE);
    for name in ["gateway", "picker"] {
        let code = |flags: &[&str], env: &[(&str, &str)]| {
            let mut command = covey(&[name, "--check", "etc/covey.toml"]);
            command.args(flags).envs(env.iter().copied());
            let output = command.current_dir(dir.path()).output();
            output.expect("it runs").status.code()
        };
        assert_eq!(code(&[], &[]), Some(0));
        for (file, expected) in [("here", Some(0)), ("beside", Some(2))] {
            assert_eq!(code(&["--mesh-secret-file", file], &[]), expected);
            assert_eq!(code(&[], &[("COVEY_MESH_SECRET_FILE", file)]), expected);
        }
    }
}

/// Hazard: a missing state directory is no error, so a wrong one would not be noticed.
#[tokio::test(flavor = "multi_thread")]
async fn the_state_is_next_to_the_file() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let text = configuration(&worker.url(), "state_dir = 'state'");
    let dir = tempfile::tempdir().expect("a directory");
    mount(dir.path(), "..1", &[("covey.toml", &text)]);

    let gateway = start(dir).await;
    gateway.signal(Signal::TERM);
    let replica = gateway.child.path("etc/state/replica");
    until("the replica is saved", || replica.exists()).await;
}
