//! Secrets that change while gateways run: a rotation closes no link, and a revocation closes those of the old secret.

use std::sync::Arc;
use std::time::Duration;

use quinn::Side;
use ring::hmac;

use super::network::Paths;
use super::process::SECRET;
use super::rogue::Rogue;
use super::run;
use super::world::{World, address};
use crate::Secrets;
use crate::links::reauthentication::{PROOF_STREAM, channel_binding};
use crate::statistics::link_failure::LinkFailure;
use crate::transport::close_code::classify_error;
use crate::transport::framing::length_prefix;

const NEXT: [u8; 32] = [0xee; 32];
const SOON: Duration = Duration::from_secs(10);

fn secrets(presented: [u8; 32], accepted: &[[u8; 32]]) -> Secrets {
    let accepted: Vec<Arc<[u8]>> = accepted.iter().map(|secret| Arc::from(*secret)).collect();
    Secrets::new(&presented, &accepted).expect("valid")
}

async fn mesh_of(gateways: usize) -> World {
    let mut world = World::with_gateways(1, Paths::healthy(), gateways);
    world.until("linked and clean", SOON, World::agrees).await;
    world.pass(Duration::from_secs(2)).await;
    world
}

/// Gives secrets to one gateway after the other.
async fn roll(world: &mut World, order: &[usize], secrets: &Secrets) {
    for index in order {
        world.process(*index).mesh.set_secrets(secrets.clone());
        world.pass(Duration::from_millis(700)).await;
    }
}

#[test]
fn rotations_close_no_link() {
    run(async {
        let mut world = mesh_of(3).await;
        let start = world.elapsed();
        for (old, new) in [(SECRET, NEXT), (NEXT, [0xdd; 32]), ([0xdd; 32], SECRET)] {
            roll(&mut world, &[0, 1, 2], &secrets(old, &[new])).await;
            roll(&mut world, &[2, 0, 1], &secrets(new, &[old])).await;
            roll(&mut world, &[1, 2, 0], &secrets(new, &[])).await;
        }
        let elapsed_ms = (world.elapsed() - start).as_millis() as u64;
        for process in world.running() {
            let links = process.linked();
            let older = links.iter().filter(|(_, up_ms)| *up_ms > elapsed_ms);
            assert_eq!(older.count(), 2, "{links:?} after {elapsed_ms} ms");
        }
    });
}

#[test]
fn a_gateway_with_a_revoked_secret_loses_its_links_until_it_has_the_new_one() {
    run(async {
        let mut world = mesh_of(3).await;
        // The third gateway accepts the new secret, but never presents it.
        roll(&mut world, &[0, 1, 2], &secrets(SECRET, &[NEXT])).await;
        roll(&mut world, &[0, 1], &secrets(NEXT, &[SECRET])).await;
        roll(&mut world, &[0, 1], &secrets(NEXT, &[])).await;
        for _ in 0..20 {
            let links = |index| world.process(index).linked().len();
            assert_eq!([0, 1, 2].map(links), [1, 1, 0]);
            world.pass(Duration::from_millis(500)).await;
        }
        roll(&mut world, &[2], &secrets(NEXT, &[])).await;
        world.until("linked again", SOON, World::agrees).await;
    });
}

#[test]
fn only_a_proof_for_this_link_and_direction_keeps_a_link_after_a_revocation() {
    for (secret, side, is_kept) in [
        (NEXT, Side::Client, true),
        (SECRET, Side::Client, false),
        // The proof that the gateway itself has sent.
        (NEXT, Side::Server, false),
    ] {
        run(async {
            let mut world = mesh_of(2).await;
            let rogue = Rogue::link(&world, address(0)).await;
            let key = secrets(secret, &[]).presented().proof_key.clone();
            let proof = hmac::sign(&key, &channel_binding(&rogue.connection, side));
            let bytes = [
                &[PROOF_STREAM],
                &length_prefix(proof.as_ref())[..],
                proof.as_ref(),
            ]
            .concat();
            let mut stream = rogue.connection.open_uni().await.expect("opens");
            stream.write_all(&bytes).await.expect("writes");
            world.pass(Duration::from_millis(300)).await;
            roll(&mut world, &[0], &secrets(NEXT, &[])).await;
            let why = rogue
                .connection
                .close_reason()
                .map(|error| classify_error(&error));
            assert_eq!(why, (!is_kept).then_some(LinkFailure::Secret), "{side:?}");
        });
    }
}
