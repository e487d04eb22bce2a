//! Secret files that change while gateway processes run. `make check-upgrade` does the same under load.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use covey_status::IncidentKind;

use crate::kit::*;

const OLD: &str = "the-old-secret-which-has-at-least-32-bytes";
const NEW: &str = "the-new-secret-which-has-at-least-32-bytes";

/// Returns a secret file with these secrets, given by their names in the file.
fn secret_file(secrets: &[(&str, &str)]) -> String {
    let mut text = format!("hash_key = '{}'\n", "ab".repeat(32));
    for (name, secret) in secrets {
        text += &format!("{name} = '{secret}'\n");
    }
    text
}

/// A gateway with its own secret file.
struct Member {
    process: Process,
    files: tempfile::TempDir,
}

impl Member {
    async fn start(worker: &FakeWorker, name: &str, mesh: &Mesh, secret_file: &str) -> Self {
        let files = tempfile::tempdir().expect("a directory");
        let path = files.path().join("mesh.secret");
        write_private(&path, secret_file).unwrap();

        let setting = format!("mesh.secret_file = {path:?}");
        let process = Process::start(worker, &[&mesh.add_member(name), &setting]).await;
        Self { process, files }
    }

    fn write(&self, secret_file: &str) {
        write_private(&self.files.path().join("mesh.secret"), secret_file).unwrap();
    }

    /// Returns the number of secrets and the number of gateways for each group that `covey status` shows.
    fn groups(&self) -> Vec<(usize, usize)> {
        let groups = report(&self.process).1.rollout.secrets;
        let sizes =
            |(secrets, names): (String, Vec<String>)| (secrets.split(' ').count(), names.len());
        groups.into_iter().map(sizes).collect()
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&status(&self.process.admin, &[]).stdout).into_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_closes_no_link_and_a_revocation_does() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let original = secret_file(&[("secret", OLD)]);
    let one = Member::start(&worker, "one", &mesh, &original).await;
    let two = Member::start(&worker, "two", &mesh, &original).await;
    let leaked = Member::start(&worker, "leaked", &mesh, &original).await;
    until("all have the old secret", || one.groups() == [(1, 3)]).await;
    assert!(one.text().contains(": all 3 gateways"), "{}", one.text());
    for member in [&one, &two, &leaked] {
        member.write(&secret_file(&[("secret", OLD), ("next_secret", NEW)]));
    }
    until("all accept the new one", || one.groups() == [(2, 3)]).await;
    for member in [&one, &two] {
        member.write(&secret_file(&[("secret", NEW), ("previous_secret", OLD)]));
    }
    let is_shown = |line: &str| line.contains(", also accepted ") && line.ends_with(": one, two");
    until("two present it", || one.text().lines().any(is_shown)).await;
    until("there is no incident", || has_converged(&one.process, 2)).await;
    for member in [&one, &two] {
        member.write(&secret_file(&[("secret", NEW)]));
    }
    until("the old secret is refused", || {
        has_incident(&one.process, IncidentKind::Refused)
    })
    .await;
    let peers = report(&one.process).1.status.peers;
    assert!(
        peers.iter().all(|peer| peer.linked == (peer.name == "two")),
        "{peers:?}"
    );
    let log = one.process.stop().await;
    let is_lost = |line: &str| {
        line.contains("link down") && line.contains("two") && !line.contains("duplicate")
    };
    assert!(
        log.contains("secret is no longer accepted") && !log.lines().any(is_lost),
        "{log}"
    );
    assert!(!log.contains(OLD) && !log.contains(NEW));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_file_is_an_incident_and_the_secrets_stay() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Member::start(&worker, "one", &mesh, OLD).await;
    one.write("short");
    until("it is reported", || {
        has_incident(&one.process, IncidentKind::SecretFiles)
    })
    .await;
    assert!(one.text().contains("at least 32"), "{}", one.text());
    let two = Member::start(&worker, "two", &mesh, OLD).await;
    until("the old secret still admits a gateway", || {
        two.groups() == [(1, 2)]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overwriting_a_bare_secret_is_an_incident_but_rotating_it_keeps_the_hash_key() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Member::start(&worker, "one", &mesh, OLD).await;
    one.write(NEW);
    until("the remedy is named", || {
        one.text().contains("`covey rotate-secret`")
    })
    .await;

    one.write(OLD);
    for step in ["accept", "present", "revoke"] {
        let (code, _, error) =
            output_of(covey(&["rotate-secret", step]).current_dir(one.files.path()));
        assert_eq!(code, Some(0), "{error}");
    }
    let rotated = fs::read_to_string(one.files.path().join("mesh.secret")).unwrap();
    assert!(!rotated.contains(OLD));

    let two = Member::start(&worker, "two", &mesh, &rotated).await;
    until("the file has the key in use", || two.groups() == [(1, 2)]).await;
}

#[test]
fn the_command_keeps_links_and_permissions_and_changes_nothing_if_it_fails() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    let link = dir.path().join("link");
    write_private(&file, OLD).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o440)).unwrap();
    symlink("file", &link).unwrap();
    let rotate = |step| output_of(covey(&["rotate-secret", step, "link"]).current_dir(dir.path()));

    let (code, _, error) = rotate("present");
    assert!(
        code == Some(2) && error.contains("`accept` first"),
        "{error}"
    );
    assert_eq!(fs::read_to_string(&file).unwrap(), OLD);

    let (code, text, _) = rotate("accept");
    assert!(code == Some(0) && !text.contains(OLD), "{text}");
    assert!(link.is_symlink() && fs::read_to_string(&file).unwrap().contains("next_secret"));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o440);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
}
