//! The limits and models of API keys, with gateway processes in one mesh (I16).

use std::time::{Duration, Instant};

use covey_status::IncidentKind;
use serde_json::json;

use crate::kit::*;

/// Keys that are named by their numbers.
pub(crate) struct Keys {
    pub(crate) setting: String,
    pub(crate) dir: tempfile::TempDir,
}

pub(crate) fn secret_text(nth: usize) -> String {
    format!("key-of-team-{nth}-0123456789")
}

pub(crate) fn keys(settings: &[&str]) -> Keys {
    let dir = tempfile::tempdir().unwrap();
    let entry = |(nth, settings)| {
        let file = dir.path().join(format!("{nth}"));
        std::fs::write(&file, secret_text(nth)).unwrap();
        format!("{{ name = 'k{nth}', file = {file:?}, {settings} }}")
    };
    let entries: Vec<_> = settings.iter().enumerate().map(entry).collect();
    Keys {
        setting: format!("keys = [{}]", entries.join(", ")),
        dir,
    }
}

fn ask(gateway: &Api, key: usize) -> reqwest::RequestBuilder {
    gateway
        .post(CHAT)
        .bearer_auth(secret_text(key))
        .body(chat_body("x", false).to_string())
}

fn list(gateway: &Api, key: usize, path: &str) -> reqwest::RequestBuilder {
    client()
        .get(gateway.url(path))
        .bearer_auth(secret_text(key))
}

/// Returns a response whose usage has these tokens.
fn answer(tokens: u64) -> Step {
    reply("200 OK", "application/json", 
        &json!({"choices": [{"message": {"content": "hi"}}], "usage": {"prompt_tokens": 10, "completion_tokens": tokens - 10}}).to_string(),
    )
}

