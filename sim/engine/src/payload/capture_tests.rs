//! Hazard: the engine model differs from vLLM. It computes the requests of real captures, and must publish the same
//! bytes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::read_to_string;

use covey_crdt::lane::Tier;
use covey_crdt::time::MonoTime;
use covey_events::{Event, decode};
use flate2::read::GzDecoder;
use serde_json::Value;

use crate::{
    Engine, EngineConfig, Group, Job, KvDescription, KvEvent, KvOffloaded, RequestId, payload,
};

/// Returns the lines of a capture in the repository.
fn lines(name: &str) -> Vec<Value> {
    let folder = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../gateway-plugin/tests/captures"
    );
    let file = File::open(format!("{folder}/{name}")).expect("a capture");
    let text = if name.ends_with(".gz") {
        read_to_string(GzDecoder::new(file))
    } else {
        read_to_string(file)
    };
    let text = text.expect("text");
    let parse = |line| serde_json::from_str(line).expect("JSON lines");
    text.lines().map(parse).collect()
}

/// Returns the payloads of a capture of events.
pub(super) fn payloads(name: &str) -> Vec<Vec<u8>> {
    let payload = |line: &Value| {
        let hex = line["frames_hex"][2].as_str().expect("a payload");
        let byte = |nth| u8::from_str_radix(&hex[2 * nth..2 * nth + 2], 16).expect("hex");
        (0..hex.len() / 2).map(byte).collect()
    };
    lines(name).iter().map(payload).collect()
}

fn ids(value: &Value) -> Vec<u32> {
    serde_json::from_value(value.clone()).expect("token IDs")
}

/// An engine that computes one request at a time.
struct Replay {
    engine: Engine,
    now: MonoTime,
    block_tokens: u32,
    /// The hash of vLLM for each hash of the model.
    hashes: BTreeMap<u64, u64>,
}

impl Replay {
    fn new(groups: Vec<Group>, blocks: u64, block_tokens: u32) -> Self {
        let config = EngineConfig {
            cache_tokens: blocks * u64::from(block_tokens),
            block_tokens,
            groups,
            prefill_tokens_per_s: 1_000_000,
            ..EngineConfig::default()
        };
        Self {
            engine: Engine::new(config),
            now: MonoTime::default(),
            block_tokens,
            hashes: BTreeMap::new(),
        }
    }

    /// Computes a job. Returns its cached tokens.
    fn complete(&mut self, job: Job) -> u32 {
        let submitted = self.engine.submit(self.now, RequestId(0), job);
        submitted.expect("it fits");
        while let Some(deadline) = self.engine.next_deadline() {
            self.now = deadline;
            self.engine.step(deadline);
        }
        let events: Vec<_> = std::iter::from_fn(|| self.engine.poll_event()).collect();
        let Some(crate::Event::Admitted { cached_tokens, .. }) = events.first() else {
            panic!("{events:?}")
        };
        *cached_tokens
    }

    /// Compares the next batch with one of vLLM. Only the hashes can differ, and each must always stand for the same
    /// hash of vLLM.
    fn compare(&mut self, captured: &[u8]) {
        let mut events = self.engine.poll_kv().expect("another batch").events;
        let decoded = decode(captured);
        for pair in events.iter().zip(&decoded.events) {
            if let (KvEvent::Stored(own), Event::Stored(real)) = pair {
                for (own, real) in own.hashes.iter().zip(&real.hashes) {
                    self.hashes.entry(*own).or_insert(*real);
                }
            }
        }
        let rename = |hash: &mut u64| *hash = self.hashes.get(hash).copied().unwrap_or_default();
        for event in &mut events {
            match event {
                KvEvent::Stored(stored) => {
                    let hashes = stored.hashes.iter_mut().chain(&mut stored.parent);
                    hashes.for_each(rename);
                }
                KvEvent::Removed(removed) => removed.hashes.iter_mut().for_each(rename),
                KvEvent::Offloaded(_) | KvEvent::Cleared => {}
            }
        }
        let own = payload::encode(decoded.ts, 0, self.block_tokens, &events);
        assert_eq!(decode(&own).events, decoded.events);
        assert_eq!(own, captured);
    }
}

#[test]
fn a_sliding_window_model_has_the_hits_and_the_events_of_vllm() {
    let mut groups = vec![Group::Sliding { window_tokens: 64 }; 5];
    groups.push(Group::Full);
    // One of the 150 blocks is vLLM's null block.
    let mut replay = Replay::new(groups, 149, 32);
    for request in lines("gemma3_bs32.requests.jsonl") {
        if request["note"] == "A after reset" {
            assert!(replay.engine.reset_cache(replay.now));
        }
        let cached_tokens = replay.complete(Job::new(
            request["cache_salt"].as_str().unwrap_or_default(),
            &ids(&request["prompt_token_ids"]),
            &ids(&request["output_token_ids"]),
        ));
        assert_eq!(request["num_cached_tokens"], cached_tokens, "{request}");
    }
    for captured in payloads("gemma3_bs32.events.jsonl") {
        replay.compare(&captured);
    }
    assert_eq!(replay.engine.poll_kv(), None);
}

/// The capture lacks the responses, so the events of their blocks cannot be compared.
#[test]
fn a_recurrent_model_has_the_hits_of_vllm() {
    let groups = [vec![Group::Recurrent; 3], vec![Group::Full]].concat();
    let mut replay = Replay::new(groups, 159, 160);
    let name = "qwen35_real.events.jsonl.gz";
    let batches = lines(name).into_iter().zip(payloads(name));
    let resets = batches.filter(|(_, payload)| decode(payload).events[0] == Event::Cleared);
    let resets_s: Vec<_> = resets.map(|(line, _)| line["t"].as_f64()).collect();
    let requests = lines("qwen35_real.requests.jsonl.gz");
    for (nth, request) in requests.iter().enumerate() {
        // The capture has the start of each request. A reset is published with the first batch of the next request.
        let next = requests.get(nth + 1).unwrap_or(request);
        let during = request["t"].as_f64()..next["t"].as_f64();
        if resets_s.iter().any(|at| during.contains(at)) {
            assert!(replay.engine.reset_cache(replay.now));
        }
        let job = Job::new("", &ids(&request["prompt_token_ids"]), &[0]);
        assert_eq!(request["cached"], replay.complete(job), "request {nth}");
    }
}

#[test]
fn offloaded_blocks_are_encoded_like_those_of_vllm() {
    let offloaded = |event: &Event| match event {
        Event::Stored(stored) if stored.medium == Tier::Host => {
            let description = KvDescription {
                parent: stored.parent,
                tokens: stored.tokens.clone(),
            };
            Some(KvEvent::Offloaded(KvOffloaded {
                hash: stored.hashes[0],
                group: stored.group,
                description: (stored.block_tokens > 0).then_some(description),
            }))
        }
        Event::Stored(_) | Event::Removed(_) | Event::Cleared | Event::Unknown => None,
    };
    for name in ["offload_default", "offload_self"] {
        let mut compared = 0;
        for captured in payloads(&format!("{name}.events.jsonl.gz")) {
            let decoded = decode(&captured);
            let events: Option<Vec<_>> = decoded.events.iter().map(offloaded).collect();
            if let Some(events) = events {
                assert_eq!(payload::encode(decoded.ts, 0, 32, &events), captured);
                compared += events.len();
            }
        }
        assert!(compared > 200, "{name}: {compared}");
    }
}
