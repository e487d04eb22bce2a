//! Gateway processes whose wall clocks are wrong or step. Clients and the other gateways must not notice.

#![cfg(target_os = "linux")]

use crate::kit::*;

const HOUR_S: i64 = 3_600;
const YEAR_S: i64 = 365 * 24 * HOUR_S;

/// Starts conversations at every gateway, and continues each of them at every gateway.
async fn assert_follow_ups_hit(gateways: &[&Process], round: &str) {
    let mut conversations = Vec::new();
    for (index, gateway) in gateways.iter().cycle().take(12).enumerate() {
        conversations.push(Conversation::start(gateway, &format!("{round}-{index}")).await);
    }
    until_converged(gateways).await;

    for conversation in &mut conversations {
        for gateway in gateways {
            assert!(conversation.is_continued_by(gateway).await, "{round}");
        }
    }
}

fn doctor(gateway: &Process) -> (Option<i32>, String) {
    let (code, output, _) = output_of(covey(&["doctor"]).env("COVEY_ADMIN", &gateway.admin));
    (code, output)
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_ups_hit_although_a_clock_starts_wrong_and_keeps_stepping() {
    let workers = FakeWorker::fleet(&[MODEL; 6]).await;
    let mesh = Mesh::new().unwrap();
    let settings = Process::settings("gateway", &urls(&workers));
    let healthy = Process::members(&mesh, 2, &settings).await;
    let clock = WallClock::ahead_by(-2);
    let wrong = clock.start(&workers, &mesh.add_member("wrong")).await;
    let gateways = [&healthy[0], &healthy[1], &wrong];
    until_converged(&gateways).await;

    for offset_s in [-2, 0, -HOUR_S / 2, HOUR_S / 2] {
        clock.set_ahead_by(offset_s);
        assert_follow_ups_hit(&gateways, &format!("at{offset_s}")).await;
    }

    let hint = "hint: the clock on wrong is 30 min ahead of";
    until("the hint", || doctor(&healthy[0]).1.contains(hint)).await;
    assert_eq!(doctor(&healthy[0]).0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_ran_alone_with_a_wrong_clock_ends_no_grace_period() {
    for offset_s in [-YEAR_S, YEAR_S] {
        let workers = FakeWorker::fleet(&[MODEL; 6]).await;
        let mesh = Mesh::new().unwrap();
        let settings = Process::settings("gateway", &urls(&workers));
        let healthy = Process::members(&mesh, 2, &settings).await;
        let mut draining = Conversation::start(&healthy[0], "draining").await;
        let drain = ["workers", "drain", &draining.worker, "--grace=1h"];
        let drained = output_of(covey(&drain).env("COVEY_ADMIN", &healthy[0].admin));
        assert_eq!(drained.0, Some(0));

        // Without seeds, the gateway stays alone until another one knows both sides.
        let without_seeds = |name| {
            let settings = mesh.add_member(name);
            settings.split("mesh.seeds").next().unwrap().to_owned()
        };
        let clock = WallClock::ahead_by(offset_s);
        let alone = clock.start(&workers, &without_seeds("alone")).await;
        Conversation::start(&alone, "alone").await;

        let bridge = without_seeds("bridge") + &Mesh::seeds(&mesh.addresses());
        let bridge = Process::at(&urls(&workers), &[&bridge]).await;
        let gateways = [&healthy[0], &healthy[1], &alone, &bridge];
        until_converged(&gateways).await;

        for gateway in gateways {
            assert!(draining.is_continued_by(gateway).await, "{offset_s}");
        }
        assert_follow_ups_hit(&gateways, "together").await;
        let worker = &workers[draining.worker[1..].parse::<usize>().unwrap()];
        let requests = worker.state().requests.clone();
        let is_new =
            |request: &Recorded| String::from_utf8_lossy(&request.body).contains("together");
        assert!(!requests.iter().any(is_new), "the drain has ended");
    }
}
