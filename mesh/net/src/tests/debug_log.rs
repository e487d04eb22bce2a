//! The debug log explains what happens to connections, and contains neither traffic nor secrets.

use std::fs;
use std::time::Duration;

use tracing::Dispatch;
use tracing::level_filters::LevelFilter;

use super::network::Paths;
use super::process::SECRET;
use super::run;
use super::world::World;
use crate::Secrets;
use crate::authentication::key_derivation::derive_hash_key_bytes;

const SOON: Duration = Duration::from_secs(10);
const NEXT_SECRET: &str = "the next secret, which must stay out of the log";
const PLACEMENTS: usize = 500;

/// Two gateways connect, exchange placements and rotate their secret. Then one of them crashes.
async fn connect_rotate_and_crash() {
    let mut world = World::with_gateways(1, Paths::healthy(), 2);
    world.until("linked and clean", SOON, World::agrees).await;

    for _ in 0..PLACEMENTS {
        assert!(world.place(0, 1));
        world.pass(Duration::from_millis(5)).await;
    }

    let secrets = Secrets::new(&SECRET, &[NEXT_SECRET.as_bytes().into()]).expect("valid secrets");
    for process in world.running() {
        process.mesh.set_secrets(secrets.clone());
    }
    world.pass(Duration::from_secs(1)).await;

    world.crash(1);
    world.pass(SOON).await;
}

#[test]
fn the_log_follows_a_link_from_its_dial_to_its_loss_without_traffic_or_secrets() {
    // With only one subscriber, `tracing` would let another test's thread disable a log statement for all threads.
    let _second = Dispatch::new(
        tracing_subscriber::fmt()
            .with_max_level(LevelFilter::OFF)
            .finish(),
    );

    let file = tempfile::NamedTempFile::new().expect("a file");
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::DEBUG)
        .with_ansi(false)
        .with_writer(file.reopen().expect("the file"))
        .finish();
    tracing::subscriber::with_default(subscriber, || run(connect_rotate_and_crash()));

    let log = fs::read_to_string(file.path()).expect("the file");
    for expected in [
        "looked up a seed",
        "outcome=\"connected\"",
        "handshake complete peer=g1",
        "member up",
        "the peer proved that it has an accepted secret",
        "the peer is silent",
        "connection ended peer=g1",
        "member down",
        "outcome=\"timed_out\"",
    ] {
        assert!(log.contains(expected), "no {expected:?} in:\n{log}");
    }

    let own_lines = log.lines().filter(|line| line.contains("covey_mesh_net"));
    assert!(own_lines.count() < PLACEMENTS / 5, "{log}");

    let secret_as_text = String::from_utf8_lossy(&SECRET).into_owned();
    for secret in [
        secret_as_text,
        format!("{SECRET:?}"),
        data_encoding::HEXLOWER.encode(&derive_hash_key_bytes(&SECRET)),
        NEXT_SECRET.to_owned(),
    ] {
        assert!(!log.contains(&secret), "{secret:?} is in:\n{log}");
    }
}
