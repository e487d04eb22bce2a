//! The example of the library, `examples/proxy.rs`, in one mesh with the `covey` binary.

use std::net::{TcpListener, UdpSocket};

use serde_json::Value;

use crate::fake::{FakeWorker, chat_json, chat_stream, until};
use crate::gateway::{chat_body, client, secret};
use crate::process::Process;
use crate::proxy;

/// Sends a chat request and returns the response.
async fn chat(address: &str, body: &Value) -> reqwest::Response {
    let url = format!("http://{address}/v1/chat/completions");
    let response = client()
        .post(url)
        .body(body.to_string())
        .send()
        .await
        .expect("it answers");
    assert_eq!(response.status(), 200);
    response
}

/// Returns how often each worker received a body that contains `text`.
fn received(workers: &[&FakeWorker], text: &str) -> Vec<usize> {
    let has_text = |body: &[u8]| String::from_utf8_lossy(body).contains(text);
    let count = |worker: &&FakeWorker| {
        worker
            .requests()
            .iter()
            .filter(|request| has_text(&request.body))
            .count()
    };
    workers.iter().map(count).collect()
}

fn report(gateway: &Process) -> Value {
    let output = crate::process::status(&gateway.admin, &["--json"]);
    serde_json::from_slice::<Value>(&output.stdout).expect("JSON")["status"].take()
}

/// Returns the number of blocks that are placed at workers.
fn blocks(gateway: &Process) -> u64 {
    report(gateway)["blocks"].as_u64().expect("a number")
}

/// Returns whether the example has the same coverage.
fn is_converged(gateway: &Process) -> bool {
    let status = report(gateway);
    let peer = &status["peers"][0];
    peer["name"] == "example" && peer["digest"].is_string() && peer["digest"] == status["digest"]
}

async fn scenario(example: &str, gateway: &Process, workers: &[&FakeWorker]) {
    let ready = format!("http://{example}/readyz");
    while !client()
        .get(&ready)
        .send()
        .await
        .is_ok_and(|response| response.status() == 200)
    {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    for (at, letter) in ["a", "b", "c", "d", "e", "f"].into_iter().enumerate() {
        let text = letter.repeat(3_000);
        // The second request goes through the other gateway and has to reach the worker of the first.
        let (first, second) = if at < 3 {
            (example, &*gateway.listen)
        } else {
            (&*gateway.listen, example)
        };
        let before = blocks(gateway);
        let body = chat(first, &chat_body(&text, at % 2 == 0))
            .await
            .text()
            .await
            .expect("a body");
        assert!(body.contains("hello"), "{body}");
        until("both gateways have the placement", || {
            blocks(gateway) > before && is_converged(gateway)
        })
        .await;
        chat(second, &chat_body(&text, false)).await;
        let mut counts = received(workers, &text);
        counts.sort_unstable();
        assert_eq!(counts, [0, 2], "{letter}: both requests reach one worker");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_example_shares_coverage_with_the_covey_binary() {
    let secret = secret();
    let path = secret.path.to_str().expect("a path");
    let script = |request: &crate::fake::Recorded| {
        let is_stream = String::from_utf8_lossy(&request.body).contains("\"stream\":true");
        if is_stream {
            chat_stream(&["hello"])
        } else {
            vec![chat_json("hello")]
        }
    };
    let workers = [
        FakeWorker::start(script).await,
        FakeWorker::start(script).await,
    ];
    let workers = [&workers[0], &workers[1]];
    let mesh = [
        "--mesh-name",
        "binary",
        "--mesh-secret-file",
        path,
        "--mesh-listen",
        "127.0.0.1:0",
        // As in the example, so that both use the same keyspace.
        crate::gateway::NO_MODELS,
    ];
    let gateway = Process::for_workers(&workers, &mesh);
    let seed = gateway
        .banner
        .split(" udp ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next())
        .expect("an address");
    let free =
        |address: std::io::Result<std::net::SocketAddr>| address.expect("a free port").to_string();
    // No other test uses this address, so that the port stays free until the example starts.
    let example = free(TcpListener::bind("127.0.3.2:0").and_then(|socket| socket.local_addr()));
    let udp = free(UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.local_addr()));
    let urls = format!("w0={},w1={}", workers[0].url(), workers[1].url());
    let args = [&example, &urls, "example", &udp, seed, path].map(str::to_owned);
    tokio::select! {
        ended = proxy::run(&args) => panic!("the example ended: {ended:?}"),
        () = scenario(&example, &gateway, &workers) => {}
    }
}
