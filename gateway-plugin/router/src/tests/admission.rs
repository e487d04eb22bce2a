//! Admission by the working set, and the copies of a shared prefix.

use std::task::{Context, Poll, Waker};

use super::*;

/// Returns a prompt with a prefix that all have, and `own_tokens` of one conversation.
fn turn(shared_tokens: u32, conversation: u32, own_tokens: u32) -> RequestKey {
    let tokens =
        (0..shared_tokens).chain((0..own_tokens).map(|nth| (conversation + 1) << 16 | nth));
    key(&tokens.flat_map(u32::to_le_bytes).collect::<Vec<_>>())
}

fn poll(dispatch: &mut Dispatch) -> Option<Result<Lease, Rejection>> {
    match dispatch.poll_lease(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// One worker with agents that have 1,000 own tokens after a shared prefix of 4,000.
struct Agents {
    rig: Rig,
    own_tokens: u32,
}

impl Agents {
    /// Starts conversations, and continues them until the router knows that they return.
    fn new(count: u32, capacity_tokens: Option<u64>) -> Self {
        Self::with_own_tokens(1_000, count, capacity_tokens)
    }

    fn with_own_tokens(own_tokens: u32, count: u32, capacity_tokens: Option<u64>) -> Self {
        let mut rig = Rig::new(Config {
            queue_timeout: Duration::from_secs(20),
            // Without headroom for bursts, a single newcomer is enough to form a queue.
            tuning: Tuning {
                peak_share: 0.0,
                ..Tuning::DEFAULT
            },
            ..with_admission_control(config(&["a"]))
        });
        let (boot_id, before) = (
            BootId::new("boot").expect("a boot ID"),
            rig.router.link().incarnation(&id("a")),
        );
        rig.router.probes().publish_boot_id(
            &worker(&rig.router, "a"),
            before,
            boot_id,
            capacity_tokens,
        );
        rig.pump();
        let mut agents = Self { rig, own_tokens };
        (0..8).for_each(|_| agents.converse(count));
        agents
    }

    fn send(&self, conversation: u32) -> Dispatch {
        self.rig
            .router
            .dispatch(Request::hashed(turn(4_000, conversation, self.own_tokens)))
    }

    /// Serves the next turn of the first conversations. None of them may wait.
    fn converse(&mut self, count: u32) {
        self.own_tokens += 4;
        self.rig.wait_ms(600);
        for conversation in 0..count {
            let lease = poll(&mut self.send(conversation)).expect("it does not wait");
            lease.expect("a worker").finish(End::Completed);
            self.rig.pump();
        }
        self.rig.router.tick();
    }
}

#[test]
fn a_new_conversation_waits_until_live_ones_end_although_its_prefix_is_cached() {
    let mut agents = Agents::new(12, Some(17_500));
    let mut new = agents.send(99);
    for _ in 0..3 {
        assert!(poll(&mut new).is_none());
        agents.converse(12);
    }
    let (router, roster) = (
        Arc::clone(&agents.rig.router),
        agents.rig.router.fleet_snapshot(),
    );
    let pool = roster.models().pools().next().expect("a pool");
    let share = router
        .working_set_ratio(pool)
        .expect("conversations return");
    assert!(
        (0.92..0.97).contains(&share) && pool.waiting_for_headroom() == 1,
        "the prefix counts once: {share}"
    );
    (0..3).for_each(|_| agents.converse(6));
    let lease = poll(&mut new).expect("room").expect("a worker");
    assert_eq!(lease.decision().waited_for, Some(Wait::Headroom));
}

#[test]
fn a_queue_forms_only_when_the_cache_clearly_overflows() {
    for (own_tokens, running, starts) in
        [(10_000, 0, true), (20_000, 0, false), (10_000, 12, false)]
    {
        let mut agents = Agents::with_own_tokens(10_000, 12, Some(126_000));
        let config = Config {
            tuning: Tuning::DEFAULT,
            ..Config::clone(&agents.rig.router.config())
        };
        agents.rig.router.configure(config).expect("valid settings");
        agents.converse(12);

        let _running: Vec<_> = (0..running)
            .map(|conversation| poll(&mut agents.send(conversation)))
            .collect();
        let request = Request::hashed(turn(4_000, 99, own_tokens));
        let mut new = agents.rig.router.dispatch(request);
        assert_eq!(poll(&mut new).is_some(), starts, "{own_tokens}, {running}");
    }
}

#[test]
fn a_resumed_gateway_waits_for_its_silent_peers_but_not_for_two_seconds() {
    let mut agents = Agents::new(12, Some(17_500));
    let mut new = agents.send(99);
    assert!(poll(&mut new).is_none());

    agents.rig.wait_ms(2_000);
    agents.rig.router.link().view().set_unreachable_share(1.0);
    let mut waited_ms = 0;
    while waited_ms < 5_000 && poll(&mut new).is_none() {
        agents.rig.router.tick();
        agents.rig.wait_ms(20);
        waited_ms += 20;
    }
    assert!((1_500..2_000).contains(&waited_ms), "{waited_ms}");
}

#[test]
fn cheap_requests_pass_a_queue_until_their_budget_is_used_up() {
    let agents = Agents::new(12, Some(17_500));
    let mut long = agents.send(99);
    assert!(poll(&mut long).is_none());

    let mut passed = 0;
    for conversation in 100..300 {
        let question = Request::hashed(turn(0, conversation, 200));
        if let Some(lease) = poll(&mut agents.rig.router.dispatch(question)) {
            lease.expect("a worker").finish(End::Completed);
            passed += 1;
        }
    }
    assert!((1..50).contains(&passed), "{passed}");
}

#[test]
fn nothing_waits_if_there_is_room_or_the_size_is_unknown_or_admission_is_off() {
    for capacity_tokens in [Some(30_000), None] {
        assert!(poll(&mut Agents::new(12, capacity_tokens).send(99)).is_some());
    }
    let mut agents = Agents::new(12, Some(17_500));
    let (mut waiting, mut config) = (agents.send(98), Config::clone(&agents.rig.router.config()));
    assert!(poll(&mut waiting).is_none());
    config.admission_control.insert(model("m"), false);
    agents.rig.router.configure(config).expect("valid settings");
    agents.converse(12);
    assert!(poll(&mut waiting).is_some() && poll(&mut agents.send(99)).is_some());
}

#[test]
fn a_short_timeout_keeps_protecting_the_cache_but_does_not_starve_new_conversations() {
    let mut agents = Agents::with_own_tokens(10_000, 12, Some(138_000));
    let started_at = agents.rig.router.clock().now();

    let mut waiting = Vec::new();
    let mut results = Vec::new();
    while !results.contains(&None) {
        assert!(results.len() < 300, "no new conversation has started");
        let conversation = 100 + (waiting.len() + results.len()) as u32;
        let mut request = Request::hashed(turn(4_000, conversation, 10_000));
        request.prompt.is_first_turn = true;
        waiting.push(agents.rig.router.dispatch(request));

        waiting.retain_mut(|dispatch| {
            poll(dispatch)
                .map(|result| results.push(result.err()))
                .is_none()
        });

        agents.converse(12);
    }

    assert_eq!(results[0], Some(Rejection::QueueTimeout));
    assert_eq!(agents.rig.router.clock().since(started_at).as_secs(), 150);
}

#[test]
fn an_evicted_conversation_stops_waiting_for_headroom_before_the_timeout() {
    let mut agents = Agents::with_own_tokens(10_000, 12, Some(136_000));
    // The second of these conversations evicts the first.
    for conversation in [50, 51] {
        agents
            .rig
            .route(&turn(4_000, conversation, 10_000))
            .finish(End::Completed);
        agents.converse(12);
    }

    let mut returning = agents.send(50);
    let lease = loop {
        match poll(&mut returning) {
            Some(result) => break result.expect("a started conversation should not be rejected"),
            None => agents.converse(12),
        }
    };
    assert_eq!(lease.decision().waited.as_secs(), 10);
}

#[test]
fn streams_that_share_a_long_prefix_use_all_workers() {
    for is_burst in [true, false] {
        let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b", "c", "d"]);
        let start = |conversation| {
            let mut lease = rig.route(&turn(16_000, conversation, 200));
            if !is_burst {
                rig.wait_ms(100);
                lease.first_token();
                rig.pump();
            }
            lease
        };
        let _running: Vec<_> = (0..48).map(start).collect();
        let requests =
            ["a", "b", "c", "d"].map(|name| worker(&rig.router, name).local_load().requests);
        assert!(
            requests.iter().all(|it| (10..=14).contains(it)),
            "{requests:?}"
        );
    }
}

/// Hazard: without streaming, the decode time looks like a slow prefill, so the document seems worth a long wait.
#[test]
fn non_streaming_questions_do_not_queue_for_a_document_while_other_workers_are_idle() {
    for document_tokens in [2_000, 16_000] {
        let names = ["a", "b", "c", "d"];
        let mut rig = Rig::with_workers(Policy::CacheAware, &names);
        for worker in rig.router.fleet_snapshot().workers() {
            worker.load.capacity.lock().limit.set_stated(Some(8));
        }

        let router = Arc::clone(&rig.router);
        let ask = |question: u32| {
            let prompt = format!("{}{question:080}", "word".repeat(document_tokens));
            let body = serde_json::json!({ "prompt": prompt }).to_string();
            let request = router.read(Some(Api::Completions), body.as_bytes());
            let lease = poll(&mut router.dispatch(request)).expect("it does not wait");
            lease.expect("a worker")
        };

        let mut first = ask(0);
        rig.wait_ms(6_000);
        first.first_token();
        first.finish(End::Completed);
        rig.wait_ms(1_000);

        let _running: Vec<_> = (1..=24).map(ask).collect();
        let requests = names.map(|name| worker(&router, name).local_load().requests);
        assert!(requests.iter().all(|count| *count <= 8), "{requests:?}");
    }
}

/// Hazard: an engine with one slot, such as Ollama, caches only its latest conversation.
#[test]
fn chats_that_take_turns_start_on_different_idle_workers() {
    let names = ["a", "b", "c", "d", "e", "f"];
    for count in 2..=names.len() {
        let mut rig = Rig::with_workers(Policy::CacheAware, &names[..count]);

        let workers: Vec<_> = (0..4 * count as u32)
            .map(|chat| rig.serve(&prompt(chat)).no())
            .collect();
        for recent in workers.windows(count) {
            let distinct: std::collections::BTreeSet<_> = recent.iter().collect();
            assert_eq!(distinct.len(), count, "{workers:?}");
        }
    }
}

#[test]
fn the_working_set_ratio_ignores_the_kv_budget() {
    let agents = Agents::new(12, Some(17_500));
    let router = &agents.rig.router;
    let fleet = router.fleet_snapshot();
    let pool = fleet.models().pools().next().expect("a pool");
    let before = router
        .working_set_ratio(pool)
        .expect("conversations return");

    for worker in fleet.workers() {
        let mut control = worker.learned.kv_control();
        control.scale = 2.0;
        worker.learned.kv_controller.lock().adopt(control);
    }

    assert_eq!(router.working_set_ratio(pool), Some(before));
    assert_eq!(router.kv_budget_utilization(pool), Some(before / 2.0));
}

#[test]
fn requests_that_queue_at_a_nearly_empty_cache_have_waited_for_a_slot() {
    let mut agents = Agents::new(12, Some(60_000));
    let router = Arc::clone(&agents.rig.router);
    for worker in router.fleet_snapshot().workers() {
        worker.load.capacity.lock().limit.set_stated(Some(1));
    }

    let mut requests: Vec<_> = (100..106)
        .map(|conversation| agents.send(conversation))
        .collect();
    let mut running = Vec::new();
    requests.retain_mut(|request| {
        let lease = poll(request);
        let is_queued = lease.is_none();
        running.extend(lease);
        is_queued
    });
    assert_eq!(requests.len(), 3);

    drop(running);
    agents.rig.wait_ms(100);
    router.tick();
    for request in &mut requests {
        let lease = poll(request).expect("a free slot").expect("a worker");
        assert_eq!(lease.decision().waited_for, Some(Wait::Slot));
    }
}
