//! I13 in virtual time: engines with their own tokenizer publish KV events through a subscriber and the node.

mod lanes;

use std::collections::BTreeSet;

use covey_events::subscriber::{self, Batch, Subscriber, SubscriberConfig};
use covey_prompt::{RequestKind, Tokenizer, TokenizerOptions};
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::prediction::{CheckState, Mismatch, Observation};

const WORKERS: [&str; 4] = ["a", "b", "c", "d"];
const BLOCK: usize = 16;
/// Pending prompts have ended after it, so they cannot hide wrong events.
const PAUSE_MS: u64 = 2_500;
const TEMPLATE: &str =
    "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}[assistant]";

fn tokenizer(template: &str) -> Arc<Tokenizer> {
    let cases = include_str!("../../../tests/tokens/cases.json");
    let cases: Value = serde_json::from_str(cases).expect("JSON");
    let dir = tempfile::tempdir().expect("a directory");
    let files = [
        ("tokenizer.json", &cases["tokenizers"]["byte_level"]),
        ("tokenizer_config.json", &json!({"chat_template": template})),
    ];
    for (name, content) in files {
        std::fs::write(dir.path().join(name), content.to_string()).expect("written");
    }
    Arc::new(Tokenizer::load(dir.path(), TokenizerOptions::default()).expect("valid"))
}

/// The cache of an engine, and the gateway's subscriber to it.
struct Engine {
    blocks: BTreeSet<u64>,
    subscriber: Subscriber,
    seq: u64,
    is_cut_off: bool,
}

struct Fleet {
    rig: Rig,
    engines: Vec<Engine>,
    tokenizer: Arc<Tokenizer>,
}

/// The decision for a request, and the cached tokens that its engine reported.
struct Served {
    decision: Decision,
    cached: u64,
}

impl Fleet {
    /// Starts a fleet whose gateway renders with `template`.
    fn new(template: Option<&str>) -> Self {
        let mut config = config(&[]);
        config.tokens.block_tokens = Some(BLOCK as u32);
        let tokenizers = template.map(|template| (model("m"), tokenizer(template)));
        config.tokens.tokenizers.extend(tokenizers);
        let mut rig = Rig::new(config);
        rig.add_workers(&WORKERS);
        let engine = |name: &&str| {
            let (worker, link) = (id(name), rig.router.link());
            let mut subscriber = Subscriber::new(SubscriberConfig {
                worker: worker.clone(),
                model: model("m"),
                key: HashKey::ZERO,
                replica_id: ReplicaId(1),
                rank: None,
                has_replay: false,
            });
            subscriber.handle(
                rig.now,
                subscriber::Input::Incarnation(link.incarnation(&worker)),
            );
            subscriber.handle(rig.now, subscriber::Input::Connected);
            link.submit(Local::CanReadEvents {
                worker,
                can_read: true,
            });
            Engine {
                blocks: BTreeSet::new(),
                subscriber,
                seq: 0,
                is_cut_off: false,
            }
        };
        let mut fleet = Self {
            engines: WORKERS.iter().map(engine).collect(),
            rig,
            tokenizer: tokenizer(TEMPLATE),
        };
        (0..20).for_each(|_| fleet.rig.wait_ms(500));
        (0..WORKERS.len()).for_each(|nth| fleet.publish(nth, &json!([])));
        fleet
    }

    fn publish(&mut self, nth: usize, events: &Value) {
        let (engine, now) = (&mut self.engines[nth], self.rig.now);
        if engine.is_cut_off {
            return;
        }
        let payload = rmp_serde::to_vec(&json!([0.0, events])).expect("plain data");
        let batch = Batch {
            seq: engine.seq,
            fingerprint: xxh3_64(&payload),
            ts: 0.0,
            rank: None,
            events: covey_events::decode(&payload).events,
            refused: 0,
            is_damaged: false,
            bytes: payload.len(),
        };
        engine.seq += 1;
        engine
            .subscriber
            .handle(now, subscriber::Input::Message(Box::new(batch)));
        while let Some(output) = engine.subscriber.poll_output() {
            if let subscriber::Output::Publish(op) = output {
                self.rig.router.link().submit(Local::FeedOp(Box::new(op)));
            } else if matches!(output, subscriber::Output::RequestHandOff) {
                engine
                    .subscriber
                    .handle(now, subscriber::Input::HandedOff(None));
            }
        }
        self.rig.pump();
    }

