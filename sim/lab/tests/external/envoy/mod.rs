//! The real Envoy with a picker, in both modes of the request body: `make check-envoy`. Not part of a plain `cargo test`, because it needs
//! the binary of Envoy.
//!
//! Not here: load and killed pickers (`covey-sim live envoy`).

mod mixed;

use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use crate::fake::{FakeWorker, chat_json, until};
use crate::gateway::{chat_body, client, picker_at};

/// The configuration in the documentation.
const CONFIGURATION: &str = include_str!("../../../../../gateway-plugin/docs/envoy.yaml");
const STREAMED: &str =
    "request_body_mode: FULL_DUPLEX_STREAMED\n                request_trailer_mode: SEND";

struct Envoy {
    process: Child,
    address: SocketAddr,
    _dir: tempfile::TempDir,
}

impl Drop for Envoy {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Envoy {
    /// Starts Envoy with up to two workers and one picker.
    async fn start(workers: &[SocketAddr], picker: SocketAddr, is_streamed: bool) -> Self {
        let address = TcpListener::bind("127.0.0.1:0")
            .and_then(|port| port.local_addr())
            .expect("a free port");
        let mut workers = workers.iter().copied().cycle();
        let mut text = String::new();
        for line in CONFIGURATION.lines() {
            let used = match line.rsplit('#').next().unwrap_or_default().trim() {
                "clients" => Some(address),
                "a worker" => workers.next(),
                "a picker" => Some(picker),
                _ => None,
            };
            // A cluster may contain an address several times.
            text += &match (used, line.split_once("socket_address")) {
                (Some(used), Some((start, rest))) => {
                    let end = rest.split_once('}').expect("an address").1;
                    format!(
                        "{start}socket_address: {{ address: {}, port_value: {} }}{end}\n",
                        used.ip(),
                        used.port()
                    )
                }
                _ => format!("{line}\n"),
            };
        }
        if is_streamed {
            text = text.replace("request_body_mode: BUFFERED", STREAMED);
        }
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("envoy.yaml");
        std::fs::write(&file, text).expect("written");
        let program = "envoy";
        let process = Command::new(program)
            .arg("-c")
            .arg(&file)
            .args(["--disable-hot-restart", "-l", "warn"])
            .spawn();
        let envoy = Self {
            process: process.expect("Envoy starts"),
            address,
            _dir: dir,
        };
        let started = Instant::now();
        while !client()
            .get(envoy.url("/health"))
            .send()
            .await
            .is_ok_and(|response| response.status() == 200)
        {
            assert!(
                started.elapsed() < Duration::from_secs(20),
                "Envoy is not ready"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        envoy
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_pass_unchanged_in_both_modes_and_fail_as_documented() {
    for is_streamed in [false, true] {
        let worker = FakeWorker::start(|_| vec![chat_json("hello")]).await;
        let picker = picker_at(&[worker.url()], &[]).await;
        picker.ready().await;
        let envoy = Envoy::start(&[worker.address], picker.running.listen(), is_streamed).await;
        let send = async |body: String| {
            let request = client().post(envoy.url("/v1/chat/completions")).body(body);
            request
                .send()
                .await
                .expect("Envoy answers")
                .status()
                .as_u16()
        };
        for length in [1_000, 4_000_000] {
            let body = chat_body(&"long ".repeat(length), false).to_string();
            assert_eq!(
                send(body.clone()).await,
                200,
                "{length} words, streamed: {is_streamed}"
            );
            assert!(
                worker.requests().last().expect("a request").body == body.as_bytes(),
                "the body changed"
            );
        }
        assert_eq!(picker.placements(), 2);
        // Envoy closes idle connections to the picker only with an error.
        let _ = picker.running.stop(Duration::ZERO).await;
        let expected = if is_streamed { 500 } else { 200 };
        assert_eq!(
            send(chat_body("alone", false).to_string()).await,
            expected,
            "streamed: {is_streamed}"
        );
        eprintln!(
            "streamed: {is_streamed}: 20 MB passed; without a picker, Envoy answers {expected}"
        );
    }
}

/// Hazard: Envoy does not use the fallbacks, or does not report the served endpoint. The prompt is then placed at a dead worker.
#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_is_placed_at_the_fallback_that_served_it() {
    for is_streamed in [false, true] {
        let dead = FakeWorker::start(|_| vec![chat_json("unused")]).await;
        let alive = FakeWorker::start(|_| vec![chat_json("hello")]).await;
        // The picker does not detect the failure during the test.
        let slow = [
            "limits.health_interval = '60s'",
            "limits.probe_interval = '60s'",
        ];
        let picker = picker_at(&[dead.url(), alive.url()], &slow).await;
        picker.ready().await;
        let gateway = picker.running.gateway();
        until("both workers are recorded", || {
            gateway.mesh().status().workers == 2
        })
        .await;
        let addresses = [dead.address, alive.address];
        drop(dead);
        let envoy = Envoy::start(&addresses, picker.running.listen(), is_streamed).await;
        for nth in 0..30 {
            let body = chat_body(&format!("{nth} ").repeat(1_000), false).to_string();
            let response = client()
                .post(envoy.url("/v1/chat/completions"))
                .body(body)
                .send()
                .await;
            assert_eq!(
                response.expect("Envoy answers").status(),
                200,
                "streamed: {is_streamed}"
            );
        }
        until("the prompts are placed", || picker.placements() == 30).await;
        let page = async |path| {
            let response = client()
                .get(picker.admin_url(path))
                .send()
                .await
                .expect("the picker answers");
            response.text().await.expect("a body")
        };
        let state: serde_json::Value =
            serde_json::from_str(&page("/mesh/state").await).expect("JSON");
        let has_coverage = [0, 1].map(|nth| state["workers"][nth]["holders"][0].is_object());
        assert_eq!(has_coverage, [false, true], "streamed: {is_streamed}");
        let metrics = page("/metrics").await;
        let retries = metrics
            .lines()
            .find_map(|line| line.strip_prefix("covey_gateway_retries_total "));
        assert_ne!(
            retries.expect("a metric"),
            "0",
            "the dead worker was never selected"
        );
    }
}
