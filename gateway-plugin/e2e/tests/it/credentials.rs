//! Credential files that change while a gateway runs. `rotation.rs` covers the mesh's secret file.

use std::path::PathBuf;

use covey_status::IncidentKind;
use serde_json::Value;

use crate::kit::*;

const OLD: &str = "old-0123456789abcdef";
const NEW: &str = "new-0123456789abcdef";
const OTHER: &str = "other-0123456789abcdef";

/// The files of tenant a, of tenant b, and of one more credential.
struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        for (name, key) in [("a", OLD), ("b", OTHER), ("extra", OLD)] {
            files.write(name, key);
        }
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        replace_file(&self.path(name), text);
    }

    fn keys(&self, settings_of_a: &str) -> String {
        let [a, b] = ["a", "b"].map(|name| self.path(name));
        format!(
            "keys = [{{ name = 'a', file = {a:?}{settings_of_a} }}, {{ name = 'b', file = {b:?} }}]"
        )
    }
}

async fn ask(gateway: &Process, key: &str) -> u16 {
    status_of(
        gateway
            .post(CHAT)
            .bearer_auth(key)
            .json(&chat_body("hi", false)),
    )
    .await
}

async fn until_status(gateway: &Process, key: &str, status: u16) {
    until_read(key, async || ask(gateway, key).await, |got| *got == status).await;
}

/// Sends a request, and returns the cache salt that the worker got.
async fn salt(gateway: &Process, key: &str, worker: &FakeWorker) -> String {
    until_status(gateway, key, 200).await;
    let body: Value = serde_json::from_slice(&worker.requests().last().unwrap().body).unwrap();
    body["cache_salt"].as_str().expect("a salt").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_keeps_its_salt_through_a_rotation() {
    let worker = FakeWorker::serving(MODEL).await;
    let files = Files::new();
    let gateway = Process::start(&worker, &[&files.keys("")]).await;
    let original = salt(&gateway, OLD, &worker).await;
    assert_ne!(salt(&gateway, OTHER, &worker).await, original);

    files.write("a", &format!("{OLD}\n{NEW}\n"));
    assert_eq!(salt(&gateway, NEW, &worker).await, original);
    assert_eq!(salt(&gateway, OLD, &worker).await, original);

    files.write("a", &format!("revoked {OLD}\n{NEW}\n"));
    until_status(&gateway, OLD, 401).await;
    assert_eq!(salt(&gateway, NEW, &worker).await, original);

    let started_later = Process::start(&worker, &[&files.keys("")]).await;
    assert_eq!(salt(&started_later, NEW, &worker).await, original);

    // Whoever has a leaked key can compute its salt, so deleting the key replaces the salt.
    files.write("a", NEW);
    let read = async || salt(&gateway, NEW, &worker).await;
    until_read("a new salt", read, |salt| *salt != original).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keys_of_a_tenant_share_its_quota() {
    let worker = FakeWorker::serving(MODEL).await;
    let files = Files::new();
    files.write("a", &format!("{OLD}\n{NEW}"));
    let gateway = Process::start(&worker, &[&files.keys(", requests_per_minute = 1")]).await;
    assert_eq!(
        [ask(&gateway, OLD).await, ask(&gateway, NEW).await],
        [200, 429]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_keeps_its_keys_and_blocks_no_revocation() {
    let worker = FakeWorker::serving(MODEL).await;
    let files = Files::new();
    let gateway = Process::start(&worker, &[&files.keys("")]).await;

    files.write("a", "damaged");
    files.write("b", "");
    until_status(&gateway, OTHER, 401).await;
    until("the incident", || {
        has_incident(&gateway, IncidentKind::SecretFiles)
    })
    .await;
    assert_eq!(ask(&gateway, OLD).await, 200);

    // Neither polling nor a reload turns half a key into a valid one.
    files.write("a", &format!("{OLD}\n{NEW}"));
    files.write("b", OTHER);
    until_status(&gateway, NEW, 200).await;
    let half = &NEW[..NEW.len() - 1];
    files.write("a", &format!("{OLD}\n{half}"));
    assert_eq!(status_of(gateway.admin_post("/reload")).await, 422);
    assert_eq!(ask(&gateway, half).await, 401);
    files.write("b", "");

    // A gateway whose keys have all been revoked must not take that for authentication being off.
    files.write("a", "");
    until_status(&gateway, OLD, 401).await;

    files.write("a", NEW);
    files.write("b", OTHER);
    until_status(&gateway, NEW, 200).await;
    until("the incident ends", || {
        !has_incident(&gateway, IncidentKind::SecretFiles)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_worker_key_is_used_but_an_edited_configuration_waits_for_its_reload() {
    for setting in ["engines.api_key_file", "w0.api_key_file"] {
        let worker = FakeWorker::serving(MODEL).await;
        let files = Files::new();
        let gateway = Process::start(
            &worker,
            &[&format!("{setting} = {:?}", files.path("extra"))],
        )
        .await;

        std::fs::write(gateway.child.path("covey.toml"), files.keys("")).unwrap();
        files.write("extra", NEW);
        let presented = async || {
            gateway.ask("hi").await;
            worker
                .requests()
                .last()
                .unwrap()
                .header("authorization")
                .map(str::to_owned)
        };
        until_read(setting, presented, |header| {
            *header == Some(format!("Bearer {NEW}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_tokens_overlap() {
    let worker = FakeWorker::serving(MODEL).await;
    let files = Files::new();
    let gateway = Process::start(
        &worker,
        &[&format!("admin.token_file = {:?}", files.path("extra"))],
    )
    .await;
    let forget = async |token| {
        let request = gateway.admin_post("/workers/forget").bearer_auth(token);
        status_of(request.json(&serde_json::json!({"worker": "w0"}))).await
    };

    for (text, expected) in [
        (format!("{NEW}\n{OLD}"), [202, 202]),
        (NEW.to_owned(), [401, 202]),
    ] {
        files.write("extra", &text);
        until_read(
            &text,
            async || [forget(OLD).await, forget(NEW).await],
            |got| *got == expected,
        )
        .await;
    }
}
