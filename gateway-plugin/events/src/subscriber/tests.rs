//! Intakes of one engine with faulty connections, restarts of the engine and other gateways.

mod engine;
mod gateways;
mod harness;

use bytes::Bytes;
use covey_crdt::digest::Digest;
use covey_crdt::id::{BootId, Incarnation};
use covey_crdt::stored::{Generation, StoredKey};
use harness::{Action, Ends, World};
use proptest::prelude::*;

use super::*;

fn action() -> impl Strategy<Value = Action> {
    let who = 0..2_usize;
    prop_oneof![
        10 => (0..3_usize, 1..5_usize, any::<bool>()).prop_map(|(prompt, blocks, keeps)| Action::Step { prompt, blocks, keeps }),
        1 => Just(Action::Clear),
        12 => (who.clone(), 1..6_usize).prop_map(|(to, count)| Action::Deliver { to, count }),
        3 => who.clone().prop_map(|to| Action::Lose { to }),
        2 => who.clone().prop_map(|to| Action::Double { to }),
        2 => who.clone().prop_map(|to| Action::Swap { to }),
        1 => who.clone().prop_map(|to| Action::Cut { to }),
        1 => Just(Action::Restart),
        8 => (who.clone(), 0..40_usize, prop_oneof![Just(Ends::Marked), Just(Ends::Cut), Just(Ends::Silent)])
            .prop_map(|(to, count, ends)| Action::Replay { to, count, ends }),
        5 => (who, any::<bool>()).prop_map(|(to, has)| Action::HandOff { to, has }),
        4 => (1..2_500_u64).prop_map(|ms| Action::Tick { ms }),
        1 => Just(Action::Raise),
        2 => Just(Action::Probe),
        1 => (0..2_usize).prop_map(|by| Action::Publish { by }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases.max(400), ..ProptestConfig::default() })]

    /// Batches are lost, repeated and swapped, connections break and the engine restarts. The phase is exact only if
    /// the state equals the engine's cache, and after the faults it becomes exact again.
    #[test]
    fn the_phase_is_exact_only_if_the_state_is(actions in prop::collection::vec(action(), 0..120), keeps in prop_oneof![Just(10_000_usize), Just(5)]) {
        let mut world = World::new(keeps);
        for action in actions {
            world.act(action).map_err(TestCaseError::fail)?;
        }
        world.calm().map_err(TestCaseError::fail)?;
    }
}

#[test]
fn the_first_subscriber_reads_a_replay_and_the_second_one_its_state() {
    let mut world = World::new(10_000);
    for _ in 0..5 {
        world.run(Action::Step {
            prompt: 0,
            blocks: 4,
            keeps: true,
        });
    }
    world.run(Action::HandOff { to: 0, has: false });
    world.run(Action::Replay {
        to: 0,
        count: 100,
        ends: Ends::Marked,
    });
    assert_eq!(
        (world.phase(0), world.position(0)),
        (FeedHealth::Exact, Some(5))
    );
    world.run(Action::HandOff { to: 1, has: true });
    assert_eq!(
        (world.phase(1), world.position(1), world.counters(1).replays),
        (FeedHealth::Exact, Some(5), 0)
    );
    assert_eq!(
        world.counters(0).generations + world.counters(1).generations,
        0
    );
}

#[test]
fn the_state_is_incomplete_without_the_first_batches_until_the_cache_is_emptied() {
    let mut world = World::new(3);
    for _ in 0..6 {
        world.run(Action::Step {
            prompt: 0,
            blocks: 4,
            keeps: true,
        });
    }
    world.run(Action::HandOff { to: 0, has: false });
    world.run(Action::Replay {
        to: 0,
        count: 100,
        ends: Ends::Marked,
    });
    assert_eq!(
        (world.phase(0), world.position(0)),
        (FeedHealth::Bootstrapping, Some(6))
    );
    assert!(!world.feed().expect("published").is_complete);
    world.run(Action::Clear);
    world.run(Action::Deliver { to: 0, count: 9 });
    assert_eq!(world.phase(0), FeedHealth::Exact);
    assert!(world.feed().expect("published").is_complete);
}

