//! Secret files that change while gateway processes run. `make check-upgrade` does the same under load.

use covey_status::IncidentKind;

use crate::kit::*;

const OLD: &str = "the old secret, which has at least 32 bytes";
const NEW: &str = "the new secret, which has at least 32 bytes";

/// A gateway with its own secret files.
struct Member {
    process: Process,
    files: tempfile::TempDir,
}

impl Member {
    async fn start(worker: &FakeWorker, name: &str, mesh: &Mesh, hash_key: Option<&str>) -> Self {
        let files = tempfile::tempdir().expect("a directory");
        let path = |name: &str| files.path().join(name);
        write_private(&path("secret"), OLD).unwrap();
        let mut extra = vec![
            mesh.add_member(name),
            format!("mesh.secret_file = {:?}", path("secret")),
            format!(
                "mesh.accepted_secret_files = {:?}",
                ["next", "previous"].map(path)
            ),
        ];

        if let Some(key) = hash_key {
            write_private(&path("key"), key).unwrap();
            extra.push(format!("mesh.hash_key_file = {:?}", path("key")));
        }
        let extra: Vec<&str> = extra.iter().map(String::as_str).collect();
        let process = Process::start(worker, &extra).await;
        Self { process, files }
    }

    fn write(&self, name: &str, text: &str) {
        write_private(&self.files.path().join(name), text).unwrap();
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
    let key = "ab".repeat(32);
    let one = Member::start(&worker, "one", &mesh, Some(&key)).await;
    let two = Member::start(&worker, "two", &mesh, Some(&key)).await;
    let leaked = Member::start(&worker, "leaked", &mesh, Some(&key)).await;
    until("all have the old secret", || one.groups() == [(1, 3)]).await;
    assert!(one.text().contains(": all 3 gateways"), "{}", one.text());
    for member in [&one, &two, &leaked] {
        member.write("next", NEW);
    }
    until("all accept the new one", || one.groups() == [(2, 3)]).await;
    for member in [&one, &two] {
        member.write("previous", OLD);
        member.write("secret", NEW);
    }
    let is_shown = |line: &str| line.contains(", also accepted ") && line.ends_with(": one, two");
    until("two present it", || one.text().lines().any(is_shown)).await;
    until("there is no incident", || has_converged(&one.process, 2)).await;
    for member in [&one, &two] {
        member.write("previous", "");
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
    let one = Member::start(&worker, "one", &mesh, None).await;
    one.write("secret", "short");
    until("it is reported", || {
        has_incident(&one.process, IncidentKind::SecretFiles)
    })
    .await;
    assert!(one.text().contains("has 5 bytes"), "{}", one.text());
    let two = Member::start(&worker, "two", &mesh, None).await;
    until("the old secret still admits a gateway", || {
        two.groups() == [(1, 2)]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_with_a_derived_hash_key_keeps_the_key_and_names_the_remedy() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Member::start(&worker, "one", &mesh, None).await;
    let secret = one.files.path().join("secret");
    let key = covey(&["hash-key", secret.to_str().expect("a path")]).output();
    let key = String::from_utf8(key.expect("it runs").stdout).expect("a text");
    one.write("previous", OLD);
    one.write("secret", NEW);
    until("the remedy is named", || {
        one.text().contains("Do not restart")
    })
    .await;
    assert!(one.text().contains("`covey hash-key "), "{}", one.text());
    let two = Member::start(&worker, "two", &mesh, Some(&key)).await;
    two.write("next", NEW);
    let is_linked = || {
        report(&two.process)
            .1
            .status
            .peers
            .iter()
            .any(|peer| peer.linked)
    };
    until("the printed key is the one in use", is_linked).await;
}
