//! Saves whose disk fails or does not respond, with real files and in virtual time.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::{GatewayName, ReplicaId};
use covey_mesh::node::{Node, NodeConfig};

use super::network::{Network, Paths};
use super::platform::VirtualPlatform;
use super::rng::SeededRng;
use super::{now, run};
use crate::StateConfig;
use crate::persistence::saver::Saver;
use crate::shared::{Shared, ThreadState};

fn lone_gateway() -> (Arc<Shared>, Node) {
    let platform = Arc::new(VirtualPlatform::new(
        Network::new(0, Paths::healthy(), now()),
        ([127, 0, 0, 1], 7080).into(),
        now(),
        SeededRng::new(0, "a"),
    ));
    let state = ThreadState::new(ReplicaId(1), "a", Default::default());
    let shared = Arc::new(Shared::new(platform, Arc::new(state)));
    let config = NodeConfig::new(GatewayName::new("a").expect("a name"));
    let (mono, wall) = (shared.platform.mono(), shared.platform.wall());
    (shared, Node::new(config, ReplicaId(1), 0, mono, wall))
}

#[test]
fn a_save_that_hangs_is_reported_before_the_next_one_and_until_one_succeeds() {
    let dir = tempfile::tempdir().expect("a directory");
    let lock = File::create(dir.path().join("lock")).expect("a file");
    lock.lock().expect("a file system with locks");
    run(async {
        let (shared, node) = lone_gateway();
        let config = StateConfig {
            dir: dir.path().to_owned(),
            interval: Duration::from_secs(45),
        };
        let mut saver = Saver::new(config, Arc::clone(&shared));
        for second in 1..=70 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            saver.poll(&node);
            if second == 55 {
                assert_eq!(shared.saved.load().error, None);
            }
        }
        let error = shared.saved.load().error.clone().expect("a report");
        assert!(error.ends_with("is not responding"), "{error}");
        drop(lock);
        saver.finish(&node, || true);
        assert_eq!(shared.saved.load().error, None);
    });
}

#[test]
fn a_failed_save_is_repeated_before_the_next_interval() {
    let dir = tempfile::tempdir().expect("a directory");
    // Permissions do not stop root, but a directory cannot be opened as a file.
    std::fs::create_dir(dir.path().join("replica.new")).expect("a directory");
    run(async {
        let (shared, node) = lone_gateway();
        let config = StateConfig {
            dir: dir.path().to_owned(),
            interval: Duration::from_secs(3_600),
        };
        let mut saver = Saver::new(config, Arc::clone(&shared));
        let mut next_in_s = || {
            saver.finish(&node, || true);
            saver.next_at().since(shared.platform.mono()).as_secs()
        };
        assert_eq!(next_in_s(), 5);
        std::fs::remove_dir(dir.path().join("replica.new")).expect("an empty directory");
        assert_eq!(next_in_s(), 3_600);
    });
}
