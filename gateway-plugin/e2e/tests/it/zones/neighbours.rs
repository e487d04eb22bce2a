//! A zone that could serve its own clients does not suffer for an overloaded or broken neighbour.

use tokio::task::JoinHandle;

use super::fleet::{Answer, EU, Fleet, SLOTS, US, respond};
use super::new_conversation;
use crate::kit::*;

/// The concurrency limit of a worker with [`SLOTS`].
const LIMIT: usize = SLOTS + 2;

/// Makes a zone's worker hold its requests until they are released.
fn hold_requests(fleet: &Fleet, zone: usize) {
    fleet.workers[zone].set_script(|_| vec![Step::Await, chat_json("late")]);
}

/// Sends new conversations to the gateway in [`EU`], without waiting for the responses.
fn flood(fleet: &Fleet, count: usize) -> Vec<JoinHandle<Answer>> {
    let send = |_| {
        let request = response_of(fleet.gateways[EU].post(CHAT).json(&new_conversation()));
        tokio::spawn(async { Answer::read(request.await).await })
    };
    (0..count).map(send).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overloaded_zone_leaves_its_neighbour_room_for_its_own_requests() {
    let fleet = Fleet::start().await;
    hold_requests(&fleet, EU);
    hold_requests(&fleet, US);

    let answers = flood(&fleet, 4 * LIMIT);
    until("both zones have requests", || {
        fleet.received() == [LIMIT, SLOTS, 0]
    })
    .await;
    // However long the rest of the flood waits, it takes no more of the neighbour's capacity.
    let_run(std::time::Duration::from_secs(2)).await;
    assert_eq!(fleet.received(), [LIMIT, SLOTS, 0]);

    fleet.workers[US].set_script(respond);
    fleet.ask(US, &new_conversation()).await;

    fleet.workers[EU].set_script(respond);
    fleet.workers[EU].release(LIMIT);
    fleet.workers[US].release(SLOTS);
    for answer in answers {
        answer.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_a_broken_neighbour_fails_wait_for_their_own_zone() {
    let fleet = Fleet::start().await;
    let added = FakeWorker::fleet(&[MODEL; 2]).await;
    for (index, worker) in added.iter().enumerate() {
        let spec = format!("us-{index}={}", worker.url());
        let args = ["workers", "add", &spec, "--zone=us"];
        assert_eq!(super::run(&fleet.gateways[US], &args).0, Some(0));
    }
    until_metric(&fleet.gateways[EU], "covey_worker_up", &[], 4.0).await;

    // The neighbour has as many broken workers as a request has attempts.
    for worker in added.iter().chain([&fleet.workers[US]]) {
        worker.set_script(|_| vec![reply("500 Internal Server Error", "text/plain", "broken")]);
    }
    hold_requests(&fleet, EU);

    let answers = flood(&fleet, 2 * LIMIT);
    let abroad = || {
        let at_added = added.iter().map(|worker| worker.state().requests.len());
        fleet.received()[US] + at_added.sum::<usize>()
    };
    until("some requests have failed abroad", || abroad() >= 3).await;

    fleet.workers[EU].set_script(respond);
    fleet.workers[EU].release(LIMIT);
    for answer in answers {
        assert_eq!(answer.await.unwrap().zone, "eu");
    }
}
