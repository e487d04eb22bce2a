//! A reset of the engines' caches, and an engine that is killed under load and started again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;

use super::conversations::{Failure, Plan, Turn, run};
use super::engine::Engine;
use super::fleet::Fleet;
use super::report::Report;
use crate::kit::*;

/// Resets all caches. The next request of each conversation must be predicted to find nothing.
pub(crate) async fn reset(report: &mut Report, engines: &[Engine], fleet: &Fleet) {
    let plan = Plan {
        name: "reset",
        model: MODEL,
        first: 0,
        conversations: 6,
        turns: 2,
        words: 40,
        parallel: 2,
    };
    assert!(run(&fleet.urls(), plan).await.iter().all(Result::is_ok));
    for engine in engines {
        engine.reset().await;
    }
    fleet
        .until("the reset is reported", |feeds| {
            feeds.iter().all(|feed| feed["blocks"] == 0)
        })
        .await;
    let turns = run(&fleet.urls(), Plan { turns: 1, ..plan }).await;
    let wrong = |turn: &Result<Turn, Failure>| match turn {
        Ok(turn) if (turn.predicted_tokens, turn.cached_tokens) == (0, 0) => None,
        Ok(turn) => Some(format!(
            "{}: predicted {}, reported {}",
            turn.request_id, turn.predicted_tokens, turn.cached_tokens
        )),
        Err(failure) => Some(failure.to_string()),
    };
    let wrong: Vec<String> = turns.iter().filter_map(wrong).collect();
    report.add(
        "first predictions after a cache reset that are 0",
        1.0,
        turns.len(),
        &wrong,
    );
}

/// Kills the second engine under load and starts it again. Only requests that were in flight at this engine may fail.
pub(crate) async fn restart(report: &mut Report, engines: &mut [Engine], fleet: &Fleet) {
    let urls = fleet.urls();
    let killed = "w1";
    let load = Plan {
        name: "load",
        model: MODEL,
        first: 0,
        conversations: 24,
        turns: 4,
        words: 20,
        parallel: 4,
    };
    let kill = async {
        let_run(Duration::from_secs(2)).await;
        engines[1].restart();
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("after 1970")
            .as_millis() as u64
    };
    let (mut turns, killed_ms) = tokio::join!(run(&urls, load), kill);
    report.progress("killed an engine under load and started it again");

    turns.extend(until_ready(&mut engines[1], &urls).await);
    let mut lost = Vec::new();
    let mut in_flight = 0;
    for failure in turns.iter().filter_map(|turn| turn.as_ref().err()) {
        if was_in_flight(fleet, failure, killed, killed_ms).await {
            in_flight += 1;
        } else {
            lost.push(failure.to_string());
        }
    }
    report.progress(&format!(
        "{in_flight} requests were in flight at the killed engine and failed"
    ));
    report.add(
        "other requests that succeeded while an engine was killed",
        1.0,
        turns.len() - in_flight,
        &lost,
    );

    fleet
        .until("the new events are read", |feeds| {
            feeds.iter().all(|feed| feed["is_complete"] == true)
        })
        .await;
    // These conversations started before the restart. The old content of the cache must not be predicted.
    // The other engine's cache is full by now, and these are its oldest blocks. So send one request at a time, or one
    // could evict another's blocks between the prediction and the arrival.
    let one_at_a_time = Plan {
        parallel: 1,
        ..load
    };
    let turns = run(&urls, one_at_a_time).await;
    let used = turns
        .iter()
        .flatten()
        .filter(|turn| turn.worker == killed)
        .count();
    let unused = (used == 0).then(|| "it got no request".to_owned());
    report.progress(&format!(
        "the restarted engine got {used} of {} requests",
        turns.len()
    ));
    report.add(
        "restarted engines that get requests again",
        1.0,
        1,
        unused.as_slice(),
    );
    report.add(
        "exact predictions after the restart",
        0.99,
        turns.len(),
        &mismatches(&turns),
    );
}

/// Sends a light load until an engine is ready.
async fn until_ready(engine: &mut Engine, urls: &[String]) -> Vec<Result<Turn, Failure>> {
    let is_ready = AtomicBool::new(false);
    let start = async {
        engine.ready().await;
        is_ready.store(true, Ordering::Relaxed);
    };
    let light = Plan {
        name: "light",
        model: MODEL,
        first: 0,
        conversations: 2,
        turns: 4,
        words: 20,
        parallel: 2,
    };
    let more = async {
        let mut turns = Vec::new();
        for round in 0.. {
            if is_ready.load(Ordering::Relaxed) {
                break;
            }
            turns.extend(
                run(
                    urls,
                    Plan {
                        first: round * light.conversations,
                        ..light
                    },
                )
                .await,
            );
            pace(Duration::from_millis(500)).await;
        }
        turns
    };
    tokio::join!(start, more).1
}

/// Describes wrong predictions and failed requests.
pub(crate) fn mismatches(turns: &[Result<Turn, Failure>]) -> Vec<String> {
    let wrong = |turn: &Result<Turn, Failure>| match turn {
        Ok(turn) => turn.mismatch(),
        Err(failure) => Some(failure.to_string()),
    };
    turns.iter().filter_map(wrong).collect()
}

/// Returns whether the request was last sent to the killed worker, before it was killed.
async fn was_in_flight(fleet: &Fleet, failure: &Failure, killed: &str, killed_ms: u64) -> bool {
    for gateway in &fleet.gateways {
        let url = format!("http://{}/decisions/{}", gateway.admin, failure.request_id);
        let response = response_of(client().get(url)).await;
        if response.status() == 200 {
            let report: Value = response.json().await.expect("JSON");
            let last = report["decisions"]
                .as_array()
                .and_then(|all| all.last())
                .expect("a decision");
            return last["chosen"]["worker"] == killed
                && last["unix_ms"].as_u64().expect("a time") <= killed_ms;
        }
    }
    false
}
