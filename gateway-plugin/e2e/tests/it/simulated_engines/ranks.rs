//! Hazards of data-parallel ranks with one address: requests computed by the wrong rank, events assigned to the wrong
//! rank.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::feeds::{Answered, in_front_of, in_step, post, warm};
use crate::kit::*;

/// Starts a worker with two ranks that publish events.
async fn start() -> Served {
    Served::with_events(&["--data-parallel-size=2"]).await
}

/// Sends the prompt with this number to a rank.
async fn post_to(served: &Served, rank: &str, number: u32) -> (u16, String) {
    let request = served.post("/v1/completions").header(RANK, rank);
    text_of(request.json(&body(&ids(number, 2)))).await
}

/// Returns a prompt that has no block in common with prompts of other numbers.
fn ids(number: u32, blocks: u32) -> Vec<u32> {
    (0..blocks * 16).map(|nth| number * 10_000 + nth).collect()
}

fn body(prompt: &[u32]) -> Value {
    json!({"model": "demo", "prompt": prompt, "max_tokens": 8})
}

fn blocks(truth: &Value) -> BTreeSet<u64> {
    truth["blocks"]
        .as_array()
        .unwrap()
        .iter()
        .map(|block| block["hash"].as_u64().unwrap())
        .collect()
}

/// A conversation of token ids.
struct Talk {
    prompt: Vec<u32>,
    worker: String,
    turns: u32,
}

impl Talk {
    /// Extends the prompt by the response and three blocks.
    fn extend(&mut self, answered: &Answered, number: u32) {
        let answer: Vec<u32> =
            serde_json::from_value(answered.body["choices"][0]["token_ids"].clone()).unwrap();
        self.turns += 1;
        self.prompt.extend(answer);
        self.prompt.extend(ids(number * 10 + self.turns, 3));
    }
}

#[tokio::test]
async fn the_header_selects_the_rank_and_invalid_ones_are_rejected() {
    let served = start().await;
    for (rank, name) in [("1", "w0#1"), ("0", "w0")] {
        let (status, text) = post_to(&served, rank, 1).await;
        let answer: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(
            (status, answer["system_fingerprint"].as_str()),
            (200, Some(name)),
            "{text}"
        );
        assert_eq!(
            answer["usage"]["prompt_tokens_details"]["cached_tokens"], 0,
            "each rank has its own cache"
        );
    }
    for wrong in ["2", "-1", "one", ""] {
        let (status, text) = post_to(&served, wrong, 1).await;
        assert!(
            status == 400 && text.contains("the rank must be between 0 and 1"),
            "{wrong}: {text}"
        );
    }
    let (status, text) = served
        .send("/v1/completions", &body(&ids(1, 2)).to_string())
        .await;
    assert_eq!(status, 200, "the header is optional: {text}");
    assert_eq!(
        (
            blocks(&served.truth(0).await).len(),
            blocks(&served.truth(1).await).len()
        ),
        (2, 2)
    );
    let page = served.page("/metrics").await;
    for rank in 0..2 {
        let series = format!("engine=\"{rank}\"");
        let of = |name: &str| {
            page.lines()
                .any(|line| line.starts_with(name) && line.contains(&series))
        };
        assert!(
            of("vllm:cache_config_info{") && of("vllm:num_requests_running{"),
            "{series}: {page}"
        );
    }
    let twice = page
        .lines()
        .filter(|line| line.starts_with("# TYPE vllm:cache_config_info"))
        .count();
    assert_eq!(twice, 1, "{page}");
}

#[tokio::test]
async fn a_conversation_stays_at_its_rank_with_exact_predictions() {
    let served = start().await;
    let gateway = in_front_of(&served, &["w0.data_parallel = 2"]).await;
    warm(&gateway, &served, 2).await;
    // Starts conversations until both ranks have one.
    let mut talks: Vec<Talk> = Vec::new();
    for number in 0..40 {
        if number > 3
            && talks
                .iter()
                .map(|talk| &talk.worker)
                .collect::<BTreeSet<_>>()
                .len()
                == 2
        {
            break;
        }
        // For a few blocks, the policy can prefer the rank that has been faster on a busy machine.
        let prompt = ids(number, 60 + number % 3);
        let answered = post(&gateway, "/v1/completions", &body(&prompt)).await;
        let mut talk = Talk {
            prompt,
            worker: answered.worker.clone(),
            turns: 0,
        };
        talk.extend(&answered, number);
        talks.push(talk);
        in_step(&gateway, &served, 2).await;
    }
    let used: BTreeSet<_> = talks.iter().map(|talk| talk.worker.clone()).collect();
    assert_eq!(used, BTreeSet::from(["w0".to_owned(), "w0#1".to_owned()]));
    for turn in 1..4 {
        for (number, talk) in (0..).zip(&mut talks) {
            let answered = post(&gateway, "/v1/completions", &body(&talk.prompt)).await;
            assert_eq!(
                (&answered.worker, &answered.engine),
                (&talk.worker, &talk.worker),
                "turn {turn}"
            );
            assert_eq!(
                answered.predicted, answered.reported,
                "turn {turn} of {}",
                talk.worker
            );
            assert!(
                answered.reported >= 960 + 48 * (turn - 1),
                "turn {turn} of {}: {}",
                talk.worker,
                answered.reported
            );
            talk.extend(&answered, number);
            in_step(&gateway, &served, 2).await;
        }
    }
    let (feeds, truths) = in_step(&gateway, &served, 2).await;
    for (rank, (feed, truth)) in feeds.iter().zip(&truths).enumerate() {
        let name = if rank == 0 { "w0" } else { "w0#1" };
        assert_eq!(
            (
                feed["worker"].as_str(),
                feed["counted"]["refused_ranks"].as_u64()
            ),
            (Some(name), Some(0))
        );
        assert_eq!(
            feed["blocks"].as_u64(),
            Some(blocks(truth).len() as u64),
            "of {name}: {feed}"
        );
    }
    assert!(blocks(&truths[0]).is_disjoint(&blocks(&truths[1])) && !blocks(&truths[1]).is_empty());
    let page = gateway.page("/metrics").await;
    for worker in ["w0", "w0#1"] {
        let series = format!("covey_worker_capacity_tokens{{worker=\"{worker}\"}} 120000");
        assert!(page.contains(&series), "no {series} in {page}");
    }
}

#[tokio::test]
async fn events_of_another_rank_are_rejected_and_counted() {
    let served = start().await;
    // A wrong configuration: the port of rank 0 is that of rank 1.
    let (host, port) = served
        .engine
        .args
        .kv
        .kv_events
        .as_ref()
        .unwrap()
        .rsplit_once(':')
        .unwrap();
    let events = format!("w0.events = '{host}:{}'", port.parse::<u16>().unwrap() + 1);
    let gateway = Process::at(
        &[served.engine.url()],
        &[&events, "w0.data_parallel = 2", NO_MODELS],
    )
    .await;
    let mut number = 0;
    let read = async || {
        number += 1;
        post_to(&served, "1", number).await;
        gateway.json("/feeds").await
    };
    let feeds = until_read("a refused batch", read, |feeds| {
        feeds[0]["counted"]["refused_ranks"].as_u64() >= Some(1)
    })
    .await;
    assert!(
        feeds[0]["blocks"].as_u64().unwrap_or_default() == 0 && feeds[0]["is_complete"] == false,
        "{feeds:#?}"
    );
}
