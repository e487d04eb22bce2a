//! Requests that crash engines, and failures that only look like it, with a mesh of real gateway processes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::kit::*;

const POISON: &str = "poison";
/// Requests with this word run until their engine crashes or the test releases them.
const BYSTANDER: &str = "bystander";
const QUARANTINED: &str = "covey_gateway_quarantined_requests";

/// The response of an engine that has crashed.
type Symptom = fn() -> Vec<Step>;

fn unavailable() -> Vec<Step> {
    vec![reply("503 Service Unavailable", "text/plain", "")]
}

fn bad_gateway() -> Vec<Step> {
    vec![reply("502 Bad Gateway", "text/plain", "")]
}

fn contains(request: &Recorded, word: &str) -> bool {
    String::from_utf8_lossy(&request.body).contains(word)
}

struct Fleet {
    engines: Vec<Arc<FakeWorker>>,
    gateways: Vec<Process>,
    _mesh: Mesh,
}

impl Fleet {
    /// Starts two gateways, and engines that crash on [`POISON`].
    async fn start(engines: usize, symptom: Symptom) -> Self {
        let engines = FakeWorker::fleet(&vec![MODEL; engines]).await;
        let mesh = Mesh::new().unwrap();
        let gateways =
            Process::members(&mesh, 2, &Process::settings("gateway", &urls(&engines))).await;
        until_converged(&[&gateways[0], &gateways[1]]).await;

        let fleet = Self {
            engines: engines.into_iter().map(Arc::new).collect(),
            gateways,
            _mesh: mesh,
        };
        fleet.set_script(move |engine, request| {
            if contains(request, POISON) {
                engine.state().health = 503;
                engine.release(1_000);
            }

            if engine.state().health == 200 {
                vec![chat_json("hi")]
            } else {
                symptom()
            }
        });
        fleet
    }

    fn set_script(
        &self,
        script: impl Fn(&FakeWorker, &Recorded) -> Vec<Step> + Clone + Send + Sync + 'static,
    ) {
        for engine in &self.engines {
            let weak = Arc::downgrade(engine);
            let script = script.clone();
            engine.set_script(move |request| {
                weak.upgrade()
                    .map_or_else(Vec::new, |engine| script(&engine, request))
            });
        }
    }

    /// Sends a request to the gateway whose turn it is, and returns the status.
    async fn send(&self, turn: usize, prompt: &str) -> u16 {
        let gateway = &self.gateways[turn % self.gateways.len()];
        status_of(gateway.post(CHAT).json(&chat_body(prompt, false))).await
    }

    /// Retries at once through alternating gateways until the request is served or refused for good.
    async fn send_until_final(&self, first_turn: usize, prompt: &str) -> u16 {
        for turn in first_turn..first_turn + 10_000 {
            let status = self.send(turn, prompt).await;
            if matches!(status, 200 | 400) {
                return status;
            }
        }
        panic!("{prompt} keeps failing");
    }

    fn received(&self, word: &str) -> usize {
        let requests = self.engines.iter().flat_map(|engine| engine.requests());
        requests.filter(|request| contains(request, word)).count()
    }

    fn dead(&self) -> usize {
        self.engines
            .iter()
            .filter(|engine| engine.state().health != 200)
            .count()
    }

    async fn assert_nothing_was_quarantined(self) {
        for gateway in self.gateways {
            assert_eq!(gateway.json("/quarantine").await, json!([]));
            assert!(!gateway.stop().await.contains("is quarantined"));
        }
    }
}