#[test]
fn gaps_are_filled_by_replays_and_lost_last_batches_by_checks() {
    let mut world = World::started();
    world.run(Action::Step {
        prompt: 0,
        blocks: 2,
        keeps: true,
    });
    world.run(Action::Lose { to: 0 });
    assert_eq!(world.phase(0), FeedHealth::Exact, "the loss is not visible");
    world.run(Action::Tick { ms: 6_000 });
    world.run(Action::Replay {
        to: 0,
        count: 100,
        ends: Ends::Marked,
    });
    assert_eq!(
        (world.phase(0), world.position(0)),
        (FeedHealth::Exact, Some(1)),
        "the check has found the batch"
    );
    world.run(Action::Step {
        prompt: 0,
        blocks: 3,
        keeps: true,
    });
    world.run(Action::Lose { to: 0 });
    world.run(Action::Step {
        prompt: 1,
        blocks: 3,
        keeps: true,
    });
    world.run(Action::Deliver { to: 0, count: 1 });
    assert_eq!(
        (world.phase(0), world.position(0), world.counters(0).gaps),
        (FeedHealth::Gap, Some(1), 1)
    );
    world.run(Action::Replay {
        to: 0,
        count: 1,
        ends: Ends::Cut,
    });
    assert_eq!(
        world.phase(0),
        FeedHealth::Gap,
        "an interrupted replay is repeated"
    );
    world.run(Action::Tick { ms: 400 });
    world.run(Action::Replay {
        to: 0,
        count: 100,
        ends: Ends::Marked,
    });
    assert_eq!(
        (world.phase(0), world.position(0)),
        (FeedHealth::Exact, Some(3))
    );
}

#[test]
fn a_gap_that_cannot_be_filled_starts_a_generation_without_old_blocks() {
    let mut world = World::new(1);
    world.run(Action::HandOff { to: 0, has: false });
    world.run(Action::Replay {
        to: 0,
        count: 100,
        ends: Ends::Marked,
    });
    world.run(Action::Step {
        prompt: 0,
        blocks: 4,
        keeps: true,
    });
    world.run(Action::Deliver { to: 0, count: 1 });
    assert_eq!(world.held(0), 4);
    world.run(Action::Step {
        prompt: 1,
        blocks: 4,
        keeps: true,
    });
    world.run(Action::Lose { to: 0 });
    world.run(Action::Step {
        prompt: 2,
        blocks: 2,
        keeps: true,
    });
    world.run(Action::Deliver { to: 0, count: 1 });
    world.run(Action::Replay {
        to: 0,
        count: 100,
        ends: Ends::Marked,
    });
    assert_eq!(
        (world.phase(0), world.requests_state(0)),
        (FeedHealth::Gap, true)
    );
    world.run(Action::HandOff { to: 0, has: false });
    assert_eq!(
        (world.phase(0), world.position(0), world.held(0)),
        (FeedHealth::Bootstrapping, Some(3), 2)
    );
    assert_eq!(world.counters(0).generations, 1);
    assert!(
        world
            .subscriber_events(0)
            .contains(&SubscriberEvent::Generation {
                reason: GenerationReason::Gap,
                position: 2
            })
    );
}

/// Hazard: each gap starts a generation at an old position. For seconds, they replace the newer state of another
/// gateway.
#[test]
fn many_gaps_that_cannot_be_filled_start_one_generation() {
    let mut world = World::new(1);
    world.run(Action::HandOff { to: 0, has: false });
    world.run(Action::Replay {
        to: 0,
        count: 100,
        ends: Ends::Marked,
    });
    for nth in 0..11 {
        world.run(Action::Step {
            prompt: nth % 3,
            blocks: 1 + nth / 3,
            keeps: true,
        });
        world.run(if nth % 2 == 0 {
            Action::Deliver { to: 0, count: 1 }
        } else {
            Action::Lose { to: 0 }
        });
    }
    world.run(Action::Replay {
        to: 0,
        count: 100,
        ends: Ends::Marked,
    });
    world.run(Action::HandOff { to: 0, has: false });
    assert_eq!(
        (world.position(0), world.counters(0).generations),
        (Some(11), 1)
    );
}

#[test]
fn a_restart_with_the_same_boot_id_is_detected_by_the_numbers_of_batches() {
    let mut world = World::started();
    for _ in 0..3 {
        world.run(Action::Step {
            prompt: 0,
            blocks: 4,
            keeps: true,
        });
        world.run(Action::Deliver { to: 0, count: 9 });
    }
    world.run(Action::Restart);
    assert_eq!(
        world.phase(0),
        FeedHealth::Gap,
        "the engine may have restarted"
    );
    world.run(Action::Replay {
        to: 0,
        count: 100,
        ends: Ends::Marked,
    });
    assert_eq!(
        (world.counters(0).restarts, world.held(0), world.position(0)),
        (1, 0, Some(0))
    );
    assert_eq!(world.resets(0), 1);
    world.run(Action::Replay {
        to: 0,
        count: 100,
        ends: Ends::Marked,
    });
    assert_eq!(world.phase(0), FeedHealth::Exact);
    // The probe returns the new boot ID, so the feed starts again in a new incarnation.
    world.run(Action::Probe);
    world.run(Action::Step {
        prompt: 1,
        blocks: 2,
        keeps: true,
    });
    world.run(Action::Replay {
        to: 0,
        count: 100,
        ends: Ends::Marked,
    });
    let key = world.feed().expect("published").key;
    assert_eq!(
        (
            key.incarnation.counter,
            key.generation.counter,
            key.position
        ),
        (2, 0, 1)
    );
    assert_eq!(world.phase(0), FeedHealth::Exact);
}

