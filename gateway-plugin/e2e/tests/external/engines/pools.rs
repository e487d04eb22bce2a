//! Two models behind gateways that know only the URLs of the engines.

use serde_json::{Value, json};

use super::conversations::{Failure, Plan, Turn, run};
use super::faults::mismatches;
use super::fleet::Fleet;
use super::model::OTHER_MODEL;
use super::report::Report;
use crate::kit::*;

/// The worker of [`OTHER_MODEL`].
const OTHER_WORKER: &str = "w2";

pub(crate) async fn check(report: &mut Report, fleet: &Fleet) {
    let urls = fleet.urls();
    // Both models get the same prompts, so events that count for the wrong model cause wrong
    // predictions.
    let plan = Plan {
        name: "pools",
        model: MODEL,
        first: 0,
        conversations: 6,
        turns: 4,
        words: 20,
        parallel: 2,
    };
    let (first, other) = tokio::join!(
        run(&urls, plan),
        run(
            &urls,
            Plan {
                model: OTHER_MODEL,
                ..plan
            }
        )
    );
    let total = first.len() + other.len();
    let misplaced = [misplaced(&first, false), misplaced(&other, true)].concat();
    report.add(
        "requests for two models that a worker of their model served",
        1.0,
        total,
        &misplaced,
    );
    let wrong = [mismatches(&first), mismatches(&other)].concat();
    report.add("exact predictions with two models", 0.95, total, &wrong);

    let mut wrong = Vec::new();
    for url in &urls {
        wrong.extend(names(url).await.err());
    }
    report.add(
        "gateways that list both models and reject a third one",
        1.0,
        urls.len(),
        &wrong,
    );
}

fn misplaced(turns: &[Result<Turn, Failure>], is_other: bool) -> Vec<String> {
    let wrong = |turn: &Result<Turn, Failure>| match turn {
        Ok(turn) if (turn.worker == OTHER_WORKER) == is_other => None,
        Ok(turn) => Some(format!("{} at {}", turn.request_id, turn.worker)),
        Err(failure) => Some(failure.to_string()),
    };
    turns.iter().filter_map(wrong).collect()
}

async fn names(url: &str) -> Result<(), String> {
    let http = client();
    let response = response_of(http.get(format!("{url}/v1/models"))).await;
    let list: Value = response.json().await.expect("JSON");
    let mut names: Vec<_> = list["data"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|card| card["id"].as_str())
        .collect();
    names.sort_unstable();
    if names != [Some(OTHER_MODEL), Some(MODEL)] {
        return Err(format!("{url} lists {names:?}"));
    }
    let request = http
        .post(format!("{url}/v1/completions"))
        .json(&json!({"model": "third", "prompt": "Hello"}));
    let response = response_of(request).await;
    let (status, text) = (response.status(), response.text().await.expect("a body"));
    if status != 404 || !text.contains("model_not_found") {
        return Err(format!("{url} answers {status}: {text}"));
    }
    Ok(())
}
