//! Faults between one gateway process and a worker: blocked probes, lost requests and unreachable hosts.

use std::time::Duration;

use covey_router::probes::{PING_TIMEOUT, SILENCE_CHECK_DELAY};
use futures_util::future::join_all;

use crate::kit::*;

const UP: &str = "covey_worker_up";

#[tokio::test]
async fn a_lost_request_stalls_the_worker_only_for_its_own_gateway() {
    let engine = FakeWorker::serving("a").await;
    engine.state().is_generating = false;
    engine.state().response = Some(vec![Step::Await]);
    let mesh = Mesh::new().unwrap();
    let settings =
        Process::settings("gateway", &[engine.url()]).with(&[NO_MODELS, FAST_PROBES, EARLY_HEAD]);
    let gateways = Process::members(&mesh, 3, &settings).await;

    let _lost = gateways[0].chat(&streamed(chat("a", 0, 2_000))).await;
    until_metric(&gateways[0], UP, &[], 0.0).await;
    until_probed(&engine, "/metrics", 40).await;
    // The stall lasts, so a gateway that had adopted it would never show the worker as up.
    for gateway in &gateways[1..] {
        until_metric(gateway, UP, &[], 1.0).await;
    }

    // Once the engine itself reports a request without progress, the stall is a fact for all gateways.
    engine.state().running = 1;
    for gateway in &gateways {
        until_metric(gateway, UP, &[], 0.0).await;
    }
}

/// Starts a gateway, and waits until one of the engines holds an unanswered request. Returns the gateway, that engine,
/// and the pending status of the request. The other engines stay in `engines`, and respond normally.
async fn hold_request(
    engines: &mut Vec<FakeWorker>,
) -> (Process, FakeWorker, tokio::task::JoinHandle<u16>) {
    for engine in &*engines {
        engine.state().response = Some(vec![Step::Await, chat_json("late")]);
    }
    // The stall timeout follows from this interval, and must not end within a test.
    let gateway = Process::at(&urls(engines), &[NO_MODELS, "limits.probe_interval = '1h'"]).await;
    let status = tokio::spawn(status_of(
        gateway
            .post("/v1/chat/completions")
            .json(&chat("a", 0, 200)),
    ));

    until("an engine has the request", || {
        accepted(engines).contains(&1)
    })
    .await;
    let index = accepted(engines).iter().position(|count| *count == 1);
    let holder = engines.remove(index.expect("a holder"));
    for engine in &*engines {
        engine.state().response = None;
    }
    (gateway, holder, status)
}

#[tokio::test]
async fn a_request_leaves_a_frozen_worker_early_only_if_another_can_take_it() {
    let mut pair = FakeWorker::fleet(&["a", "a"]).await;
    let mut single = FakeWorker::fleet(&["a"]).await;
    let (_gateway, frozen, retried) = hold_request(&mut pair).await;
    let (_other_gateway, only_worker, patient) = hold_request(&mut single).await;

    // The lone worker freezes first, so its request would be the first to reach any common timeout.
    only_worker.state().is_stopped = true;
    until_probed(&frozen, "/health", 3).await;
    frozen.state().is_stopped = true;

    assert_eq!(retried.await.unwrap(), 200);
    assert_eq!(accepted(&pair), [1]);
    until("the first attempt is cancelled", || frozen.hangups() >= 1).await;

    only_worker.release(1);
    assert_eq!(patient.await.unwrap(), 200);
}

#[tokio::test]
async fn a_request_stays_on_a_worker_that_is_slow_or_draining() {
    type Change = fn(FakeWorker) -> Option<FakeWorker>;
    let has_slow_health_checks: Change = |engine| {
        engine.state().health_delay = Duration::from_secs(60);
        engine.state().is_generating = false;
        Some(engine)
    };
    let fails_health_checks: Change = |engine| {
        engine.state().health = 503;
        Some(engine)
    };
    let closes_its_port: Change = |_| None;

    let case = async |change: Change| {
        let mut engines = FakeWorker::fleet(&["a", "a"]).await;
        let (gateway, holder, status) = hold_request(&mut engines).await;
        let _holder = change(holder);
        until_metric(&gateway, UP, &[], 1.0).await;

        // By now, a request at an unreachable worker would have been hedged.
        let_run(SILENCE_CHECK_DELAY + 2 * PING_TIMEOUT).await;
        assert!(!status.is_finished());
        assert_eq!(accepted(&engines), [0]);
    };
    join_all([has_slow_health_checks, fails_health_checks, closes_its_port].map(case)).await;
}

/// Gateways share probes only if they use the same URL and key, so the proxy tells them apart through `/proc`.
#[cfg(target_os = "linux")]
mod slow {
    use std::fs;
    use std::sync::{Arc, Mutex};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const OWNED: &str = "covey_worker_owned";
    const INCIDENT: &str = "covey_incident_active";
    const BLOCKED: &[(&str, &str)] = &[("kind", "probes_blocked")];

