//! Subscribers of several gateways: competing generations, and states that are handed off.

use super::*;

/// Returns a replicated feed that is complete and has no blocks.
pub(super) fn complete_feed(key: StoredKey) -> FeedView {
    FeedView {
        key,
        is_last: true,
        is_complete: true,
        blocks: 0,
        keyspace: None,
        layout: None,
        contents: Digest::default(),
    }
}

#[test]
fn a_generation_of_an_isolated_gateway_does_not_replace_a_complete_feed() {
    let overtaken = |role| {
        let mut subscriber = begun(false);
        subscriber.handle(MonoTime::from_ms(2), batch(0));
        subscriber.handle(MonoTime::from_ms(3), batch(1));
        subscriber.handle(MonoTime::from_ms(4), Input::Role(role));
        let _before = outputs(&mut subscriber);
        subscriber
    };
    let view = |subscriber: &Subscriber, counter| {
        let generation = Generation {
            counter,
            replica_id: 9,
        };
        let key = StoredKey {
            generation,
            position: 1,
            ..subscriber.key().expect("open")
        };
        let (is_last, is_complete, blocks, keyspace) = (true, false, 0, None);
        Input::Feed(Some(FeedView {
            key,
            is_last,
            is_complete,
            blocks,
            keyspace,
            layout: None,
            contents: Digest::default(),
        }))
    };
    let mut publisher = overtaken(Role::Publisher);
    publisher.handle(MonoTime::from_ms(5), view(&publisher, 3));
    let higher = |output: &Output| matches!(output, Output::Publish(op) if op.resets_state && op.is_complete && op.key.generation.counter == 4);
    assert!(
        outputs(&mut publisher).iter().any(higher),
        "the publisher has the complete state"
    );
    assert_eq!(publisher.state().health, FeedHealth::Exact);
    publisher.handle(MonoTime::from_ms(6), view(&publisher, 5));
    assert!(
        outputs(&mut publisher).contains(&Output::RequestHandOff),
        "two publishers do not overtake each other forever"
    );
    let mut standby = overtaken(Role::Standby);
    standby.handle(MonoTime::from_ms(5), view(&standby, 3));
    assert!(
        outputs(&mut standby).contains(&Output::RequestHandOff),
        "a standby adopts the state of the other gateway"
    );
}

/// Hazard: a standby that is behind opens a generation because no gateway transfers its state to it. The replicated
/// feed then goes back to the older state.
#[test]
fn a_standby_that_is_behind_waits_for_the_state_of_the_publisher() {
    let opens = |output: &Output| matches!(output, Output::Publish(op) if op.resets_state);
    for has_replay in [false, true] {
        let mut standby = begun(has_replay);
        standby.handle(
            MonoTime::from_ms(1),
            Input::ReplayEnded {
                request_id: 1,
                outcome: ReplayEnd::Complete,
            },
        );
        standby.handle(MonoTime::from_ms(2), batch(0));
        standby.handle(MonoTime::from_ms(3), Input::Role(Role::Standby));
        let _before = outputs(&mut standby);
        let generation = Generation {
            counter: 3,
            replica_id: 9,
        };
        let key = StoredKey {
            generation,
            position: 8,
            ..standby.key().expect("open")
        };
        let view = complete_feed(key);
        standby.handle(MonoTime::from_ms(4), Input::Feed(Some(view)));
        let mut requests = 0;
        for second in 1..=10 {
            standby.handle(MonoTime::from_ms(1_000 * second), Input::HandedOff(None));
            standby.handle(MonoTime::from_ms(1_000 * second + 500), Input::Elapsed);
            let outputs = outputs(&mut standby);
            requests += outputs
                .iter()
                .filter(|output| **output == Output::RequestHandOff)
                .count();
            assert!(!outputs.iter().any(opens), "after {second} s");
        }
        assert!((5..=40).contains(&requests), "it repeats its request");
        standby.handle(MonoTime::from_ms(11_000), Input::Role(Role::Publisher));
        standby.handle(MonoTime::from_ms(14_000), Input::Elapsed);
        let now = outputs(&mut standby);
        assert_eq!(
            now.iter().any(opens),
            !has_replay,
            "the engine may have the missing batches"
        );
        if has_replay {
            let ask = now.iter().find_map(|output| {
                if let Output::RequestReplay {
                    request_id: ask, ..
                } = output
                {
                    Some(*ask)
                } else {
                    None
                }
            });
            let ask = ask.expect("a request for a replay");
            let Input::Message(batch) = batch(0) else {
                unreachable!("a batch")
            };
            standby.handle(
                MonoTime::from_ms(14_001),
                Input::Replayed {
                    request_id: ask,
                    batch,
                },
            );
            standby.handle(
                MonoTime::from_ms(14_002),
                Input::ReplayEnded {
                    request_id: ask,
                    outcome: ReplayEnd::Complete,
                },
            );
            assert!(
                outputs(&mut standby).iter().any(opens),
                "the engine has one batch, so the feed belongs to another process"
            );
        }
    }
}

