//! Requests stay in their gateway's zone until it is saturated, and then go only where there is room.
//!
//! Gateway `n` and engine `n` are in zone `n`.

use std::time::Duration;

use covey_crdt::id::ZoneName;
use covey_prompt::Api;
use serde_json::json;

use super::cluster::{Path, worker_spec};
use super::engine::Activity;
use super::{Call, Cluster, Engine, LIMIT, Response, SECOND};
use crate::{Config, Failure};

const ZONES: usize = 3;
const SLOTS: usize = 8;

fn zone(number: usize) -> Option<ZoneName> {
    Some(ZoneName::new(&format!("zone-{number}")).expect("a valid name"))
}

/// Starts the zones. `change` gets the number and the settings of each gateway.
fn zones_with(change: impl Fn(usize, &mut Config)) -> Cluster {
    let config_of = |gateway| {
        let mut config = Config::new((0..ZONES).map(worker_spec).collect());
        config.mesh.zone = zone(gateway);
        for (engine, spec) in config.workers.iter_mut().enumerate() {
            spec.zone = zone(engine);
            spec.slots = Some(SLOTS as u32);
        }

        change(gateway, &mut config);
        config
    };

    let configs = (0..ZONES).map(config_of).collect();
    Cluster::with_configs(configs, Engine::serving(&["m"; ZONES]))
}

fn zones() -> Cluster {
    zones_with(|_, _| {})
}

/// Returns how many requests with this label each zone has received.
fn received(cluster: &Cluster, label: &str) -> Vec<usize> {
    let engines = cluster.engines.iter();
    engines.map(|engine| engine.received(label)).collect()
}

/// Gives every zone `count` closed-loop clients, which are labelled with their zone.
fn load_every_zone(cluster: &mut Cluster, count: usize, change: impl Fn(Call) -> Call) {
    for _ in 0..count {
        for (gateway, label) in ["0", "1", "2"].into_iter().enumerate() {
            let call = Call::new(label).gateway(gateway).with("max_tokens", 100);
            cluster.send(1, &change(call).closed_loop());
        }
        cluster.step();
    }
}

#[test]
fn requests_stay_at_home_while_it_has_a_free_slot_and_then_spill_over() {
    let mut cluster = zones();

    cluster.send(SLOTS, &Call::long_stream("early"));
    cluster.run(SECOND);
    assert_eq!(received(&cluster, "early"), [SLOTS, 0, 0]);

    cluster.send(SLOTS, &Call::long_stream("late"));
    assert_eq!(cluster.engines[0].received("late"), 0);
    assert_eq!(cluster.received("late"), SLOTS);
}

#[test]
fn a_remote_worker_that_is_nearly_full_gets_no_spillover() {
    let mut cluster = zones();
    for gateway in 1..ZONES {
        cluster.send(SLOTS - 1, &Call::long_stream("remote").gateway(gateway));
    }
    cluster.run(SECOND);

    cluster.send(LIMIT, &Call::long_stream("local"));
    assert_eq!(received(&cluster, "local"), [LIMIT, 0, 0]);
}

#[test]
fn a_flood_leaves_the_other_zones_a_slot_for_their_own_requests() {
    let mut cluster = zones();

    cluster.send(ZONES * LIMIT + 5, &Call::long_stream("flood"));
    cluster.run(5 * SECOND);

    assert_eq!(received(&cluster, "flood"), [LIMIT, SLOTS - 1, SLOTS - 1]);
}

#[test]
fn a_queued_request_takes_no_remote_worker_that_is_about_to_miss_its_slo() {
    // The engines generate a token in each step of 20 ms.
    let mut cluster = zones_with(|_, config| config.slo.tpot_ms = 22.0);
    cluster.set_activity(Activity::Holding);
    for gateway in 1..ZONES {
        cluster.send(1, &Call::long_stream("remote").gateway(gateway));
    }
    cluster.run(20 * SECOND);

    cluster.send(2 * LIMIT, &Call::long_stream("flood"));
    cluster.run(5 * SECOND);
    assert_eq!(received(&cluster, "flood"), [LIMIT, 0, 0]);
}

