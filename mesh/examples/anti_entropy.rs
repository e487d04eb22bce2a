//! Two nodes diverge during a partition, and converge again by anti-entropy repair.
//!
//! A node does no I/O, so this example is its network and its clock. Run it with `cargo run --example anti_entropy`.

#![expect(clippy::print_stdout, reason = "the example tells its story")]

use std::error::Error;
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::timestamp::WallMs;
use covey_mesh::input::{Input, Link, Local, MonoTime};
use covey_mesh::limits::LOG_AGE_MAX;
use covey_mesh::mesh_event::{MeshEvent, RepairReason};
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;
use covey_mesh::time::millis;

const A: usize = 0;
const B: usize = 1;

fn main() -> Result<(), Box<dyn Error>> {
    let mut network = Network {
        nodes: [node("a", 1)?, node("b", 2)?],
        now_ms: 0,
        repairs: Vec::new(),
    };
    network.set_link(Link::Up);

    // Node a discovers a worker, which starts that worker's first incarnation.
    let worker = WorkerId::new("worker-0", 0)?;
    let boot_id = BootId::new("first-boot")?;
    let probed = Local::Probed {
        worker: worker.clone(),
        started_at: Incarnation::unknown(),
        boot_id: boot_id.clone(),
        capacity_tokens: None,
    };
    network.handle(A, Input::Local(probed));

    // A placement says that the worker has computed a prompt, which is given by its block hashes.
    let keyspace = Keyspace::new(ModelName::new("llama")?, Unit::Tokens, 16, HashKeyId(0));
    let keyspace = Arc::new(keyspace.ok_or("invalid block size")?);
    let placement = |prompt: &[u64]| {
        Input::Local(Local::Placement {
            worker: worker.clone(),
            keyspace: Arc::clone(&keyspace),
            incarnation: Incarnation::unknown().next(boot_id.clone()),
            chain: prompt.iter().copied().map(BlockHash).collect(),
            prompt_blocks: prompt.len() as u32,
        })
    };

    println!("Node a places a prompt, and pushes the placement to b.");
    network.handle(A, placement(&[1, 2]));
    network.run(1_000);
    assert_eq!(network.blocks(), [2, 2]);

    // After a shorter partition, the nodes would simply pull the missed placements from each other's logs.
    println!("The link fails for longer than the logs last. Each node places another prompt.");
    network.set_link(Link::Down);
    network.handle(A, placement(&[1, 2, 3]));
    network.handle(B, placement(&[1, 2, 4, 5]));
    network.run(millis(LOG_AGE_MAX) + 20_000);
    assert_eq!(network.blocks(), [3, 4]);

    println!("The link returns. The nodes compare their replicas, and fetch what differs.");
    network.set_link(Link::Up);
    network.run(2_000);
    assert_eq!(network.blocks(), [5, 5]);
    assert_eq!(network.repairs, [RepairReason::Trimmed; 2]);

    let [digest_a, digest_b] = network.nodes.map(|node| node.replica().digest());
    assert_eq!(digest_a, digest_b);
    Ok(())
}

fn node(name: &str, id: u64) -> Result<Node, Box<dyn Error>> {
    let config = NodeConfig::new(GatewayName::new(name)?);
    let replica_id = ReplicaId::new(id, 0);
    let now = MonoTime::default();
    Ok(Node::new(config, replica_id, id, now, WallMs(0)))
}

/// Two nodes and the link between them, in virtual time.
struct Network {
    nodes: [Node; 2],
    now_ms: u64,
    /// The reason for each repair session so far.
    repairs: Vec<RepairReason>,
}

impl Network {
    fn handle(&mut self, index: usize, input: Input) {
        let now = MonoTime::from_ms(self.now_ms);
        self.nodes[index].handle(now, WallMs(self.now_ms), input);
    }

    /// Tells both nodes that their link is up or down. A node sends nothing while its link is down.
    fn set_link(&mut self, state: fn(ReplicaId) -> Link) {
        self.handle(A, Input::Link(state(self.nodes[B].replica_id())));
        self.handle(B, Input::Link(state(self.nodes[A].replica_id())));
    }

    /// Lets time pass in steps of 10 ms, and then prints each replica's size and digest.
    fn run(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms / 10 {
            self.now_ms += 10;
            self.take_turn(A, B);
            self.take_turn(B, A);
        }

        for node in &self.nodes {
            let name = &node.config().name;
            let blocks = node.replica().counts().blocks;
            let digest = node.replica().digest();
            println!("  {name}: {blocks} blocks, digest {digest:?}");
        }
    }

    /// Runs a node's timers, delivers its frames to its peer, and reports its repair sessions.
    fn take_turn(&mut self, index: usize, peer: usize) {
        self.handle(index, Input::Elapsed);

        while let Some(output) = self.nodes[index].poll_output() {
            if let Output::Send { bytes, .. } = output {
                let from = self.nodes[index].replica_id();
                self.handle(peer, Input::Received { from, bytes });
            } else if let Output::MeshEvent(MeshEvent::RepairStarted { reason, .. }) = output {
                let name = &self.nodes[index].config().name;
                println!("  {name} starts a repair session (reason: {reason:?})");
                self.repairs.push(reason);
            }
        }
    }

    /// Returns how many blocks each node believes the worker to have cached.
    fn blocks(&self) -> [u64; 2] {
        [A, B].map(|index| self.nodes[index].replica().counts().blocks)
    }
}

#[test]
fn the_nodes_converge_by_repair() -> Result<(), Box<dyn Error>> {
    main()
}