#[test]
fn a_raised_incarnation_of_the_same_process_republishes_no_blocks() {
    let mut world = World::started();
    world.run(Action::Step {
        prompt: 0,
        blocks: 4,
        keeps: true,
    });
    world.run(Action::Deliver { to: 0, count: 1 });
    world.run(Action::Raise);
    let feed = world.feed().expect("published");
    assert_eq!(
        (
            feed.key.incarnation.counter,
            feed.key.generation.counter,
            feed.is_complete
        ),
        (2, 1, false)
    );
    assert_eq!(
        (world.held(0), world.phase(0)),
        (0, FeedHealth::Bootstrapping)
    );
}

#[test]
fn a_generation_that_cannot_be_published_is_replaced() {
    let mut subscriber = begun(false);
    subscriber.handle(MonoTime::from_ms(2), batch(0));
    let _before = outputs(&mut subscriber);
    subscriber.handle(MonoTime::from_ms(3), Input::StartGeneration);
    let event = Output::SubscriberEvent(SubscriberEvent::Generation {
        reason: GenerationReason::Stranded,
        position: 1,
    });
    assert!(outputs(&mut subscriber).contains(&event));
    assert_eq!(
        (
            subscriber.state().health,
            subscriber.key().expect("open").generation.counter
        ),
        (FeedHealth::Exact, 1)
    );
}

fn config(has_replay: bool) -> SubscriberConfig {
    SubscriberConfig {
        has_replay,
        ..harness::config(1)
    }
}

fn outputs(subscriber: &mut Subscriber) -> Vec<Output> {
    std::iter::from_fn(|| subscriber.poll_output()).collect()
}

fn begun(has_replay: bool) -> Subscriber {
    let mut subscriber = Subscriber::new(config(has_replay));
    let boot_id = BootId::new("boot-1").expect("a boot ID");
    subscriber.handle(
        MonoTime::from_ms(0),
        Input::Incarnation(Incarnation {
            counter: 1,
            boot_id,
        }),
    );
    subscriber.handle(MonoTime::from_ms(0), Input::Connected);
    subscriber.handle(MonoTime::from_ms(1), Input::HandedOff(None));
    subscriber
}

fn batch(seq: u64) -> Input {
    Input::Message(Box::new(Batch {
        seq,
        fingerprint: seq + 100,
        ..Batch::default()
    }))
}

#[test]
fn a_worker_that_returns_after_its_tombstone_was_dropped_is_read_again() {
    let mut subscriber = begun(true);
    let now = MonoTime::from_ms(2);
    let boot_id = BootId::new("boot-1").expect("a boot ID");
    let first = Incarnation::unknown().next(boot_id);
    subscriber.handle(now, Input::Incarnation(first.next(BootId::removed())));
    outputs(&mut subscriber);

    subscriber.handle(now, Input::Incarnation(first));
    subscriber.handle(now, Input::Connected);

    let is_request = |output: &Output| matches!(output, Output::RequestReplay { .. });
    assert!(outputs(&mut subscriber).iter().any(is_request));
}

/// Hazard: the engine restarts before a probe notices, and replicas mix the ops of both processes.
#[test]
fn only_subscribers_of_the_same_engine_process_share_a_generation() {
    let generation_after = |fingerprint| {
        let mut subscriber = begun(false);
        let first_batch = Batch {
            fingerprint,
            ..Batch::default()
        };
        subscriber.handle(MonoTime::from_ms(2), Input::Message(Box::new(first_batch)));
        subscriber.key().expect("open").generation
    };

    assert_eq!(generation_after(7), generation_after(7));
    assert_ne!(generation_after(7), generation_after(8));
}

