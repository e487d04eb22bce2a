//! A gateway process that is killed and restarted on its port.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use covey_mesh::status::Phase;

use crate::support::{
    DEADLINE, Gateway, SPAWNING, free_address, gateway, gateway_with, net, wait_for,
};

const LISTEN: &str = "COVEY_TEST_CHILD_LISTEN";
const SEED: &str = "COVEY_TEST_CHILD_SEED";

/// The other process of the test below. Without the environment variables, it does nothing.
#[test]
fn child_process() {
    let (Ok(listen), Ok(seed)) = (std::env::var(LISTEN), std::env::var(SEED)) else {
        return;
    };
    let mut net = net(&[seed.parse().expect("an address")]);
    net.listen = listen.parse().expect("an address");
    let _child = gateway_with("child", net);
    std::thread::sleep(2 * DEADLINE);
}

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn spawn(listen: SocketAddr, seed: SocketAddr) -> Killed {
    let _no_bind = SPAWNING.lock();
    let child = Command::new(std::env::current_exe().expect("this test"))
        .args(["--exact", "crash::child_process", "--nocapture"])
        .env(LISTEN, listen.to_string())
        .env(SEED, seed.to_string())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    Killed(child.expect("spawns"))
}

/// Returns the replica ID of the child process, if it is linked and its replica is clean and equal.
fn child_replica_id(gateway: &Gateway) -> Option<String> {
    let status = gateway.mesh.status();
    let peer = status
        .peers
        .iter()
        .find(|peer| peer.name == "child" && peer.linked)?;
    let equal =
        peer.phase == Some(Phase::Clean) && peer.digest.is_some() && peer.digest == status.digest;
    let linked = gateway
        .mesh
        .links()
        .iter()
        .any(|link| link.replica_id == peer.replica_id);
    (equal && linked && gateway.linked() == ["child"]).then(|| peer.replica_id.clone())
}

#[test]
fn a_killed_process_is_suspected_before_its_link_ends_and_is_a_clean_member_after_its_restart() {
    let (a, listen) = (gateway("a", &[]), free_address());
    let mut before = None;
    let mut start_and_kill = || {
        let _child = spawn(listen, a.address());
        let mut now = None;
        wait_for("the child is a clean and live member", || {
            now = child_replica_id(&a);
            now.is_some() && now != before && a.mesh.counters().members_live.get() == 1
        });
        before = now;
    };
    start_and_kill();
    // The failure detector adapts to late heartbeats, so a busy machine can need several attempts.
    wait_for("a suspicion before the connection times out", || {
        start_and_kill();
        wait_for("suspected", || a.mesh.counters().members_live.get() == 0);
        a.linked() == ["child"]
    });
}
