//! One mesh of gateway processes across three zones, which are 100 ms apart.

mod boundaries;
mod fleet;
mod guide;
mod incidents;
mod neighbours;
mod network;
mod watch;

use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};

use self::fleet::{AP, Answer, EU, Fleet, SLOTS, US, ZONES, respond};
use crate::kit::*;

/// Returns the first turn of a conversation that shares no prefix with any other.
fn new_conversation() -> Value {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    chat(MODEL, COUNT.fetch_add(1, Ordering::Relaxed), 200)
}

/// Starts a conversation in a zone, and returns its second turn. Recomputing it costs far more than a round trip.
async fn start_long_conversation(fleet: &Fleet, zone: usize) -> Value {
    let mut body = new_conversation();
    let text = body["messages"][0]["content"].as_str().unwrap().repeat(100);
    body["messages"][0]["content"] = text.into();
    assert_eq!(fleet.ask(zone, &body).await.zone, ZONES[zone]);

    body["messages"].as_array_mut().unwrap().extend([
        json!({"role": "assistant", "content": "hi"}),
        json!({"role": "user", "content": "Go on."}),
    ]);
    body
}

async fn assert_new_conversations_stay_at_home(fleet: &Fleet) {
    for (zone, name) in ZONES.into_iter().enumerate() {
        for _ in 0..3 {
            assert_eq!(fleet.ask(zone, &new_conversation()).await.zone, name);
        }
    }
}

/// Runs a `covey` command against a gateway. Returns the exit code and everything that the command printed.
fn run(gateway: &Process, args: &[&str]) -> (Option<i32>, String) {
    let (code, output, errors) = output_of(covey(args).env("COVEY_ADMIN", &gateway.admin));
    (code, output + &errors)
}