    fn request(&self, messages: &[Value]) -> Arc<Request> {
        let body = json!({"messages": messages}).to_string();
        Arc::new(self.rig.router.read(Some(Api::Chat), body.as_bytes()))
    }

    /// Serves a chat. The engine reports `extra` cached tokens that its events do not contain.
    fn serve_with(&mut self, messages: &[Value], extra: u64) -> Served {
        let (lease, served, events) = self.compute(messages, extra);
        lease.finish(End::Completed);
        // The events arrive after the response.
        self.publish(index_of(&served.decision), &events);
        self.rig.wait_ms(PAUSE_MS);
        served
    }

    /// Like [`Self::serve_with`], but leaves it to the caller to finish the request and to publish the events.
    fn compute(&mut self, messages: &[Value], extra: u64) -> (Lease, Served, Value) {
        let mut lease = self
            .rig
            .router
            .route(&self.request(messages))
            .expect("eligible");
        let decision = Decision::clone(lease.decision());
        let nth = index_of(&decision);
        let body = json!({"messages": messages}).to_string();
        let ids = self
            .tokenizer
            .token_ids(
                covey_prompt::EngineDialect::Vllm,
                Api::Chat,
                body.as_bytes(),
            )
            .expect("text");
        let hash = |blocks: usize| xxh3_64(format!("{:?}", &ids[..blocks * BLOCK]).as_bytes());
        let hashes: Vec<u64> = (1..=ids.len() / BLOCK).map(hash).collect();
        let has = |hash: &&u64| self.engines[nth].blocks.contains(*hash);
        let old = hashes.iter().take_while(has).count();
        let cached = (old.min((ids.len() - 1) / BLOCK) * BLOCK) as u64;
        let details = json!({"cached_tokens": cached + extra});
        let usage = json!({"prompt_tokens": ids.len(), "prompt_tokens_details": details});
        let response = json!({"choices": [{"message": {"content": "ok"}, "finish_reason": "stop"}], "usage": usage});
        lease.responded(200);
        lease.read(response.to_string().as_bytes(), true);
        self.engines[nth].blocks.extend(&hashes);
        let (parent, tokens) = (
            hashes[..old].last(),
            &ids[old * BLOCK..hashes.len() * BLOCK],
        );
        let events = json!([["BlockStored", hashes[old..], parent, tokens, BLOCK]]);
        (lease, Served { decision, cached }, events)
    }

    fn serve(&mut self, messages: &[Value]) -> Served {
        self.serve_with(messages, 0)
    }

    /// Evicts all blocks of a worker for another prompt.
    fn evict_all(&mut self, nth: usize) {
        let blocks = std::mem::take(&mut self.engines[nth].blocks);
        let other = json!(["BlockStored", [1], null, vec![7; BLOCK], BLOCK]);
        // One batch that removes all blocks counts as a cleared cache.
        self.publish(nth, &json!([other]));
        self.publish(nth, &json!([["BlockRemoved", blocks]]));
    }

    fn state(&self) -> CheckState {
        let roster = self.rig.router.fleet_snapshot();
        let pool = roster.models().pool(&model("m")).expect("a pool");
        pool.state.checks.state(RequestKind::Chat)
    }

    /// Runs conversations in turns. Another request keeps the previous worker of each one a little busy, so that only
    /// coverage brings it back. Returns the follow-ups.
    fn converse(&mut self, conversations: usize, turns: usize) -> Vec<Served> {
        let (mut workers, mut follow_ups) = (Vec::new(), Vec::new());
        for (turn, nth) in
            (1..=turns).flat_map(|turn| (0..conversations).map(move |nth| (turn, nth)))
        {
            let busy = workers.get(nth).map(|at: &usize| self.occupy(*at));
            let served = self.serve(&conversation(nth, turn));
            match busy {
                Some(_) => follow_ups.push(served),
                None => workers.push(index_of(&served.decision)),
            }
        }
        follow_ups
    }

