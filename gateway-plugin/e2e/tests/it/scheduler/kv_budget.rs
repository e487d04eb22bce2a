//! New conversations wait when the KV caches are really full, and only then (I15, I17).

use std::time::{Duration, Instant};

use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::clients::{Call, Clients, unique_message};
use super::engine::{Capacity, Engine};
use super::gateways::{Keys, settings_for, start, stated_slots};
use crate::kit::*;

/// This gauge exists only while a gateway enforces the KV budget.
const WORKING_SET: &str = "covey_model_working_set_ratio";

/// Endless conversations of about 2,000 tokens with short pauses, which make a cache worth protecting.
struct Conversations {
    /// The gateways that the turns are sent to, in round-robin order.
    gateways: watch::Sender<Vec<Api>>,
    _tasks: JoinSet<()>,
}

impl Conversations {
    /// Starts `count` conversations, and waits until all gateways enforce the KV budget.
    async fn start(count: usize, output_tokens: u32, gateways: &[Process]) -> Self {
        let apis = gateways.iter().map(|gateway| Api::clone(gateway)).collect();
        let (sender, receiver) = watch::channel(apis);
        let mut tasks = JoinSet::new();
        for index in 0..count {
            tasks.spawn(converse(index, output_tokens, receiver.clone()));
        }

        for gateway in gateways {
            gateway.until_above(WORKING_SET, 0.0).await;
        }
        Self {
            gateways: sender,
            _tasks: tasks,
        }
    }
}

async fn converse(first_gateway: usize, output_tokens: u32, gateways: watch::Receiver<Vec<Api>>) {
    let mut messages = vec![unique_message(2_000)];
    for position in first_gateway.. {
        let call = Call::new("turn")
            .with("stream", true)
            .with("max_tokens", output_tokens)
            .with("messages", messages.clone());
        let gateways = gateways.borrow().clone();
        let request = call.request(&gateways[position % gateways.len()]);
        assert_eq!(status_of(request).await, 200);

        messages.push(json!({"role": "assistant", "content": "hi"}));
        messages.push(unique_message(12));
        sleep(Duration::from_millis(300)).await;
    }
}

#[tokio::test]
async fn ignored_documents_do_not_use_up_the_kv_budget_at_any_gateway() {
    // The context is as large as the cache, so only the metrics can show that a prompt does not fill that cache.
    let capacity = Capacity {
        slots: 16,
        cache_tokens: 160_000,
        context_tokens: 160_000,
    };
    let engines = Engine::fleet(2, capacity).await;
    let total = |label| -> usize { engines.iter().map(|engine| engine.received(label)).sum() };
    let keys = Keys::new(3);
    let mesh = Mesh::new().unwrap();
    let settings = settings_for(&engines).with(&[&stated_slots(&engines), &keys.setting]);
    let gateways = Process::members(&mesh, 2, &settings).await;
    let _conversations = Conversations::start(6, 1, &gateways).await;

    let mut attacker = Clients::of(&gateways[0]);
    while engines.iter().any(|engine| engine.received("padded") == 0) {
        let before = total("padded");
        let documents = json!([{"text": format!("{before:03} ").repeat(250_000)}]);
        let padded = Call::long_stream("padded").with("documents", documents);
        attacker.send(1, &padded.tenant(1));
        until("the stream starts", || total("padded") > before).await;
    }

    for gateway in &gateways {
        let started = Instant::now();
        let mut clients = Clients::of(gateway);
        clients.send(4, &Call::new("ordinary").tenant(2).prompt_tokens(500));
        clients.expect(4, "ordinary", 200).await;
        assert_within(started.elapsed(), 2);

        // The estimate must be corrected. Giving up the KV budget would also let the requests through.
        let working_set = async || gateway.metric(WORKING_SET).await;
        until_read(WORKING_SET, working_set, |ratio| *ratio < 0.5).await;
    }
    assert!(attacker.statuses("padded").is_empty());
}

#[tokio::test]
async fn a_new_conversation_gets_a_slot_at_a_worker_that_another_pool_keeps_full() {
    const CLIENTS: usize = 48;
    let engines = Engine::fleet(1, Capacity::DEFAULT).await;
    let engine = &engines[0];
    let models = format!("w0.models = ['{MODEL}', 'other']");
    let gateways = [start(settings_for(&engines), &[&stated_slots(&engines), &models]).await];
    let _conversations = Conversations::start(4, 1, &gateways).await;

    // These requests wait only for a slot, whereas a new conversation also needs headroom.
    let flood = Call::new("flood").with("model", "other");
    let mut clients = Clients::of(&gateways[0]);
    clients.keep_sending(CLIENTS, &flood.with("max_tokens", 20));
    until("the worker is full", || engine.received("flood") > CLIENTS).await;

    let flood_max = engine.received("flood") + 3 * CLIENTS;
    clients.send(8, &Call::new("new").prompt_tokens(200));
    until("the conversations start, or keep being overtaken", || {
        engine.received("new") == 8 || engine.received("flood") > flood_max
    })
    .await;
    assert_eq!(engine.received("new"), 8);
    engine.assert_within_limit();
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_gateway_that_was_stopped_admits_no_conversations_into_a_full_cache() {
        const QUEUED_PER_GATEWAY: usize = 10;
        let capacity = Capacity {
            slots: 64,
            cache_tokens: 54_000,
            ..Capacity::DEFAULT
        };
        let engines = Engine::fleet(1, capacity).await;
        let engine = &engines[0];
        let mesh = Mesh::new().unwrap();
        let settings = settings_for(&engines).with(&[&stated_slots(&engines)]);
        let gateways = Process::members(&mesh, 2, &settings).await;

        // The conversations move to the gateway that keeps running, so they fill the cache the whole time.
        let conversations = Conversations::start(18, 70, &gateways).await;
        until("several turns", || engine.received("turn") > 100).await;
        let running = Api::clone(&gateways[0]);
        conversations.gateways.send_replace(vec![running]);
        sleep(Duration::from_secs(2)).await;

        let mut newcomers = Vec::new();
        for gateway in gateways.iter().rev() {
            let mut clients = Clients::of(gateway);
            clients.send(QUEUED_PER_GATEWAY, &Call::new("new").prompt_tokens(18_000));
            newcomers.push(clients);

            let gauge = "covey_model_waiting_for_headroom_requests";
            // If the burst delays the turns on a busy machine, the engine falls idle and rightly gets a newcomer.
            let queued = async || metric(gateway, gauge, &[]).await.unwrap_or(0.0) as usize;
            until_read(gauge, queued, |queued| {
                queued + engine.received("new") >= QUEUED_PER_GATEWAY
            })
            .await;
        }
        sleep(Duration::from_secs(2)).await;
        let admitted = engine.received("new");
        assert!(admitted <= gateways.len(), "{admitted} newcomers started");

        for stop in 1..=6 {
            gateways[1].signal(Signal::STOP);
            sleep(Duration::from_secs(2)).await;
            assert_eq!(engine.received("new"), admitted, "during stop {stop}");

            gateways[1].signal(Signal::CONT);
            sleep(Duration::from_secs(2)).await;
            assert_eq!(engine.received("new"), admitted, "after stop {stop}");
        }

        // A new mesh thread would start with an empty replica, and see no conversations.
        let stalled = [("reason", "stalled")];
        let restarts = metric(&gateways[1], "covey_mesh_restarts_total", &stalled).await;
        assert_eq!(restarts, Some(0.0), "a pause is not a stall");

        drop(conversations);
        until("the free cache is used", || {
            engine.received("new") > admitted
        })
        .await;
    }
}