#[test]
fn a_publisher_replaces_the_feed_of_another_engine_process_at_once() {
    let mut subscriber = begun(true);
    let now = MonoTime::from_ms(2);
    subscriber.handle(now, Input::Role(Role::Publisher));
    let empty_replay = Input::ReplayEnded {
        request_id: 1,
        outcome: ReplayEnd::Complete,
    };
    subscriber.handle(now, empty_replay);

    let feed = gateways::complete_feed(StoredKey {
        generation: Generation::first(u64::MAX),
        position: 50,
        ..subscriber.key().expect("open")
    });
    subscriber.handle(now, Input::Feed(Some(feed)));
    assert_eq!(subscriber.counters().generations, 0, "it may be the same");

    subscriber.handle(now, batch(0));
    assert_eq!(subscriber.counters().generations, 1);
    assert_eq!(subscriber.state().health, FeedHealth::Exact);
}

#[test]
fn without_replays_the_first_batch_starts_the_state() {
    let mut subscriber = begun(false);
    assert_eq!(subscriber.state().health, FeedHealth::Bootstrapping);
    subscriber.handle(MonoTime::from_ms(2), batch(0));
    assert_eq!(subscriber.state().health, FeedHealth::Exact);
    let mut late = begun(false);
    late.handle(MonoTime::from_ms(2), batch(7));
    assert_eq!(
        (late.state().health, late.key().expect("open").position),
        (FeedHealth::Bootstrapping, 8)
    );
}

#[test]
fn without_replays_a_lost_connection_removes_all_blocks() {
    let mut subscriber = begun(false);
    subscriber.handle(MonoTime::from_ms(2), batch(0));
    subscriber.handle(MonoTime::from_ms(3), batch(1));
    subscriber.handle(MonoTime::from_ms(4), Input::Disconnected);
    subscriber.handle(MonoTime::from_ms(5), Input::Connected);
    assert_eq!(
        subscriber.state().health,
        FeedHealth::Gap,
        "the state of another gateway is requested"
    );
    assert!(outputs(&mut subscriber).contains(&Output::Probe));
    subscriber.handle(MonoTime::from_ms(6), Input::HandedOff(None));
    let is_empty = |output: Output| matches!(output, Output::Publish(op) if op.resets_state && !op.is_complete && op.lanes.is_empty());
    assert!(outputs(&mut subscriber).into_iter().any(is_empty));
    // The first batch of a new process starts a complete state.
    subscriber.handle(MonoTime::from_ms(7), batch(0));
    assert_eq!(
        (
            subscriber.state().health,
            subscriber.key().expect("open").position
        ),
        (FeedHealth::Exact, 1)
    );
}

#[test]
fn a_silent_or_disconnected_engine_is_stale() {
    let mut subscriber = begun(true);
    subscriber.handle(
        MonoTime::from_ms(10),
        Input::ReplayEnded {
            request_id: 1,
            outcome: ReplayEnd::Complete,
        },
    );
    assert_eq!(subscriber.state().health, FeedHealth::Exact);
    let mut stale_at = None;
    while stale_at.is_none() {
        let now = subscriber.next_deadline().expect("a deadline");
        subscriber.handle(now, Input::Elapsed);
        stale_at = (subscriber.state().health == FeedHealth::Stale).then_some(now);
    }
    assert_eq!(
        stale_at,
        Some(MonoTime::from_ms(10_010)),
        "replays are not answered"
    );
    let mut gone = begun(false);
    gone.handle(MonoTime::from_ms(5), batch(0));
    gone.handle(MonoTime::from_ms(20), Input::Disconnected);
    assert_eq!(gone.state().health, FeedHealth::Gap, "at once");
    gone.handle(MonoTime::from_ms(1_020), Input::Elapsed);
    assert_eq!(gone.state().health, FeedHealth::Stale);
}

#[test]
fn batches_of_other_ranks_and_damaged_ones_make_the_state_incomplete() {
    let of_rank = |seq, rank, is_damaged| {
        let events = vec![crate::Event::Cleared];
        let events = if is_damaged { vec![] } else { events };
        Input::Message(Box::new(Batch {
            seq,
            rank: Some(rank),
            events,
            is_damaged,
            ..Batch::default()
        }))
    };
    let mut subscriber = begun(false);
    subscriber.handle(MonoTime::from_ms(2), of_rank(0, 3, false));
    assert_eq!(subscriber.state().health, FeedHealth::Exact);
    subscriber.handle(MonoTime::from_ms(3), of_rank(1, 4, false));
    assert_eq!(
        (
            subscriber.state().health,
            subscriber.counters().refused_ranks
        ),
        (FeedHealth::Bootstrapping, 1)
    );
    subscriber.handle(MonoTime::from_ms(4), of_rank(2, 3, false));
    assert_eq!(
        subscriber.state().health,
        FeedHealth::Exact,
        "the contents of an empty cache are known"
    );
    subscriber.handle(MonoTime::from_ms(5), of_rank(3, 3, true));
    assert_eq!(subscriber.state().health, FeedHealth::Bootstrapping);
}
