//! The examples of the library, each in one mesh with the `covey` binary, and the admin port of an embedded member.

use std::io::{BufRead as _, BufReader, Write as _, pipe};

use covey::{Content, EngineMetrics, Failure, Prompt, Usage, WorkerId, WorkerSpec};
use covey_gateway::embedded::Embedded;
use hyper::{HeaderMap, StatusCode};
use serde_json::{Value, json};

use crate::kit::*;
use crate::{mesh_only, proxy};

/// Sends a chat request and returns the response.
async fn chat(address: &str, body: &Value) -> reqwest::Response {
    let url = format!("http://{address}/v1/chat/completions");
    let response = response_of(client().post(url).body(body.to_string())).await;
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
    let output = crate::kit::status(&gateway.admin, &["--json"]);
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
    peer["digest"].is_string() && peer["digest"] == status["digest"]
}

async fn scenario(example: &str, gateway: &Process, workers: &[&FakeWorker]) {
    let ready = format!("http://{example}/readyz");
    let read = async || client().get(&ready).send().await?.error_for_status();
    until_read("the example is ready", read, Result::is_ok)
        .await
        .unwrap();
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
    let mesh = Mesh::new().unwrap();
    let secret = mesh.secret_file();
    let path = secret.to_str().expect("a path");
    let script = |request: &Recorded| {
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
    // The example names no models either, so both use the same keyspace.
    let gateway = Process::for_workers(&workers, &[&mesh.add_member("binary"), NO_MODELS]).await;
    let seed = &*mesh.addresses()[0].to_string();
    let [example, udp] = [(); 2].map(|()| free_address().unwrap().to_string());
    let urls = format!("w0={},w1={}", workers[0].url(), workers[1].url());
    let args = [&example, &urls, "example", &udp, seed, path].map(str::to_owned);
    tokio::select! {
        ended = proxy::run(&args) => panic!("the example ended: {ended:?}"),
        () = scenario(&example, &gateway, &workers) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_only_the_mesh_and_the_covey_binary_find_each_others_token_ids() {
    let mesh = Mesh::new().unwrap();
    let engines = Served::fleet(2, |_| "--model=m".to_owned()).await;
    let urls: Vec<_> = engines.iter().map(|it| it.engine.url()).collect();
    let gateway = Process::at(&urls, &[&mesh.add_member("binary"), NO_MODELS]).await;
    let args = [
        mesh.addresses()[0].to_string(),
        mesh.secret_file().display().to_string(),
        "m".to_owned(),
        format!("w0={},w1={}", urls[0], urls[1]),
    ];
    let ((input, mut prompts), (answers, output)) = (pipe().unwrap(), pipe().unwrap());
    let example =
        std::thread::spawn(move || mesh_only::run(&args, BufReader::new(input), output).unwrap());
    let mut answers = BufReader::new(answers).lines();
    let mut send = async |token: u32, is_for_example: bool| {
        if is_for_example {
            writeln!(prompts, "{}", format!("{token} ").repeat(100)).unwrap();
            return answers.next().unwrap().unwrap();
        }
        let body = json!({"model": "m", "prompt": vec![token; 100], "max_tokens": 1});
        let response = response_of(gateway.post("/v1/completions").json(&body)).await;
        let answer = format!(
            "{} {}",
            header(&response, "x-covey-worker"),
            predicted(&response)
        );
        response.bytes().await.unwrap();
        answer
    };
    for token in 1..=6 {
        let starts_at_example = token > 3;
        let first = send(token, starts_at_example).await;
        let worker = first.strip_suffix(" 0").expect("a new prompt");
        until("both members have the placement", || {
            blocks(&gateway) == u64::from(token) * 6 && is_converged(&gateway)
        })
        .await;
        assert_eq!(
            send(token, !starts_at_example).await,
            format!("{worker} 96")
        );
    }
    drop(prompts);
    example.join().unwrap();
}

async fn start_embedded(settings: &str) -> Result<Embedded, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("admin_listen = '127.0.0.1:0'\n{settings}")).unwrap();
    Embedded::start(file.path())
        .await
        .map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_embedded_member_counts_a_request_at_the_worker_that_its_host_used() {
    let embedded = start_embedded("models = ['m']").await.unwrap();
    let member = embedded.member();
    let workers = ["a", "b", "c"].map(|name| WorkerId::new(name, 0).unwrap());
    member
        .set_workers(workers.clone().map(WorkerSpec::new).into())
        .unwrap();
    for worker in &workers {
        member.report_metrics(worker, EngineMetrics::default().with_cache_tokens(100_000));
    }
    until("the member is ready", || member.is_ready()).await;

    // The first worker refuses the request, and the host overrules the second choice.
    let request = || member.request(Prompt::tokens("m", &[5; 1_000]));
    let mut tracked = embedded.dispatch(request(), &HeaderMap::new(), Some("team-red"));
    let refusing = tracked.admit().await.unwrap();
    tracked.start(&refusing);
    assert!(tracked.retry(Failure::Status(503)));
    let overruled = tracked.admit().await.unwrap();
    let used = workers
        .iter()
        .find(|worker| ![&refusing, &overruled].contains(worker))
        .unwrap();

    tracked.start(used);
    tracked.responded(StatusCode::OK, &HeaderMap::new());
    tracked.with_lease(|lease| lease.generated(Content::Tokens(&[6])));
    tracked.with_lease(|lease| lease.set_usage(Usage::default(), 77));
    tracked.finish();
    drop(tracked);

    until("only that worker has the prompt", || {
        member
            .lookup(request())
            .holders
            .iter()
            .map(|holder| (&holder.worker, holder.pending_tokens))
            .eq([(used, 0)])
    })
    .await;
    let admin = Api::new(embedded.admin_address(), embedded.admin_address());
    assert_eq!(admin.metric("covey_model_output_tokens_total").await, 77.0);
    admin
        .until_page("/api/requests", |page| page.contains("team-red"))
        .await;
    embedded.stop().await;
}

#[tokio::test]
async fn an_embedded_member_refuses_the_settings_of_its_host() {
    let error = start_embedded("[[workers]]\nurl = 'http://127.0.0.1:1'")
        .await
        .err()
        .unwrap();
    assert!(
        error.starts_with("workers (--worker): has no effect"),
        "{error}"
    );
}