    /// Returns a request at the worker that costs more than a doubted placement saves, and less than a real one.
    fn occupy(&self, nth: usize) -> Lease {
        self.occupy_with(nth, 3)
    }

    fn occupy_with(&self, nth: usize, sequences: u32) -> Lease {
        let only = Some(worker(&self.rig.router, WORKERS[nth]).no());
        let mut request = Request::hashed(key(b""));
        request.sequences = sequences;
        let attempt = Attempt {
            only,
            ..Attempt::default()
        };
        Lease::immediate(
            &self.rig.router.dispatcher,
            &Arc::new(request),
            None,
            &attempt,
            Limits::Ignored,
        )
        .expect("eligible")
    }
}

fn index_of(decision: &Decision) -> usize {
    let is_chosen = |name: &&str| id(name) == decision.chosen.worker;
    WORKERS.iter().position(is_chosen).expect("a worker")
}

/// Returns the messages of a conversation. The first one has about 500 tokens.
fn conversation(nth: usize, turns: usize) -> Vec<Value> {
    let turn = |turn: usize| {
        let text =
            "The quick brown fox jumps over the lazy dog. ".repeat(if turn == 0 { 40 } else { 6 });
        let question = json!({"role": "user", "content": format!("{nth} {turn} {text}")});
        [question, json!({"role": "assistant", "content": "ok"})]
    };
    (0..turns).flat_map(turn).take(2 * turns - 1).collect()
}

/// Hazard: a small, busy cache evicts a prompt while it is still pending.
#[test]
fn a_prompt_stays_pending_after_its_request_only_if_its_events_are_late() {
    let mut fleet = Fleet::new(Some(TEMPLATE));
    fleet.serve(&conversation(0, 1));
    assert_eq!(fleet.state(), CheckState::Passed);
    let predicted = |fleet: &Fleet, nth: usize| {
        let follow_up = fleet.request(&conversation(nth, 2));
        fleet.rig.decide(&follow_up).prediction.claimed_tokens
    };

    let (lease, served, events) = fleet.compute(&conversation(1, 1), 0);
    fleet.publish(index_of(&served.decision), &events);
    lease.finish(End::Completed);
    fleet.evict_all(index_of(&served.decision));
    assert_eq!(predicted(&fleet, 1), 0);

    let (lease, ..) = fleet.compute(&conversation(2, 1), 0);
    lease.finish(End::Completed);
    assert!(predicted(&fleet, 2) > 400);
}

#[test]
fn events_never_route_worse_whatever_the_template() {
    let other_length = TEMPLATE.replace("[{{", "[role: {{");
    let same_length = TEMPLATE.replace("[{{", "]{{");
    let run = |template: Option<&str>| {
        let mut fleet = Fleet::new(template);
        let follow_ups = fleet.converse(6, 3);
        assert!(
            follow_ups.iter().all(|served| served.cached > 0),
            "{template:?}"
        );
        let is_exact = |served: &Served| served.decision.chosen.predicted_tokens == served.cached;
        let cached: u64 = follow_ups.iter().map(|served| served.cached).sum();
        (cached, follow_ups.iter().all(is_exact), fleet.state())
    };
    let (cached, _, state) = run(None);
    assert_eq!(state, CheckState::Unchecked);
    assert_eq!(run(Some(TEMPLATE)), (cached, true, CheckState::Passed));
    for wrong in [other_length, same_length] {
        let failed = CheckState::Failed(Mismatch::Tokenization);
        assert_eq!(run(Some(&wrong)), (cached, false, failed));
    }
}

#[test]
fn an_eviction_is_seen_although_the_placement_stays() {
    let mut fleet = Fleet::new(Some(TEMPLATE));
    let holder = index_of(&fleet.serve(&conversation(0, 1)).decision);
    fleet.evict_all(holder);
    let next = fleet.rig.decide(&fleet.request(&conversation(0, 2)));
    assert_eq!(
        (next.outcome, next.chosen.predicted_tokens),
        (Outcome::None, 0)
    );
    assert!(
        index_of(&next) == holder && next.prediction.placed_tokens > 400,
        "{next:?}"
    );
    let _busy = fleet.occupy(holder);
    assert_ne!(index_of(&fleet.serve(&conversation(0, 2)).decision), holder);
}