#[test]
fn slow_start_sends_no_burst_to_another_zone() {
    for has_admission_control in [false, true] {
        let mut cluster = zones_with(|_, config| {
            if has_admission_control {
                *config = crate::tests::with_admission_control(config.clone());
            }
            for spec in &mut config.workers {
                spec.slots = None;
            }
        });
        for engine in &mut cluster.engines {
            engine.slots = 512;
        }

        cluster.send(100, &Call::long_stream("burst"));
        cluster.run(5 * SECOND);
        assert_eq!(received(&cluster, "burst"), [100, 0, 0]);
    }
}

#[test]
fn a_request_that_has_failed_abroad_waits_for_its_own_zone() {
    let mut cluster = zones();
    for engine in &mut cluster.engines[1..] {
        engine.response = Response::Status(500);
    }
    cluster.send(SLOTS, &Call::new("running").with("max_tokens", 500));
    cluster.run(SECOND);

    // The second foreign zone has room, but the retry does not try it.
    cluster.send(1, &Call::new("single").with("max_tokens", 100));
    cluster.expect(1, "single", 200);
    let counts = received(&cluster, "single");
    assert_eq!((counts[0], counts[1] + counts[2]), (1, 1));

    // Only requests that find their zone full try another one.
    cluster.send(2 * SLOTS, &Call::new("burst").with("max_tokens", 100));
    cluster.expect(2 * SLOTS, "burst", 200);

    let counts = received(&cluster, "burst");
    assert!((1..=SLOTS).contains(&(counts[1] + counts[2])), "{counts:?}");
}

#[test]
fn requests_wait_at_home_if_every_zone_is_full() {
    let mut cluster = zones();
    load_every_zone(&mut cluster, 4 * LIMIT, |call| call);
    cluster.run(20 * SECOND);

    for (home, label) in ["0", "1", "2"].into_iter().enumerate() {
        let at_home = cluster.engines[home].received(label);
        assert!(at_home > 10 * SLOTS, "{at_home}");
        assert_eq!(at_home, cluster.received(label));
    }
    cluster.assert_within_limits();
}

#[test]
fn an_urgent_backlog_takes_no_slots_from_the_requests_of_a_full_zone() {
    let mut cluster = zones();
    load_every_zone(&mut cluster, 4 * LIMIT, |call| {
        let priority = if call.gateway == 0 { 0 } else { 5 };
        call.with("priority", priority)
    });
    cluster.run(20 * SECOND);

    assert_eq!(received(&cluster, "0")[1..], [0, 0]);
}

#[test]
fn a_queue_in_a_separate_zone_delays_nobody_here() {
    let mut cluster = zones_with(|gateway, config| {
        config.workers.retain(|spec| spec.zone == zone(gateway));
    });
    cluster.send(3 * LIMIT, &Call::long_stream("flood"));
    cluster.run(3 * SECOND);
    assert_eq!(received(&cluster, "flood"), [LIMIT, 0, 0]);

    cluster.send(LIMIT, &Call::long_stream("other").gateway(1));
    assert_eq!(received(&cluster, "other"), [0, LIMIT, 0]);
}

#[test]
fn a_follow_up_goes_to_its_cached_conversation_from_any_zone() {
    let mut cluster = zones();

    let conversation = Call::new("turn").prompt_tokens(4_000).conversation();
    cluster.send(1, &conversation);
    cluster.run_until("each gateway has had two turns", |cluster| {
        cluster.received("turn") == 2 * ZONES
    });

    assert_eq!(received(&cluster, "turn"), [2 * ZONES, 0, 0]);
}

#[test]
fn a_follow_up_that_may_not_queue_spills_over_instead_of_failing() {
    let mut cluster = zones_with(|_, config| config.queue_timeout = Duration::ZERO);
    let first_turn = Call::new("turn").prompt_tokens(4_000).topic(1);
    assert_eq!(cluster.engine_for(&first_turn), 0);

    // Only follow-ups fill a worker up to its limit while other zones have room.
    let (_, follow_up) = first_turn
        .conversation()
        .follow_up(0, 1)
        .expect("a next turn");
    let follow_up = Call::long_stream("next").with("messages", follow_up.body["messages"].clone());
    cluster.send(LIMIT + 2, &follow_up);

    assert_eq!(cluster.received("next"), LIMIT + 2);
}

