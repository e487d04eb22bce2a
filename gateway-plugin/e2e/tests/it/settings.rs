//! Settings that operators write by habit.

use crate::kit::*;

/// Runs `covey gateway --check`. Returns the message of a rejection.
fn check(url: &str, settings: &[&str]) -> Result<(), String> {
    let dir = tempfile::tempdir().unwrap();
    crate::kit::settings("gateway", &[url.to_owned()])
        .with(settings)
        .write(dir.path())
        .unwrap();
    let file = dir.path().join("covey.toml");
    let output = covey(&["gateway", "--check"])
        .arg(file)
        .output()
        .expect("it runs");
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

#[test]
fn common_forms_of_durations_and_sizes_are_accepted() {
    for setting in [
        "limits.drain_delay = '0s'",
        "limits.drain_timeout = '1h30m'",
        "limits.body_memory = '1GB'",
    ] {
        assert_eq!(check("http://127.0.0.1:1", &[setting]), Ok(()), "{setting}");
    }
}

#[tokio::test]
async fn a_worker_url_that_ends_in_v1_works_or_is_explained() {
    let engine = FakeWorker::serving("a").await;
    let url = format!("{}/v1", engine.url());
    if let Err(message) = check(&url, &[]) {
        assert!(message.replace(&url, "").contains("/v1"), "{message}");
        return;
    }
    let gateway = gateway_at(&[url], &[NO_MODELS]).await;
    until_described(&engine).await;
    gateway.ready().await;
    worker_of(&gateway, &chat("a", 0, 200)).await;
    let request = engine
        .requests()
        .into_iter()
        .find(|request| request.head.starts_with("POST"));
    let head = request.expect("a request").head;
    assert!(head.starts_with("POST /v1/chat/completions "), "{head}");
}