fn run_command(gateway: &Process, args: &[&str]) -> (Option<i32>, String) {
    let (code, output, _) =
        output_of(covey(&["quarantine", "--timeout=90s", "--admin", &gateway.admin]).args(args));
    (code, output)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_keeps_retrying_crashes_only_three_engines() {
    let symptoms: [Symptom; 3] = [unavailable, bad_gateway, Vec::new];
    for symptom in symptoms {
        let fleet = Fleet::start(10, symptom).await;
        assert_eq!(fleet.send_until_final(0, POISON).await, 400);

        for gateway in &fleet.gateways {
            let response = gateway.chat(&chat_body(POISON, false)).await;
            assert_eq!(header(&response, "x-should-retry"), "false");
            assert_eq!(error_of(response).await.1["code"], "request_quarantined");
        }
        assert_eq!(fleet.dead(), 3);
        assert_eq!(fleet.send(0, "harmless").await, 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_on_the_crashed_engines_are_retried_and_not_quarantined() {
    const BYSTANDERS: usize = 30;
    let fleet = Fleet::start(10, unavailable).await;
    fleet.set_script(|engine, request| {
        if contains(request, POISON) {
            engine.state().health = 503;
            engine.release(1_000);
        }
        let mut steps = vec![Step::Await];
        steps.extend(unavailable());
        steps
    });

    let bystanders = (0..BYSTANDERS).map(async |number| {
        fleet
            .send_until_final(number, &format!("{number} {BYSTANDER}"))
            .await
    });
    let culprit = async {
        until("the bystanders run", || {
            fleet.received(BYSTANDER) == BYSTANDERS
        })
        .await;
        assert_eq!(fleet.send_until_final(0, POISON).await, 400);
        assert!(fleet.received(BYSTANDER) > BYSTANDERS, "some were retried");

        // The surviving engines refuse their waiting requests once, and serve them from then on.
        fleet.set_script(|engine, _| {
            if engine.state().health == 200 {
                vec![chat_json("hi")]
            } else {
                unavailable()
            }
        });
        for engine in &fleet.engines {
            engine.release(1_000);
        }
    };
    let (statuses, ()) = tokio::join!(join_all(bystanders), culprit);

    assert_eq!(statuses, [200; BYSTANDERS]);
    assert_eq!(fleet.dead(), 3);
    until_metric(&fleet.gateways[1], QUARANTINED, &[], 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_lists_and_clears_an_entry_at_another_gateway() {
    let fleet = Fleet::start(5, unavailable).await;
    assert_eq!(fleet.send_until_final(0, POISON).await, 400);
    for gateway in &fleet.gateways {
        until("the log line", || {
            gateway.child.log().contains("a request is quarantined")
        })
        .await;
    }

    let other = &fleet.gateways[1];
    let entries: Value = serde_json::from_str(&run_command(other, &["list", "--json"]).1).unwrap();
    let id = entries[0]["id"].as_str().unwrap();
    assert_eq!(entries[0]["workers"].as_array().unwrap().len(), 3);
    assert!(run_command(other, &["list"]).1.contains(id));

    assert_eq!(run_command(other, &["clear", "unknown"]).0, Some(2));
    assert_eq!(run_command(other, &["clear", id]).0, Some(0));
    assert_eq!(run_command(other, &["clear", "--all"]).0, Some(0));
    until_metric(&fleet.gateways[0], QUARANTINED, &[], 0.0).await;

    fleet.set_script(|_, _| vec![chat_json("fixed")]);
    assert_eq!(fleet.send(0, POISON).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_quarantines_nothing() {
    let fleet = Fleet::start(5, unavailable).await;
    fleet.set_script(|_, _| unavailable());
    for turn in 0..4 {
        assert_eq!(fleet.send(turn, "popular").await, 503);
    }
    assert!(fleet.received("popular") > 3);

    fleet.set_script(|_, _| vec![chat_json("hi")]);
    assert_eq!(fleet.send_until_final(0, "popular").await, 200);
    fleet.assert_nothing_was_quarantined().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_all_workers_quarantines_nothing() {
    let fleet = Fleet::start(5, Vec::new).await;
    let set_health = |status| {
        for engine in &fleet.engines {
            engine.state().health = status;
        }
    };

    // The longer outage lasts until the engines count as dead.
    for seconds in [1, 4] {
        set_health(503);
        let prompt = format!("outage of {seconds} s");
        let recovery = async {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            set_health(200);
        };

        let (status, ()) = tokio::join!(fleet.send_until_final(0, &prompt), recovery);
        assert_eq!(status, 200);
        assert!(fleet.received(&prompt) > 1);
    }
    fleet.assert_nothing_was_quarantined().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_that_hits_one_request_three_times_quarantines_nothing() {
    let fleet = Fleet::start(4, Vec::new).await;
    fleet.set_script(|_, _| vec![Step::Await]);

    let restarts = async {
        for start_time in ["1764400001", "1764400002", "1764400003"] {
            until("the request runs", || fleet.received(BYSTANDER) == 1).await;
            tokio::time::sleep(Duration::from_millis(1_500)).await;
            if start_time.ends_with('3') {
                fleet.set_script(|_, _| vec![chat_json("hi")]);
            }

            let engine = fleet
                .engines
                .iter()
                .find(|engine| !engine.requests().is_empty())
                .unwrap();
            engine.state().requests.clear();
            engine.state().start_time = start_time;
            engine.release(1);
        }
    };

    let (status, ()) = tokio::join!(fleet.send_until_final(0, BYSTANDER), restarts);
    assert_eq!(status, 200);
    fleet.assert_nothing_was_quarantined().await;
}