    /// Makes the proxy answer one process's requests for paths with this prefix.
    #[derive(Clone, Copy)]
    struct Rule {
        pid: i32,
        prefix: &'static str,
        status: u16,
    }

    async fn start_proxy(engine: &FakeWorker, rule: Arc<Mutex<Option<Rule>>>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let target = engine.url().replace("http://", "");
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, target.clone(), *rule.lock().unwrap()));
            }
        });
        url
    }

    async fn forward(
        mut client: TcpStream,
        target: String,
        rule: Option<Rule>,
    ) -> std::io::Result<()> {
        let mut head = Vec::with_capacity(4_096);
        client.read_buf(&mut head).await?;

        // Reading the kernel's socket table is slow on a busy machine, and must not stall the other connections.
        let port = client.peer_addr()?.port();
        if let Some(rule) = rule
            && head.starts_with(format!("GET {}", rule.prefix).as_bytes())
            && tokio::task::spawn_blocking(move || has_socket(rule.pid, port)).await?
        {
            let response = format!(
                "HTTP/1.1 {} Proxy\r\ncontent-type: text/html\r\n\r\n<html>",
                rule.status
            );
            return client.write_all(response.as_bytes()).await;
        }

        let mut engine = TcpStream::connect(target).await?;
        engine.write_all(&head).await?;
        copy_bidirectional(&mut client, &mut engine).await.map(drop)
    }

    /// Returns whether a process has a TCP socket with this local port.
    fn has_socket(pid: i32, port: u16) -> bool {
        let address = format!(": 0100007F:{port:04X} ");
        let table = fs::read_to_string("/proc/net/tcp").unwrap();
        let sockets: Vec<std::path::PathBuf> = table
            .lines()
            .filter(|line| line.contains(&address))
            .filter_map(|line| line.split_whitespace().nth(9))
            .map(|inode| format!("socket:[{inode}]").into())
            .collect();

        let Ok(files) = fs::read_dir(format!("/proc/{pid}/fd")) else {
            return false;
        };
        files
            .flatten()
            .any(|file| fs::read_link(file.path()).is_ok_and(|target| sockets.contains(&target)))
    }

    /// Waits until the election has settled, and returns the index of one of the two owners. While gateways join, one
    /// can own the worker only briefly.
    async fn settled_owner(gateways: &[Process], engine: &FakeWorker) -> usize {
        let owned = async || join_all(gateways.iter().map(|gateway| gateway.metric(OWNED))).await;
        let read_twice = async || {
            let before = owned().await;
            until_probed(engine, "/metrics", 10).await;
            (before, owned().await)
        };
        let (owned, _) = until_read("two lasting owners", read_twice, |(before, after)| {
            before == after && after.iter().sum::<f64>() == 2.0
        })
        .await;

        owned.iter().position(|count| *count == 1.0).unwrap()
    }

    #[tokio::test]
    async fn an_owner_that_a_proxy_turns_away_yields_and_shows_an_incident() {
        let case = async |(prefix, status)| {
            let engine = FakeWorker::serving("a").await;
            let rule = Arc::default();
            let url = start_proxy(&engine, Arc::clone(&rule)).await;
            let mesh = Mesh::new().unwrap();
            let intervals = "limits.health_interval = '500ms'\nlimits.probe_interval = '500ms'";
            let settings = Process::settings("gateway", &[url]).with(&[NO_MODELS, intervals]);
            let mut gateways = Process::members(&mesh, 3, &settings).await;

            let blocked = gateways.remove(settled_owner(&gateways, &engine).await);
            let pid = blocked.child.pid().as_raw_nonzero().get();
            *rule.lock().unwrap() = Some(Rule {
                pid,
                prefix,
                status,
            });
            until_metric(&blocked, INCIDENT, BLOCKED, 1.0).await;
            until_metric(&blocked, OWNED, &[], 0.0).await;

            // On a busy machine, the proxy can make anyone's probes time out. The router's tests in `failed_reads` show
            // that the blocked owner never misleads the others, even for a moment.
            for gateway in &gateways {
                until_metric(gateway, OWNED, &[], 1.0).await;
                until_metric(gateway, UP, &[], 1.0).await;

                let models = async || text_of(client().get(gateway.url("/v1/models"))).await.1;
                until_read("the model", models, |list| list.contains(r#""id":"a""#)).await;
                assert_eq!(gateway.chat(&chat("a", 0, 200)).await.status(), 200);
            }

            *rule.lock().unwrap() = None;
            until_metric(&blocked, OWNED, &[], 1.0).await;
            until_metric(&blocked, UP, &[], 1.0).await;
        };
        join_all([("/", 403), ("/metrics", 404), ("/v1/models", 200)].map(case)).await;
    }
}