async fn start(mesh: &Mesh, worker: &FakeWorker, keys: &Keys, count: usize) -> Vec<Process> {
    let mut all = Vec::new();
    for nth in 0..count {
        all.push(
            Process::start(
                worker,
                &[&mesh.add_member(&format!("gw{nth}")), &keys.setting],
            )
            .await,
        );
    }
    until_converged(&Vec::from_iter(&all)).await;
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn reported_tokens_count_at_all_gateways_and_after_a_restart() {
    let (mesh, keys) = (
        Mesh::new().unwrap(),
        keys(&[
            "tokens_per_minute = 1000, requests_per_minute = 60000",
            "weight = 2.5",
        ]),
    );
    let worker = FakeWorker::start(|_| vec![answer(30_000)]).await;
    let mut gateways = start(&mesh, &worker, &keys, 2).await;
    let first = response_of(ask(&gateways[1], 0)).await;
    assert_eq!(
        ["x-ratelimit-limit-tokens", "x-ratelimit-limit-requests"].map(|it| header(&first, it)),
        ["1000", "60000"]
    );
    first.bytes().await.unwrap();
    let until_refused = async |gateway: &Process| {
        // A list of models costs no tokens.
        let read = async || {
            header(
                &response_of(list(gateway, 0, "/v1/models")).await,
                "x-ratelimit-remaining-tokens",
            )
            .to_owned()
        };
        until_read("the key has no tokens left", read, |it| it == "0").await;
        let refused = response_of(ask(gateway, 0)).await;
        assert!(
            header(&refused, "retry-after") == "120"
                && header(&refused, "x-ratelimit-reset-tokens").starts_with('2')
        );
        let (status, error) = error_of(refused).await;
        assert!(
            status == 429
                && error["message"]
                    .as_str()
                    .unwrap()
                    .contains("1000 tokens per minute"),
            "{error}"
        );
    };
    until_refused(&gateways[0]).await;
    gateways.remove(1).signal(Signal::KILL);
    // The running gateway would reread a shared file.
    let (shared, own) = (keys.dir.path().join("1"), keys.dir.path().join("own"));
    std::fs::write(&own, secret_text(9)).unwrap();
    let setting = keys
        .setting
        .replace(shared.to_str().unwrap(), own.to_str().unwrap());
    let restarted = Process::start(&worker, &[&mesh.add_member("gw1"), &setting]).await;
    until_refused(&restarted).await;
    until("the replaced key is named", || {
        has_incident(&restarted, IncidentKind::SettingsDiffer)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_uses_and_lists_only_its_models() {
    let (workers, keys) = (
        FakeWorker::fleet(&["hidden", "open"]).await,
        keys(&["models = ['nick']", "weight = 1"]),
    );
    let gateway = gateway_for(
        &workers,
        &[
            &keys.setting,
            "aliases = { nick = 'open', cover = 'hidden' }",
        ],
    )
    .await;
    for (key, body, status) in [
        (0, json!({"model": "open"}), 200),
        (0, json!({"model": "nick"}), 200),
        (1, json!({"model": "hidden"}), 200),
        (0, json!({"model": "hidden"}), 404),
        (0, json!({"model": "cover"}), 404),
        (0, json!({"model": "none"}), 404),
        (0, json!({}), 404),
        (0, json!({"model": "open", "lora_path": "other"}), 404),
    ] {
        let (got, text) = text_of(
            gateway
                .post(CHAT)
                .bearer_auth(secret_text(key))
                .body(body.to_string()),
        )
        .await;
        assert!(
            got == status && (key == 1 || !text.contains("hidden")),
            "{body}: {got} {text}"
        );
    }
    let (_, listed) = text_of(list(&gateway, 0, "/v1/models")).await;
    assert_eq!(
        ["open", "nick", "hidden", "cover"].map(|it| listed.contains(it)),
        [true, true, false, false]
    );
    assert_eq!(
        status_of(list(&gateway, 0, "/v1/models/hidden").body(r#"{"model":"open"}"#)).await,
        404
    );
    let part =
        |name| format!("--b\r\nContent-Disposition: form-data; name=\"model\"\r\n\r\n{name}\r\n");
    let form = gateway
        .post("/v1/audio/transcriptions")
        .bearer_auth(secret_text(0))
        .body(part("open") + &part("hidden") + "--b--");
    assert_eq!(status_of(form).await, 400);
}

/// Sends `count` requests of a key to the gateways in turn. Returns for each whether it was served.
async fn offer(gateways: &[Process], key: usize, count: u32, pause: Duration) -> Vec<bool> {
    let (start, mut sent) = (Instant::now(), Vec::new());
    for (nth, gateway) in (0..count).zip(gateways.iter().cycle()) {
        pace_until(start + pause * nth).await;
        sent.push(tokio::spawn(status_of(ask(gateway, key))));
    }
    futures_util::future::join_all(sent)
        .await
        .into_iter()
        .map(|status| status.unwrap() == 200)
        .collect()
}

/// The rates depend on the machine, so only `make check-limits` measures them.
#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::print_stdout, reason = "the check shows its rates")]
async fn a_key_that_offers_three_times_its_limit_gets_the_limit() {
    // Each of the first limits allows five requests per second.
    let limits = [
        "requests_per_minute = 300",
        "tokens_per_minute = 300000",
        "max_requests = 15",
    ];
    let keys = keys(
        &[
            &limits[..],
            &limits,
            &["requests_per_minute = 10", "max_requests = 5"],
        ]
        .concat(),
    );
    let worker =
        FakeWorker::start(|_| vec![Step::Pause(Duration::from_secs(3)), answer(1_000)]).await;
    let served = |results: &[bool]| results.iter().filter(|it| **it).count();
    for &count in if is_full() { &[1, 4, 16][..] } else { &[1] } {
        let mesh = Mesh::new().unwrap();
        let gateways = start(&mesh, &worker, &keys, count).await;
        for (key, limit) in [(6, 10), (7, 5)] {
            let start = Instant::now();
            let passed = served(&offer(&gateways, key, 40, Duration::from_millis(50)).await);
            println!("{count} gateways, limit {limit}: {passed} of 40 requests");
            // On a slow machine, responses of 3 s end while requests still arrive.
            let rounds = if is_full() {
                1
            } else {
                start.elapsed().as_secs() as usize / 3
            };
            assert!((limit..=limit * rounds + 1).contains(&passed));
        }
        let of_key = |key| {
            offer(
                &gateways[..if key < 3 { 1 } else { count }],
                key,
                1_500,
                Duration::from_secs(1) / 15,
            )
        };
        for (key, results) in
            futures_util::future::join_all((0..6).filter(|_| is_full()).map(of_key))
                .await
                .iter()
                .enumerate()
        {
            let ratio = served(&results[900..]) as f64 / 200.0;
            println!(
                "{count} gateways, {}, at {}: {ratio:.2} times the limit",
                limits[key % 3],
                ["one", "all"][key / 3]
            );
            assert!((0.9..=1.1).contains(&ratio));
        }
    }
}
