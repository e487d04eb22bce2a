//! Prefill and decode at separate vLLM engines, which transfer the KV cache over NIXL.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::conversations::chat;
use super::engine::Engine;
use super::fleet::{Endpoints, Fleet, Setup};
use super::installation::{Installation, Options};
use super::model::Model;
use super::report::Report;
use crate::kit::*;

const CONVERSATIONS: usize = 4;
const TURNS: usize = 2;

pub(crate) async fn check(report: &mut Report, installation: &Installation) {
    let model = Model::with_weights();
    let options = Options {
        has_nixl: true,
        ..Options::new(&model)
    };
    let engines = Engine::start_all(installation, &[options; 2]).await;
    report.progress("the prefill and the decode engine are ready");
    let expected = outputs(&[engines[0].url()]).await;
    engines[0].reset().await;
    let distinct: BTreeSet<&String> = expected.iter().collect();
    assert_eq!(
        distinct.len(),
        expected.len(),
        "the outputs do not depend on the KV cache: {expected:#?}"
    );

    let setup = Setup {
        gateways: 2,
        tokenizer: Some(&model),
        endpoints: Endpoints::Reported,
        extra: &["w0.role = 'prefill'", "w1.role = 'decode'"],
    };
    let fleet = Fleet::start(&engines, setup).await;
    let actual = outputs(&fleet.urls()).await;
    let pairs = actual.iter().zip(&expected);
    let different: Vec<String> = pairs
        .filter(|(actual, expected)| actual != expected)
        .map(|(actual, expected)| format!("{actual:?} instead of {expected:?}"))
        .collect();
    let what = "prefill and decode: outputs that equal those of one engine";
    report.add(what, 1.0, expected.len(), &different);

    // Without a transfer, the decode engine computes the prompt itself and has the same output.
    let transfers = transfers(&engines[1]).await;
    let missing =
        vec!["a request without a transfer".to_owned(); expected.len().saturating_sub(transfers)];
    let what = "prefill and decode: prompts that were transferred";
    report.add(what, 1.0, expected.len(), &missing);
}

/// Returns the output of every turn. Each turn goes to the next URL.
async fn outputs(urls: &[String]) -> Vec<String> {
    let (http, mut outputs) = (client(), Vec::new());
    for conversation in 0..CONVERSATIONS {
        let mut messages: Vec<Value> = Vec::new();
        for turn in 0..TURNS {
            let id = format!("prefill-{conversation}-{turn}");
            // Each turn adds more than `engines.prefill_tokens_min`. All prompts have the same end, so their outputs
            // differ only because of the transferred blocks.
            let words = (0..250).map(|nth| format!("word {}", nth * (conversation + 2) + turn));
            let text = words.collect::<Vec<_>>().join(", ") + &" Go on.".repeat(20);
            messages.push(json!({"role": "user", "content": format!("{id}: {text}")}));
            let url = &urls[(conversation + turn) % urls.len()];
            let result = chat(&http, url, MODEL, &id, &messages, conversation >= 2).await;
            outputs.push(result.unwrap_or_else(|failure| panic!("{failure}")).text);
            messages.push(json!({"role": "assistant", "content": "Yes."}));
        }
    }
    outputs
}

/// Returns the number of KV transfers that the engine has completed.
async fn transfers(engine: &Engine) -> usize {
    let response = client().get(format!("{}/metrics", engine.url())).send();
    let page = response.await.expect("answered").text().await;
    let page = page.expect("a page");
    let count = |line: &str| {
        let series = line.strip_prefix("vllm:nixl_bytes_transferred_count")?;
        series.rsplit(' ').next()?.parse::<f64>().ok()
    };
    page.lines().filter_map(count).sum::<f64>() as usize
}
