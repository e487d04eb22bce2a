//! Hazards of KV events on real sockets: subscribers that miss events, wrong replays, restarts.

use std::time::Duration;

use bytes::Bytes;
use covey_crdt::lane::Tier;
use covey_engine::EventReader;
use serde_json::{Value, json};
use tokio::time::timeout;
use zeromq::{DealerSocket, Socket, SocketRecv, SocketSend, SubSocket, ZmqMessage};

use crate::kit::*;

/// The view of a gateway that reads the events of a worker.
struct Subscriber {
    sub: SubSocket,
    reader: EventReader,
    /// Received sequence numbers.
    seqs: Vec<u64>,
}

impl Subscriber {
    /// Subscribes. The next batch can still be lost, as with all PUB sockets.
    async fn connect(served: &Served) -> Self {
        let mut sub = SubSocket::new();
        timeout(
            TIMEOUT,
            sub.connect(served.engine.args.kv.kv_events.as_ref().unwrap()),
        )
        .await
        .unwrap()
        .unwrap();
        sub.subscribe("").await.unwrap();
        Self {
            sub,
            reader: EventReader::new(16),
            seqs: Vec::new(),
        }
    }

    async fn next(&mut self) -> u64 {
        let frames = timeout(TIMEOUT, self.sub.recv())
            .await
            .expect("a batch")
            .unwrap()
            .into_vec();
        assert_eq!((frames.len(), &frames[0][..]), (3, &b""[..]));
        let seq = u64::from_be_bytes(frames[1][..].try_into().unwrap());
        self.apply(&frames[2]);
        self.seqs.push(seq);
        seq
    }

    fn apply(&mut self, payload: &[u8]) {
        let decoded = self.reader.apply(payload);
        assert!(!decoded.is_broken && decoded.refused == 0, "{decoded:?}");
    }

    async fn until(&mut self, seq: u64) {
        while self.next().await != seq {}
    }

    /// Returns whether no batch arrives for 150 ms.
    async fn is_quiet(&mut self) -> bool {
        timeout(Duration::from_millis(150), self.sub.recv())
            .await
            .is_err()
    }

    fn check(&self, truth: &Value) {
        let blocks = truth["blocks"].as_array().unwrap();
        assert_eq!(
            self.reader.blocks(Tier::Device).len(),
            blocks.len(),
            "{truth}"
        );
    }
}

/// Requests a replay. Returns the frames of all batches, and whether the end was received.
async fn replay(served: &Served, start: u64) -> (Vec<Vec<Bytes>>, bool) {
    let mut dealer = DealerSocket::new();
    timeout(
        TIMEOUT,
        dealer.connect(served.engine.args.kv.replay.as_ref().unwrap()),
    )
    .await
    .unwrap()
    .unwrap();
    let request = vec![Bytes::new(), Bytes::copy_from_slice(&start.to_be_bytes())];
    dealer
        .send(ZmqMessage::try_from(request).unwrap())
        .await
        .unwrap();
    let mut messages = Vec::new();
    while let Ok(message) = timeout(TIMEOUT, dealer.recv()).await {
        let frames = message.unwrap().into_vec();
        if frames[frames.len() - 1].is_empty() {
            return (messages, true);
        }
        messages.push(frames);
    }
    (messages, false)
}

fn numbers(messages: &[Vec<Bytes>]) -> Vec<u64> {
    messages
        .iter()
        .map(|frames| u64::from_be_bytes(frames[frames.len() - 2][..].try_into().unwrap()))
        .collect()
}

/// Returns a prompt that has no block in common with prompts of other numbers.
fn ids(number: u32, blocks: u32) -> Vec<u32> {
    (0..blocks * 16).map(|nth| number * 100_000 + nth).collect()
}

async fn complete(served: &Served, prompt: &[u32]) -> Value {
    served
        .post_json(
            "/v1/completions",
            &json!({"prompt": prompt, "max_tokens": 1}),
        )
        .await
}