#[test]
fn reports_do_not_correct_predictions_from_events() {
    let mut fleet = Fleet::new(Some(TEMPLATE));
    let holder = index_of(&fleet.serve(&conversation(0, 1)).decision);
    let miss = Observation {
        prompt_tokens: 0,
        reported_prompt_tokens: 0,
        predicted_tokens: 1_000,
        is_estimate: true,
        reported_tokens: Some(0),
        block_tokens: 0,
        known_tokens: 0,
        is_cache_full: false,
        tenant: 0,
        kind: covey_prompt::RequestKind::Chat,
    };
    let holder = worker(&fleet.rig.router, WORKERS[holder]);
    (0..8).for_each(|_| holder.observe(miss, Instant::ZERO));
    let next = fleet.serve(&conversation(0, 2));
    assert!(next.cached > 0);
    assert_eq!(next.decision.chosen.predicted_tokens, next.cached);
    assert_eq!(holder.lowered_percent(), 100, "the hit was no estimate");
}

#[test]
fn the_turn_with_the_first_image_finds_the_text_before_it() {
    let mut fleet = Fleet::new(Some(TEMPLATE));
    for nth in 0..8 {
        fleet.serve(&conversation(nth, 1));
        let holder = index_of(&fleet.serve(&conversation(nth, 2)).decision);
        let mut messages = conversation(nth, 3);
        messages[4]["content"] = json!([{"type": "image_url", "image_url": {"url": "data:,x"}}]);
        // The prefill of the image would delay each stream, so three of them outweigh the text.
        let _busy = fleet.occupy_with(holder, 1);
        let next = fleet.rig.decide(&fleet.request(&messages));
        assert_eq!(
            (next.outcome, index_of(&next), next.check),
            (Outcome::Hit, holder, None)
        );
    }
}

#[test]
fn a_feed_that_has_stopped_does_not_overrule_placements() {
    let mut fleet = Fleet::new(Some(TEMPLATE));
    fleet.serve(&conversation(99, 1));
    assert_eq!(fleet.state(), CheckState::Passed);
    fleet
        .engines
        .iter_mut()
        .for_each(|engine| engine.is_cut_off = true);
    // Another gateway has served this request, so this one has no check for it.
    let load = |queued_tokens| {
        Some(Load {
            requests: 1,
            queued_tokens,
            ..Load::default()
        })
    };
    fleet.rig.host.load(ReplicaId(2), &id("a"), load(500));
    fleet.rig.host.load(ReplicaId(2), &id("a"), load(0));
    fleet.rig.pump();
    let only = Some(worker(&fleet.rig.router, "a").no());
    let (request, attempt) = (
        fleet.request(&conversation(98, 1)),
        Attempt {
            only,
            ..Attempt::default()
        },
    );
    let at_a = Lease::immediate(
        &fleet.rig.router.dispatcher,
        &request,
        None,
        &attempt,
        Limits::Ignored,
    )
    .expect("eligible");
    assert!(!at_a.decision().prediction.events_overrule);
    at_a.finish(End::Failed(Failure::Broken));
    assert!(fleet.converse(4, 2).iter().all(|served| served.cached > 0));
    assert_eq!(fleet.state(), CheckState::Failed(Mismatch::Events));
}

#[test]
fn a_kind_loses_its_pass_if_engines_keep_reporting_more_and_regains_it_slowly() {
    let mut fleet = Fleet::new(Some(TEMPLATE));
    let mut next = 0..;
    let mut states = |count: usize, extra: u64| {
        let mut serve = |nth| {
            fleet.serve_with(&conversation(nth, 1), extra);
            fleet.state()
        };
        next.by_ref()
            .take(count)
            .map(&mut serve)
            .collect::<Vec<_>>()
    };
    let (passed, failed) = (CheckState::Passed, CheckState::Failed(Mismatch::Unreported));
    assert_eq!(states(5, 400), [passed, passed, passed, failed, failed]);
    let recovery = states(16, 0);
    assert_eq!((recovery[12], recovery[15]), (failed, passed));
}