/// Hazard: subscribers that are behind answer each higher generation with one of their own, as fast as the network
/// allows.
#[test]
fn overtaken_gateways_do_not_overtake_each_other_without_end() {
    let mut publisher = begun(false);
    publisher.handle(MonoTime::from_ms(2), batch(0));
    publisher.handle(MonoTime::from_ms(3), Input::Role(Role::Publisher));
    let key = publisher.key().expect("open");
    for at_ms in (10..10_000).step_by(10) {
        let generation = Generation {
            counter: at_ms as u32,
            replica_id: 9,
        };
        let view = complete_feed(StoredKey {
            generation,
            position: at_ms % 3,
            ..key.clone()
        });
        publisher.handle(MonoTime::from_ms(at_ms), Input::Feed(Some(view)));
        publisher.handle(MonoTime::from_ms(at_ms), Input::HandedOff(None));
    }
    let opened = publisher.counters().generations;
    assert!((1..=6).contains(&opened), "{opened} generations in 10 s");
}

#[test]
fn a_batch_that_the_adopted_state_lacks_is_requested_soon() {
    let mut giver = begun(false);
    giver.handle(MonoTime::from_ms(2), batch(0));
    giver.handle(MonoTime::from_ms(3), Input::StartGeneration);
    let (ask, how) = (1, ReplayEnd::Complete);
    let view = complete_feed(giver.key().expect("open"));
    let mut taker = begun(true);
    for input in [
        Input::ReplayEnded {
            request_id: ask,
            outcome: how,
        },
        batch(0),
        batch(1),
        Input::Feed(Some(view)),
        Input::HandedOff(giver.export().map(Bytes::from)),
    ] {
        taker.handle(MonoTime::from_ms(4), input);
    }
    assert_eq!(taker.key(), giver.key());
    let _before = outputs(&mut taker);
    taker.handle(MonoTime::from_ms(500), Input::Elapsed);
    let is_request = |output: &Output| matches!(output, Output::RequestReplay { .. });
    assert!(outputs(&mut taker).iter().any(is_request));
}

#[test]
fn incomplete_states_of_gateways_are_rejected() {
    let mut giver = begun(false);
    giver.handle(MonoTime::from_ms(2), batch(0));
    let good = giver.export().expect("open");
    for cut in 0..good.len() {
        let mut taker = Subscriber::new(config(true));
        let boot_id = BootId::new("boot-1").expect("a boot ID");
        taker.handle(
            MonoTime::from_ms(0),
            Input::Incarnation(Incarnation {
                counter: 1,
                boot_id,
            }),
        );
        taker.handle(MonoTime::from_ms(0), Input::Connected);
        taker.handle(
            MonoTime::from_ms(1),
            Input::HandedOff(Some(Bytes::copy_from_slice(&good[..cut]))),
        );
        let outputs = outputs(&mut taker);
        assert!(
            outputs.contains(&Output::SubscriberEvent(SubscriberEvent::HandOffRefused))
                && outputs.contains(&Output::RequestReplay {
                    request_id: 1,
                    from: 0
                })
        );
    }
}