async fn fault(served: &Served, body: Value) {
    served.post_json("/covey/fault", &body).await;
}

/// Sends requests until the subscriber receives batches. Returns the number of the next batch.
async fn warmed(served: &Served, reader: &mut Subscriber) -> u64 {
    for number in 0..100 {
        complete(served, &ids(1_000 + number, 1)).await;
        let received = timeout(Duration::from_millis(100), reader.sub.recv()).await;
        if let Ok(batch) = received {
            let frames = batch.unwrap().into_vec();
            let seq = u64::from_be_bytes(frames[1][..].try_into().unwrap());
            let (missed, ended) = replay(served, 0).await;
            // Later batches can be on their way.
            let last = reader_position(served).await - 1;
            for _ in seq..last {
                reader.sub.recv().await.unwrap();
            }
            let seq = last;
            assert!(ended && numbers(&missed) == (0..=seq).collect::<Vec<_>>());
            missed
                .iter()
                .for_each(|frames| reader.apply(&frames[frames.len() - 1]));
            return seq + 1;
        }
    }
    panic!("no batch was received");
}

#[tokio::test]
async fn the_view_of_a_subscriber_equals_the_cache() {
    let served = Served::with_events(&[]).await;
    let mut reader = Subscriber::connect(&served).await;
    let next = warmed(&served, &mut reader).await;
    let turn = complete(&served, &ids(1, 3)).await;
    assert_eq!(turn["usage"]["prompt_tokens_details"]["cached_tokens"], 0);
    complete(&served, &ids(2, 2)).await;
    let again = complete(&served, &ids(1, 3)).await;
    assert_eq!(
        again["usage"]["prompt_tokens_details"]["cached_tokens"], 32,
        "the last token is always computed"
    );
    let truth = served.truth(0).await;
    reader.until(truth["position"].as_u64().unwrap() - 1).await;
    reader.check(&truth);
    assert_eq!(reader.reader.predict(&ids(1, 4)), 48);
    let copied = truth["blocks"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|block| block["copies"] == 2)
        .count();
    assert_eq!(copied, 1, "the block of the last token: {truth}");
    let (messages, ended) = replay(&served, next).await;
    assert_eq!((numbers(&messages), ended), (reader.seqs.clone(), true));
}

#[tokio::test]
async fn responses_contain_token_ids_that_the_next_turn_reuses() {
    let served = Served::with_events(&[]).await;
    let body = |prompt: &[u32], stream: bool| json!({"prompt": [prompt], "max_tokens": 33, "stream": stream});
    let first = served
        .post_json("/v1/completions", &body(&ids(1, 2), false))
        .await;
    let answer: Vec<u32> =
        serde_json::from_value(first["choices"][0]["token_ids"].clone()).unwrap();
    assert_eq!(answer.len(), 33);
    let (status, text) = served
        .send("/v1/completions", &body(&ids(1, 2), true).to_string())
        .await;
    let streamed = text.lines().filter_map(|line| line.strip_prefix("data: {"));
    let streamed = streamed.flat_map(|rest| {
        let chunk: Value = serde_json::from_str(&format!("{{{rest}")).unwrap();
        serde_json::from_value::<Vec<u32>>(chunk["choices"][0]["token_ids"].clone()).unwrap()
    });
    assert_eq!(
        (status, streamed.collect::<Vec<_>>()),
        (200, answer.clone())
    );
    let turn = [ids(1, 2), answer].concat();
    let next = served
        .post_json("/v1/completions", &json!({"prompt": turn}))
        .await;
    assert_eq!(
        next["usage"]["prompt_tokens_details"]["cached_tokens"], 64,
        "both prompt blocks and two of the answer"
    );
    let text = served
        .post_json(
            "/v1/completions",
            &json!({"prompt": "text", "return_token_ids": true}),
        )
        .await;
    assert!(text["choices"][0]["token_ids"].is_array());
    let text = served
        .post_json("/v1/completions", &json!({"prompt": "text"}))
        .await;
    assert!(
        text["choices"][0].get("token_ids").is_none(),
        "only requests with or for token IDs"
    );
}

