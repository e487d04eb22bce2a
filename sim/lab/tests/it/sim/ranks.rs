//! Hazards of data-parallel ranks with one address: requests computed by the wrong rank, events assigned to the wrong rank.

use std::collections::BTreeSet;

use covey_engine::http::KvArgs;
use covey_lab::live::gateway::Worker;
use serde_json::{Value, json};

use super::gateway::{Answered, Gateway, worker};
use super::served::Served;
use crate::process::binary;

/// Starts a worker with two ranks that publish events.
async fn start() -> Served {
    Served::start(|args| {
        let address = || Some("tcp://127.0.0.1:0".to_owned());
        args.kv = KvArgs {
            kv_events: address(),
            replay: address(),
            ..KvArgs::default()
        };
        args.data_parallel_size = 2;
    })
    .await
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
    for (rank, name) in [(Some("1"), "w0#1"), (Some("0"), "w0")] {
        let (status, text) = served
            .post_to(rank, "/v1/completions", &body(&ids(1, 2)).to_string())
            .await;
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
        let (status, text) = served
            .post_to(
                Some(wrong),
                "/v1/completions",
                &body(&ids(1, 2)).to_string(),
            )
            .await;
        assert!(
            status == 400 && text.contains("this worker has the ranks 0 to 1"),
            "{wrong}: {text}"
        );
    }
    let (status, text) = served
        .post_to(None, "/v1/completions", &body(&ids(1, 2)).to_string())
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
    let covey = binary();
    let served = start().await;
    let gateway = Gateway::start(
        &covey,
        vec![Worker {
            ranks: 2,
            ..worker("w0", &served)
        }],
        &[],
    )
    .await;
    gateway.warm(&served, 2).await;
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
        let prompt = ids(number, 3 + number % 3);
        let answered = gateway.post("/v1/completions", &body(&prompt)).await;
        let mut talk = Talk {
            prompt,
            worker: answered.worker.clone(),
            turns: 0,
        };
        talk.extend(&answered, number);
        talks.push(talk);
        gateway.in_step(&served, 2).await;
    }
    let used: BTreeSet<_> = talks.iter().map(|talk| talk.worker.clone()).collect();
    assert_eq!(used, BTreeSet::from(["w0".to_owned(), "w0#1".to_owned()]));
    for turn in 1..4 {
        for (number, talk) in (0..).zip(&mut talks) {
            let answered = gateway.post("/v1/completions", &body(&talk.prompt)).await;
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
                answered.reported >= 48 * turn,
                "turn {turn} of {}: {}",
                talk.worker,
                answered.reported
            );
            talk.extend(&answered, number);
            gateway.in_step(&served, 2).await;
        }
    }
    let (feeds, truths) = gateway.in_step(&served, 2).await;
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
    let covey = binary();
    let served = start().await;
    // A wrong configuration: the port of rank 0 is that of rank 1.
    let (host, port) = served.kv_events.as_ref().unwrap().rsplit_once(':').unwrap();
    let events = Some(format!("{host}:{}", port.parse::<u16>().unwrap() + 1));
    let workers = vec![Worker {
        events,
        replay: None,
        ranks: 2,
        ..worker("w0", &served)
    }];
    let gateway = Gateway::start(&covey, workers, &[]).await;
    let mut number = 0;
    let refused = |feeds: &[Value]| feeds[0]["counted"]["refused_ranks"].as_u64() >= Some(1);
    while !refused(&gateway.feeds().await) {
        number += 1;
        assert!(
            number < 300,
            "no batch was refused: {:#?}",
            gateway.feeds().await
        );
        served
            .post_to(
                Some("1"),
                "/v1/completions",
                &body(&ids(number, 2)).to_string(),
            )
            .await;
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    let feeds = gateway.feeds().await;
    assert!(
        feeds[0]["blocks"].as_u64().unwrap_or_default() == 0 && feeds[0]["is_complete"] == false,
        "{feeds:#?}"
    );
}
