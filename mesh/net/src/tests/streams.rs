//! Faults within an open connection: streams that are reset within a frame, streams that are refused, a peer that does
//! not read.

use std::time::Duration;

use covey_mesh::class::Class;
use quinn::VarInt;
use tokio::time::timeout;

use super::network::Paths;
use super::rogue::Rogue;
use super::run;
use super::world::{World, address};
use crate::statistics::link_failure::LinkFailure;
use crate::transport::close_code::classify_error;
use crate::transport::framing::length_prefix;

const SOON: Duration = Duration::from_secs(5);

/// Starts two gateways, and a rogue peer that is linked with the first.
async fn with_rogue() -> (World, Rogue) {
    let mut world = World::with_gateways(1, Paths::healthy(), 2);
    world.until("linked and clean", SOON, World::agrees).await;
    let rogue = Rogue::link(&world, address(0)).await;
    world
        .until("the rogue has a link", SOON, |world| {
            world.process(0).linked().len() == 2
        })
        .await;
    (world, rogue)
}

/// Checks that the link of the rogue peer is closed with an error, and that the other gateways continue.
async fn link_is_closed(world: &mut World, rogue: &Rogue) {
    let error = timeout(SOON, rogue.connection.closed())
        .await
        .expect("the link is closed");
    assert_eq!(classify_error(&error), LinkFailure::Protocol, "{error}");
    world
        .until("the link is gone", SOON, |world| {
            world.process(0).linked().len() == 1
        })
        .await;
    assert_eq!(world.process(0).mesh.counters().frames_malformed.get(), 1);
    assert!(world.place(1, 5));
    world.until("whole", SOON, World::has_converged).await;
}

#[test]
fn a_stream_that_is_reset_within_a_frame_closes_the_link() {
    for class in Class::ALL {
        run(async {
            let (mut world, mut rogue) = with_rogue().await;
            let mut opened = None;
            let stream = if class == Class::Control {
                &mut rogue.control_out
            } else {
                opened.insert(rogue.connection.open_uni().await.expect("opens"))
            };
            if class != Class::Control {
                stream.write_all(&[class as u8]).await.expect("writes");
            }
            stream
                .write_all(&length_prefix(&[0; 1_000]))
                .await
                .expect("writes");
            stream.write_all(&[0; 300]).await.expect("writes");
            world.pass(Duration::from_millis(200)).await;
            stream.reset(VarInt::from_u32(0)).expect("it is open");
            link_is_closed(&mut world, &rogue).await;
        });
    }
}

#[test]
fn a_stream_that_ends_within_a_frame_closes_the_link() {
    run(async {
        let (mut world, mut rogue) = with_rogue().await;
        rogue
            .control_out
            .write_all(&length_prefix(&[0; 1_000]))
            .await
            .expect("writes");
        rogue.control_out.finish().expect("it is open");
        link_is_closed(&mut world, &rogue).await;
    });
}

#[test]
fn a_peer_that_refuses_a_stream_loses_the_link() {
    run(async {
        let (mut world, mut rogue) = with_rogue().await;
        rogue
            .control_in
            .stop(VarInt::from_u32(0))
            .expect("it is open");
        link_is_closed(&mut world, &rogue).await;
    });
}

#[test]
fn a_membership_stream_that_is_reset_closes_the_link() {
    run(async {
        let (mut world, rogue) = with_rogue().await;
        let (mut send, _recv) = rogue.connection.open_bi().await.expect("opens");
        send.write_all(&length_prefix(&[])).await.expect("writes");
        world.pass(Duration::from_millis(200)).await;
        send.reset(VarInt::from_u32(0)).expect("it is open");
        link_is_closed(&mut world, &rogue).await;
    });
}

#[test]
fn a_stream_that_ends_between_frames_does_not_close_the_link() {
    run(async {
        let (mut world, mut rogue) = with_rogue().await;
        rogue.control_out.finish().expect("it is open");
        world.pass(Duration::from_secs(2)).await;
        assert_eq!(rogue.connection.close_reason(), None);
        assert_eq!(world.process(0).linked().len(), 2);
        assert_eq!(world.process(0).mesh.counters().frames_malformed.get(), 0);
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_peer_that_does_not_read_loses_the_link_and_does_not_delay_the_others() {
        run(async {
            let (mut world, rogue) = with_rogue().await;
            // Exchanges fill the control stream and then its queue. An idle link carries only 140 bytes per second.
            let closed = timeout(Duration::from_secs(28_800), rogue.connection.closed());
            let error = closed.await.expect("the queue is bounded");
            assert_eq!(classify_error(&error), LinkFailure::Overloaded, "{error}");
            assert_eq!(
                world
                    .process(0)
                    .mesh
                    .counters()
                    .frames_dropped
                    .get(Class::Control),
                1
            );
            assert!(world.place(1, 5));
            world
                .until("the others are complete", SOON, World::has_converged)
                .await;
        });
    }
}
