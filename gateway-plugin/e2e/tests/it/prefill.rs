//! Prefill and decode at different workers: the requests that both get, and failures between them.

use std::time::Duration;

use serde_json::{Value, json};

use crate::kit::*;

/// The description of KV blocks, as vLLM's connector returns it. Its fields differ by version.
const PARAMS: &str =
    r#"{"do_remote_prefill":true,"remote_block_ids":[[1, 2]],"remote_port":5600,"new_field":1.50}"#;

/// A prefill worker of vLLM.
async fn prefiller() -> FakeWorker {
    let usage = r#"{"prompt_tokens": 900, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": 640}}"#;
    let body = format!(r#"{{"choices": [], "usage": {usage}, "kv_transfer_params": {PARAMS}}}"#);
    FakeWorker::start(move |_| vec![reply("200 OK", "application/json", &body)]).await
}

fn body(request: &Recorded) -> Value {
    serde_json::from_slice(&request.body).expect("JSON")
}

fn long(stream: bool) -> Value {
    chat_body(&"x".repeat(4_000), stream)
}

async fn start(workers: &[&FakeWorker], roles: &[&str], extra: &[&str]) -> TestGateway {
    let roles: Vec<String> = roles
        .iter()
        .enumerate()
        .map(|(nth, role)| format!("w{nth}.role = '{role}'"))
        .collect();
    let settings: Vec<&str> = roles
        .iter()
        .map(String::as_str)
        .chain(extra.iter().copied())
        .collect();
    let gateway = gateway(workers, &settings).await;
    gateway.ready().await;
    gateway
}

/// Returns the workers with coverage.
pub(crate) async fn holders(gateway: &TestGateway) -> Vec<String> {
    let state = gateway.json("/mesh/state").await;
    let rows = state["workers"].as_array().expect("workers");
    let held = rows.iter().filter(|row| {
        row["holders"]
            .as_array()
            .is_some_and(|holders| !holders.is_empty())
    });
    held.map(|row| row["name"].as_str().expect("a name").to_owned())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_decode_worker_gets_the_description_of_the_blocks_unchanged() {
    let (prefill, decode) = (
        prefiller().await,
        FakeWorker::start(|_| vec![chat_json("hi")]).await,
    );
    let gateway = start(&[&prefill, &decode], &["prefill", "decode"], &[]).await;
    let request = long(true).to_string();
    let post = gateway.post(CHAT).body(request.clone());
    let response = response_of(post).await;
    assert_eq!(
        (
            response.status().as_u16(),
            header(&response, "x-covey-worker")
        ),
        (200, "w1")
    );
    let first = body(&prefill.requests()[0]);
    assert_eq!(
        (&first["max_tokens"], &first["stream"]),
        (&json!(1), &json!(false))
    );
    assert_eq!(first["kv_transfer_params"]["do_remote_decode"], true);
    let expected = format!(
        "{},\"kv_transfer_params\":{PARAMS}}}",
        request.strip_suffix('}').expect("an object")
    );
    assert_eq!(
        String::from_utf8(decode.requests()[0].body.clone()).expect("text"),
        expected
    );
    drop(response.text().await);
    until("the prompt is placed", || {
        gateway.mesh().status().blocks > 0
    })
    .await;
    // The next turn finds the prefill worker, and never the decode worker.
    let next = gateway.chat(&long(false)).await;
    assert!(
        header(&next, "x-covey-predicted-tokens")
            .parse::<u64>()
            .expect("a number")
            > 800
    );
    assert_eq!(holders(&gateway).await, ["w0"]);
    // A short prompt is not worth a transfer.
    assert_eq!(gateway.chat(&chat_body("hello", false)).await.status(), 200);
    assert_eq!((prefill.requests().len(), decode.requests().len()), (2, 3));
    assert_eq!(
        gateway.running.gateway().counters().cached_tokens.get(),
        2 * 640,
        "as the prefill worker reports"
    );
}

/// Hazard: a prefill worker is lost while the decode worker receives the blocks. vLLM reports this as an error of the
/// request, or in the first event of a stream.
#[tokio::test(flavor = "multi_thread")]
async fn the_decode_worker_computes_the_prompt_if_the_transfer_fails() {
    let error = r#"{"error": {"message": "KV load failure", "type": "InternalServerError", "param": null, "code": 500}}"#;
    let prefill = prefiller().await;
    let decode = FakeWorker::start(move |request| {
        let request = body(request);
        match (
            request.get("kv_transfer_params").is_some(),
            request["stream"] == true,
        ) {
            (true, true) => vec![
                sse_head(),
                Step::Send(format!("data: {error}\n\n{DONE}").into()),
            ],
            (true, false) => vec![reply(
                "500 Internal Server Error",
                "application/json",
                error,
            )],
            (false, true) => chat_stream(&["a", "b"]),
            (false, false) => vec![chat_json("ab")],
        }
    })
    .await;
    let gateway = start(&[&prefill, &decode], &["prefill", "decode"], &[]).await;
    for stream in [true, false] {
        let response = gateway.chat(&long(stream)).await;
        assert_eq!(response.status(), 200);
        let text = response.text().await.expect("a body");
        let expected = if stream { delta("b") } else { "ab".to_owned() };
        assert!(
            !text.contains("error") && text.contains(&expected),
            "{text}"
        );
    }
    // Other responses of the worker are passed on, and it is not ejected because of the transfers.
    for _ in 0..10 {
        assert_eq!(gateway.chat(&long(true)).await.status(), 200);
    }

    // A request's errors are counted when it ends, which can be after the client has received the headers.
    let failed_transfers = || gateway.faults(covey_gateway::http::Fault::Transfer);
    until("every transfer is counted", || failed_transfers() == 12).await;

    // Without any prefill worker, nothing is transferred.
    prefill.set_script(|_| vec![reply("503 Service Unavailable", "text/plain", "")]);
    assert_eq!(gateway.chat(&long(true)).await.status(), 200);
    drop(prefill);
    assert_eq!(gateway.chat(&long(false)).await.status(), 200);
    assert_eq!(failed_transfers(), 12);
}

/// Hazard: a decode worker of SGLang waits for five minutes if its prefill worker fails.
#[tokio::test(flavor = "multi_thread")]
async fn both_workers_of_sglang_get_the_same_room_and_a_lost_prefill_worker_is_replaced() {
    let broken = FakeWorker::start(|_| vec![Step::Pause(Duration::from_millis(50))]).await;
    let prefill = FakeWorker::start(|_| vec![chat_json("a")]).await;
    let port = broken.address.port();
    let decode = FakeWorker::start(move |request| {
        // It waits for the blocks of the broken worker.
        let waits = body(request)["bootstrap_port"] == port;
        let wait = waits.then_some(Step::Pause(Duration::from_secs(60)));
        wait.into_iter().chain(chat_stream(&["a", "b"])).collect()
    })
    .await;
    let ports = [&broken, &prefill].map(|worker| worker.address.port());
    let ports = [
        format!("w0.bootstrap_port = {}", ports[0]),
        format!("w1.bootstrap_port = {}", ports[1]),
    ];
    let extra = ["engines.transfer = 'sglang'", &ports[0], &ports[1]];
    let gateway = start(
        &[&broken, &prefill, &decode],
        &["prefill", "prefill", "decode"],
        &extra,
    )
    .await;
    while broken.requests().is_empty() {
        // A short prompt needs a prefill worker, too.
        let response = gateway.chat(&chat_body("hello", true)).await;
        assert_eq!(response.status(), 200);
        assert!(response.text().await.expect("a body").contains(&delta("b")));
    }
    let last = |worker: &FakeWorker| worker.requests().pop().map(|request| body(&request));
    until("both get the same body", || last(&prefill) == last(&decode)).await;
    assert_eq!(
        last(&prefill).expect("a request")["bootstrap_host"],
        "127.0.0.1"
    );
    let rooms: Vec<_> = decode
        .requests()
        .iter()
        .map(|request| body(request)["bootstrap_room"].clone())
        .collect();
    assert!(
        rooms
            .iter()
            .enumerate()
            .all(|(at, room)| room.is_u64() && !rooms[..at].contains(room)),
        "{rooms:?}"
    );
}

/// Hazard: the error of a decode worker is charged to the only prefill worker, and no pair is left.
#[tokio::test(flavor = "multi_thread")]
async fn a_decode_worker_of_sglang_that_fails_while_the_prefill_worker_waits_is_replaced() {
    let prefill = FakeWorker::start(|_| vec![Step::Await]).await;
    let broken =
        FakeWorker::start(|_| vec![reply("500 Internal Server Error", "text/plain", "")]).await;
    let decode = FakeWorker::start(|_| vec![chat_json("a")]).await;
    let roles = ["prefill", "decode", "decode"];
    let gateway = start(
        &[&prefill, &broken, &decode],
        &roles,
        &["engines.transfer = 'sglang'"],
    )
    .await;
    while broken.requests().is_empty() {
        assert_eq!(gateway.chat(&chat_body("hello", false)).await.status(), 200);
    }
}

/// Hazard: the only decode worker is excluded, because it reports that a prefill worker does not respond.
#[tokio::test(flavor = "multi_thread")]
async fn a_prefill_worker_of_sglang_that_does_not_respond_is_replaced() {
    let stalled = FakeWorker::start(|_| vec![Step::Await]).await;
    let prefill = FakeWorker::start(|_| vec![chat_json("a")]).await;
    let decode = FakeWorker::start(|request| match body(request)["bootstrap_port"] == 1 {
        true => vec![reply("500 Internal Server Error", "text/plain", "")],
        false => vec![chat_json("a")],
    })
    .await;
    let extra = ["engines.transfer = 'sglang'", "w0.bootstrap_port = 1"];
    let gateway = start(
        &[&stalled, &prefill, &decode],
        &["prefill", "prefill", "decode"],
        &extra,
    )
    .await;
    while stalled.requests().is_empty() {
        assert_eq!(gateway.chat(&chat_body("hello", false)).await.status(), 200);
    }
}

/// Hazard: a decode worker of SGLang gets a request without a prefill worker, or with a host that the client names.
#[tokio::test(flavor = "multi_thread")]
async fn no_body_of_a_client_prevents_the_bootstrap_of_sglang() {
    let prefill = FakeWorker::start(|_| vec![chat_json("a")]).await;
    let decode = FakeWorker::start(|_| vec![chat_json("a")]).await;
    let gateway = start(
        &[&prefill, &decode],
        &["prefill", "decode"],
        &["engines.transfer = 'sglang'"],
    )
    .await;
    for (fields, kept) in [
        (r#""bootstrap_room":null"#, ""),
        (r#""user":"\ud83d""#, r#","user":"\ud83d""#),
        (r#""bootstrap_host":"other","bootstrap_room":7"#, ""),
    ] {
        let open = format!(r#"{{"prompt":"hello"{kept}"#);
        let post = gateway
            .post("/v1/completions")
            .body(format!(r#"{{"prompt":"hello",{fields}}}"#));
        assert_eq!(status_of(post).await, 200);
        let sent = decode.requests().pop().expect("a request").body;
        let text = String::from_utf8_lossy(&sent);
        assert!(
            text.starts_with(&format!(r#"{open},"bootstrap_host":"127.0.0.1","#)),
            "{text}"
        );
        until("both get the same body", || {
            prefill
                .requests()
                .iter()
                .any(|request| request.body == sent)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_parameters_of_a_client_do_not_replace_those_of_the_gateway() {
    let (prefill, decode) = (
        prefiller().await,
        FakeWorker::start(|_| vec![chat_json("hi")]).await,
    );
    let gateway = start(&[&prefill, &decode], &["prefill", "decode"], &[]).await;
    let mut request = long(false);
    request["kv_transfer_params"] = json!({"remote_host": "other"});
    assert_eq!(gateway.chat(&request).await.status(), 200);
    let params = |worker: &FakeWorker| body(&worker.requests()[0])["kv_transfer_params"].clone();
    assert_eq!(
        params(&decode),
        serde_json::from_str::<Value>(PARAMS).expect("JSON")
    );
    assert_eq!(params(&prefill)["remote_host"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_whose_prefill_or_decode_fails_in_another_zone_is_retried_at_home() {
    let answer = |_: &Recorded| vec![chat_json("hi")];
    let broken = |_: &Recorded| vec![reply("500 Internal Server Error", "text/plain", "broken")];

    for broken_role in ["prefill", "decode"] {
        let workers = [
            prefiller().await,
            FakeWorker::start(answer).await,
            prefiller().await,
            prefiller().await,
            FakeWorker::start(answer).await,
            FakeWorker::start(answer).await,
        ];
        let roles = [
            "prefill", "decode", "prefill", "prefill", "decode", "decode",
        ];
        let mut settings = "zone = 'eu'\nw0.slots = 1\n".to_owned();
        for (index, worker) in workers.iter().enumerate() {
            let zone = if index < 2 { "eu" } else { "us" };
            settings += &format!("w{index}.zone = '{zone}'\n");
            if zone == "us" && roles[index] == broken_role {
                worker.set_script(broken);
            }
        }
        let gateway = start(&workers.each_ref(), &roles, &[&settings]).await;

        // The local prefill worker holds a request, so the next one spills over.
        let prefilled = format!(r#"{{"choices": [], "kv_transfer_params": {PARAMS}}}"#);
        workers[0].set_script(move |_| {
            vec![Step::Await, reply("200 OK", "application/json", &prefilled)]
        });
        let send = |letter: &str| {
            let body = chat_body(&letter.repeat(4_000), false);
            tokio::spawn(response_of(gateway.post(CHAT).json(&body)))
        };
        let received = |range: std::ops::Range<usize>| -> usize {
            let workers = workers[range].iter();
            workers.map(|worker| worker.state().requests.len()).sum()
        };
        let held = send("a");
        until("the first prefill", || received(0..1) == 1).await;
        let spilled = send("b");
        until("a prefill abroad", || received(2..4) > 0).await;
        workers[0].release(2);

        for request in [held, spilled] {
            let response = request.await.unwrap();
            assert_eq!(response.status(), 200, "{broken_role}");
            assert_eq!(header(&response, "x-covey-worker"), "w1");
        }
    }
}