#[tokio::test]
async fn a_cleared_cache_is_reported_with_the_next_batch() {
    let served = Served::with_events(&[]).await;
    let mut reader = Subscriber::connect(&served).await;
    let next = warmed(&served, &mut reader).await;
    let before = served.truth(0).await;
    fault(&served, json!({"kind": "reset"})).await;
    assert_eq!(served.truth(0).await, before, "no batch has reported it");
    assert!(reader.is_quiet().await);
    complete(&served, &ids(1, 2)).await;
    assert_eq!(reader.next().await, next);
    let after = served.truth(0).await;
    assert_eq!(after["blocks"].as_array().unwrap().len(), 2, "{after}");
    reader.check(&after);
}

#[tokio::test]
async fn a_restarted_engine_has_the_same_addresses_and_an_empty_cache() {
    let served = Served::with_events(&["--decode-step-ms=30"]).await;
    let mut reader = Subscriber::connect(&served).await;
    warmed(&served, &mut reader).await;
    complete(&served, &ids(1, 2)).await;
    let (old_start, old) = (
        served.metric("process_start_time_seconds").await,
        served.truth(0).await,
    );
    let running = served.send(
        "/v1/completions",
        r#"{"prompt": [1, 2], "max_tokens": 4000}"#,
    );
    let restart = async {
        served.until_above("vllm:num_requests_running", 0.0).await;
        fault(&served, json!({"kind": "restart", "clock_back_s": 3_600})).await;
    };
    let ((status, body), ()) = tokio::join!(running, restart);
    assert_eq!(status, 500, "{body}");
    let start = served.metric("process_start_time_seconds").await;
    assert!(
        (3_000.0..3_600.5).contains(&(old_start - start)),
        "{old_start} {start}"
    );
    let new = served.truth(0).await;
    assert_eq!(
        (&new["position"], new["blocks"].as_array().unwrap().len()),
        (&json!(0), 0)
    );
    assert_ne!(new["token"], old["token"]);
    let again = complete(&served, &ids(1, 2)).await;
    assert_eq!(again["usage"]["prompt_tokens_details"]["cached_tokens"], 0);
    let names = |truth: &Value| {
        truth["blocks"]
            .as_array()
            .unwrap()
            .iter()
            .map(|b| b["hash"].clone())
            .collect::<Vec<_>>()
    };
    assert!(
        names(&served.truth(0).await)
            .iter()
            .all(|name| !names(&old).contains(name)),
        "equal blocks have new hashes"
    );
    assert_eq!(numbers(&replay(&served, 0).await.0), [0]);
    let mut reader = Subscriber::connect(&served).await;
    assert_eq!(
        warmed(&served, &mut reader).await,
        reader_position(&served).await
    );
}

async fn reader_position(served: &Served) -> u64 {
    served.truth(0).await["position"].as_u64().unwrap()
}

#[tokio::test]
async fn invalid_faults_and_replay_requests_are_rejected() {
    let served = Served::with_events(&[]).await;
    for body in [
        r#"{"kind": "explode"}"#,
        r#"{"kind": "restart", "seconds": 1}"#,
        "{",
    ] {
        assert_eq!(served.send("/covey/fault", body).await.0, 400, "{body}");
    }
    let mut dealer = DealerSocket::new();
    dealer
        .connect(served.engine.args.kv.replay.as_ref().unwrap())
        .await
        .unwrap();
    for request in [
        vec![Bytes::from_static(&[0; 8])],
        vec![Bytes::new(), Bytes::from_static(&[0; 7])],
    ] {
        dealer
            .send(ZmqMessage::try_from(request).unwrap())
            .await
            .unwrap();
    }
    assert!(
        timeout(Duration::from_millis(150), dealer.recv())
            .await
            .is_err(),
        "invalid requests have no response"
    );
    assert!(replay(&served, 0).await.1, "valid requests have one");
}