#[test]
fn a_system_prompt_in_another_zone_attracts_no_new_conversation() {
    let system_prompt = "You are a careful assistant. ".repeat(1_000);
    let question = |number: usize| format!("Question {number}. ").repeat(600);
    let as_chat = |number| {
        let system = json!({"role": "system", "content": system_prompt});
        let user = json!({"role": "user", "content": question(number)});
        Call::new("new").with("messages", json!([system, user]))
    };
    let as_text = |number| {
        let mut call = Call::new("new").with("prompt", system_prompt.clone() + &question(number));
        call.api = Api::Completions;
        call
    };

    for call in [&as_chat as &dyn Fn(usize) -> Call, &as_text] {
        let mut cluster = zones();
        for (number, gateway) in [0, 1, 0, 0, 0, 0, 2].into_iter().enumerate() {
            assert_eq!(cluster.engine_for(&call(number).gateway(gateway)), gateway);
            cluster.run(SECOND);
        }
    }
}

#[test]
fn a_zone_without_a_healthy_worker_competes_for_the_others_until_it_recovers() {
    let mut cluster = zones();
    for gateway in 1..ZONES {
        let call = Call::new("remote").gateway(gateway).with("max_tokens", 100);
        cluster.send(2 * LIMIT, &call.closed_loop());
    }
    for gateway in 0..ZONES {
        cluster.cut(Path { gateway, engine: 0 }, Failure::Unreachable);
    }
    cluster.run(5 * SECOND);

    cluster.send(SLOTS, &Call::new("homeless"));
    cluster.expect(SLOTS, "homeless", 200);

    cluster.disconnect("remote");
    cluster.heal();
    cluster.run(10 * SECOND);
    assert_eq!(cluster.engine_for(&Call::new("back")), 0);
}

#[test]
fn a_retry_leaves_a_zone_that_has_more_failing_workers_than_the_request_has_attempts() {
    const LOCAL_WORKERS: usize = 4;

    for status in [429, 500, 503] {
        let mut config = Config::new((0..=LOCAL_WORKERS).map(worker_spec).collect());
        config.mesh.zone = zone(0);
        for (engine, spec) in config.workers.iter_mut().enumerate() {
            spec.zone = zone(engine / LOCAL_WORKERS);
        }

        let engines = Engine::serving(&["m"; LOCAL_WORKERS + 1]);
        let mut cluster = Cluster::with_configs(vec![config], engines);
        for engine in &mut cluster.engines[..LOCAL_WORKERS] {
            engine.response = Response::Status(status);
        }

        cluster.send(1, &Call::new("retried"));
        cluster.expect(1, "retried", 200);
        assert_eq!(cluster.received("retried"), 2, "{status}");
    }
}

#[test]
fn an_unlisted_zone_gets_no_request_retry_or_cross_check() {
    for status in [400, 500, 503] {
        let mut cluster = zones_with(|gateway, config| {
            if gateway == 0 {
                config.workers.retain(|spec| spec.zone != zone(2));
            }
        });
        cluster.engines[0].response = Response::Status(status);
        cluster.engines[1].response = Response::Status(status);

        cluster.send(4 * LIMIT, &Call::new("private").closed_loop());
        cluster.run(10 * SECOND);

        let counts = received(&cluster, "private");
        assert!(counts[1] > 0 && counts[2] == 0, "{status}: {counts:?}");
    }
}

#[test]
fn a_zone_that_is_about_to_miss_its_slo_spills_over_before_it_is_full() {
    // The engines generate a token in each step of 20 ms.
    for (tpot_ms, expected) in [(100.0, 0), (22.0, 1)] {
        let mut cluster = zones_with(|_, config| config.slo.tpot_ms = tpot_ms);
        cluster.set_activity(Activity::Holding);
        // Enough streams that sparing them is worth the round trip.
        cluster.send(SLOTS - 2, &Call::long_stream("running"));
        cluster.run(20 * SECOND);

        cluster.send(1, &Call::long_stream("new"));
        let counts = received(&cluster, "new");
        assert_eq!(counts[1] + counts[2], expected, "{tpot_ms} ms");
    }
}

#[test]
fn the_first_owner_of_a_worker_is_in_its_zone() {
    let cluster = zones();

    for gateway in 0..ZONES {
        for worker in cluster.router(gateway).fleet_snapshot().workers() {
            assert_eq!(worker.is_first_owner(), !worker.is_remote());
        }
    }
}