/// Returns a worker's state, or `None` if the gateway does not list the worker.
fn state(gateway: &Process, id: &str) -> Option<String> {
    let (_, table) = run(gateway, &["workers", "list"]);
    let row = table.lines().find_map(|line| line.strip_prefix(id))?;
    // The zone comes first.
    row.split_whitespace().nth(1).map(str::to_owned)
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_leave_their_zone_only_for_room_or_a_cache_and_never_for_an_unlisted_zone() {
    let fleet = Fleet::start().await;
    let gateway = &fleet.gateways[EU];
    assert_new_conversations_stay_at_home(&fleet).await;

    // A follow-up goes to its cached worker, unless the gateway leaves out that worker's zone.
    let cached_in_us = start_long_conversation(&fleet, US).await;
    let cached_in_ap = start_long_conversation(&fleet, AP).await;
    fleet.until_replicated().await;
    let followed = fleet.ask(EU, &cached_in_us).await;
    assert_eq!([followed.zone, followed.reason], ["us", "cache_hit"]);
    assert_eq!(fleet.ask(EU, &cached_in_ap).await.zone, "eu");

    // The local worker now holds its requests, until it is so full that one goes elsewhere.
    fleet.workers[EU].set_script(|_| vec![Step::Await, chat_json("late")]);
    let mut held = Vec::new();
    let spilled = loop {
        let before = fleet.received();
        let request = response_of(gateway.post(CHAT).json(&new_conversation()));
        let answer = tokio::spawn(async { Answer::read(request.await).await });
        until("a worker has the request", || fleet.received() != before).await;

        if fleet.received()[EU] == before[EU] {
            break answer.await.unwrap();
        }
        held.push(answer);
    };
    assert!(held.len() >= SLOTS / 2, "only {} stayed", held.len());
    assert_eq!([&spilled.zone, &spilled.reason], ["us", "spillover"]);

    let (_, explanation) = run(gateway, &["explain", &spilled.request_id]);
    for expected in ["w1 in the remote zone us", "(spillover)", "DISTANCE"] {
        assert!(explanation.contains(expected), "{explanation}");
    }

    fleet.workers[EU].set_script(respond);
    fleet.workers[EU].release(held.len());
    for answer in held {
        assert_eq!(answer.await.unwrap().zone, "eu");
    }
    // The follow-up counts too.
    until_metric(gateway, "covey_gateway_spillover_requests_total", &[], 2.0).await;

    // A request is retried in every listed zone, but fails rather than going to the unlisted one.
    for worker in &fleet.workers[..AP] {
        worker.set_script(|_| vec![reply("503 Unavailable", "text/plain", "busy")]);
    }
    let before = fleet.received();
    assert_eq!(gateway.chat(&new_conversation()).await.status(), 503);
    assert_eq!(
        fleet.received(),
        [before[EU] + 1, before[US] + 1, before[AP]]
    );
    assert!(fleet.network.has_connected(EU, US));
    assert!(!fleet.network.has_connected(EU, AP));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_is_added_in_an_unlisted_zone_gets_no_prompts() {
    let fleet = Fleet::start().await;
    let added = FakeWorker::fleet(&[MODEL; 2]).await;
    let in_ap = format!("new-ap={}", added[0].url());
    let in_us = format!("new-us={}", added[1].url());
    let add = |gateway: usize, args: &[&str]| {
        run(
            &fleet.gateways[gateway],
            &[&["workers", "add"], args].concat(),
        )
    };
    let lists = |gateway: usize, id: &str| {
        let (_, table) = run(&fleet.gateways[gateway], &["workers", "list"]);
        table.contains(id)
    };

    let mistakes: [(&[&str], &str); 3] = [
        (&[&in_ap], "needs a zone"),
        (&[&in_ap, "--zone=ap"], "lists no worker there"),
        (&["w1", "--zone=eu"], "already exists in zone us"),
    ];
    for (args, expected) in mistakes {
        let (code, text) = add(EU, args);
        assert!(code == Some(2) && text.contains(expected), "{text}");
    }

    assert_eq!(add(AP, &[&in_ap, "--zone=ap"]).0, Some(0));
    until("a gateway that lists ap has it", || lists(US, "new-ap")).await;
    fleet.until_replicated().await;

    // Once the gateway uses the later addition, it has also seen the earlier one.
    assert_eq!(add(US, &[&in_us, "--zone=us"]).0, Some(0));
    until("a gateway that lists us has it", || lists(EU, "new-us")).await;
    assert!(!lists(EU, "new-ap"));
    let readiness = fleet.gateways[EU].page("/readyz").await;
    assert!(!readiness.contains("new-ap"), "{readiness}");

    // The ID is taken all the same.
    let (code, text) = add(EU, &[&in_ap, "--zone=eu"]);
    assert!(code == Some(2) && text.contains("another zone"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_another_zone_has_configured_cannot_be_removed() {
    let fleet = Fleet::start().await;
    let workers =
        |zone: usize, args: &[&str]| run(&fleet.gateways[zone], &[&["workers"], args].concat());
    assert_eq!(workers(AP, &["drain", "w2"]).0, Some(0));
    fleet.until_replicated().await;

    let (code, text) = workers(EU, &["remove", "w2"]);
    assert!(
        code == Some(2) && text.contains("is in the configuration of gw-"),
        "{text}"
    );
    fleet.until_replicated().await;
    assert_eq!(state(&fleet.gateways[AP], "w2").as_deref(), Some("drained"));

    // A worker that was added at run time can be removed in any zone.
    let added = FakeWorker::fleet(&[MODEL]).await;
    let spec = format!("new={}", added[0].url());
    assert_eq!(workers(AP, &["add", &spec, "--zone=ap"]).0, Some(0));
    until("it is removed", || {
        workers(EU, &["remove", "new"]).0 == Some(0)
    })
    .await;
    until("its zone has dropped it", || {
        state(&fleet.gateways[AP], "new").is_none()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_without_workers_uses_the_others_until_they_return() {
    let fleet = Fleet::start().await;

    // Retries cover the time until the gateway notices the loss.
    *fleet.network.lost_zone.lock() = Some(EU);
    assert_eq!(fleet.ask(EU, &new_conversation()).await.zone, "us");

    fleet.until_down(EU, EU).await;
    for _ in 0..3 {
        let answer = fleet.ask(EU, &new_conversation()).await;
        assert_eq!([answer.zone, answer.reason], ["us", "spillover"]);
    }

    fleet.workers[EU].state().start_time = "1764400099.5";
    *fleet.network.lost_zone.lock() = None;
    fleet.until_healthy().await;
    assert_new_conversations_stay_at_home(&fleet).await;
}

mod slow {

    use covey_mesh::limits::UNLISTED_GRACE;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn both_sides_of_a_cut_keep_serving_and_share_their_caches_again_afterwards() {
        let fleet = Fleet::start().await;
        let sent_too_early = start_long_conversation(&fleet, US).await;
        let cached_in_us = start_long_conversation(&fleet, US).await;
        let cached_in_ap = start_long_conversation(&fleet, AP).await;
        fleet.until_replicated().await;

        // This follow-up crosses the cut before any gateway can know of it. A retry saves it.
        fleet.cut_off(AP);
        let mut crossing = std::pin::pin!(fleet.ask(AP, &sent_too_early));
        let retried = tokio::select! {
            answer = &mut crossing => answer,
            // Requests that stay within a zone are unaffected in the meantime.
            () = async {
                for _ in 0..10 {
                    assert_new_conversations_stay_at_home(&fleet).await;
                }
            } => crossing.await,
        };
        assert_eq!(retried.zone, "ap");
        assert_eq!(attempts(&fleet, AP, &retried).await, ["us", "ap"]);

        // Once the cut is detected, no request is sent across it.
        fleet.until_down(AP, US).await;
        fleet.until_down(US, AP).await;
        let in_ap = fleet.ask(AP, &cached_in_us).await;
        let in_us = fleet.ask(US, &cached_in_ap).await;
        assert_eq!(attempts(&fleet, AP, &in_ap).await, ["ap"]);
        assert_eq!(attempts(&fleet, US, &in_us).await, ["us"]);
        assert_new_conversations_stay_at_home(&fleet).await;

        // Each side learns of the conversations that the other one started during the cut.
        let cached_in_us = start_long_conversation(&fleet, US).await;
        let cached_in_ap = start_long_conversation(&fleet, AP).await;
        fleet.heal();
        fleet.until_healthy().await;
        fleet.until_replicated().await;
        assert_eq!(fleet.ask(AP, &cached_in_us).await.zone, "us");
        assert_eq!(fleet.ask(US, &cached_in_ap).await.zone, "ap");
    }

    /// Hazard: a zone removes the workers that only unreachable gateways list, and its tombstones win after the cut (I22).
    #[tokio::test(flavor = "multi_thread")]
    async fn a_long_cut_leaves_no_trace_on_workers_that_one_side_does_not_list() {
        let fleet = Fleet::start().await;
        let in_ap = &fleet.gateways[AP];
        let cached_in_ap = start_long_conversation(&fleet, AP).await;

        let added = FakeWorker::fleet(&[MODEL]).await;
        let spec = format!("new={}", added[0].url());
        assert_eq!(
            run(in_ap, &["workers", "add", &spec, "--zone=ap"]).0,
            Some(0)
        );
        until("the new worker is drained", || {
            run(in_ap, &["workers", "drain", "new"]).0 == Some(0)
        })
        .await;
        fleet.until_replicated().await;

        // The length of the cut is the fault, so there is no condition to wait for.
        fleet.cut_off(EU);
        let_run(UNLISTED_GRACE * 3 / 2).await;
        let is_hidden = |shown: &str| shown.contains("w0") && !shown.contains("w2");
        fleet.gateways[EU]
            .until_page("/api/workers", is_hidden)
            .await;

        fleet.heal();
        fleet.until_replicated().await;
        assert_eq!(state(in_ap, "new").as_deref(), Some("drained"));
        let followed = fleet.ask(US, &cached_in_ap).await;
        assert_eq!([followed.zone, followed.reason], ["ap", "cache_hit"]);
    }

    /// Returns the zone of each worker that a gateway has tried for a request.
    async fn attempts(fleet: &Fleet, gateway: usize, answer: &Answer) -> Vec<String> {
        let report = fleet.gateways[gateway].json("/decisions?last=256").await;
        let decisions = report["decisions"].as_array().unwrap().iter();
        decisions
            .filter(|decision| decision["request_id"] == answer.request_id)
            .map(|decision| decision["zone"].as_str().unwrap().to_owned())
            .collect()
    }
}
