//! New conversations wait when the KV caches are really full (I15, I17).

use std::time::Duration;

use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::clients::{Call, Clients, unique_message};
use super::engine::{Capacity, Engine};
use super::gateways::{settings_for, stated_slots};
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
        pace(Duration::from_millis(300)).await;
    }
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
        let moved_at = engine.received("turn");
        until("two more turns each", || {
            engine.received("turn") > moved_at + 2 * 18
        })
        .await;
        until_metric(&gateways[1], "covey_gateway_requests_in_flight", &[], 0.0).await;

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
        let_run(Duration::from_secs(2)).await;
        let admitted = engine.received("new");
        assert!(admitted <= gateways.len(), "{admitted} newcomers started");

        for stop in 1..=6 {
            gateways[1].signal(Signal::STOP);
            let_run(Duration::from_secs(2)).await;
            assert_eq!(engine.received("new"), admitted, "during stop {stop}");

            gateways[1].signal(Signal::CONT);
            let_run(Duration::from_secs(2)).await;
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
