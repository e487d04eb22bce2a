//! A test fixture for the checkers: a single mesh node whose ops and state changes are recorded.

use std::sync::Arc;

use covey_crdt::change::Change;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::timestamp::WallMs;
use covey_mesh::input::{Input, Local, MonoTime};
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;

use super::{NodeState, ReadIndex};
use crate::check::oracle::Oracle;

/// The node's start time, in milliseconds since the Unix epoch.
const START_MS: u64 = 1_764_000_000_000;

/// A node without peers, with an oracle and a read index that follow it.
pub(crate) struct Fixture {
    pub(crate) node: Node,
    pub(crate) oracle: Oracle,
    pub(crate) index: ReadIndex,
    pub(crate) changes: Vec<Change>,
    now_ms: u64,
}

pub(crate) fn worker(index: usize) -> WorkerId {
    WorkerId::new(&format!("worker-{index}"), 0).expect("the name should be valid")
}

pub(crate) fn keyspace() -> Arc<Keyspace> {
    let model = ModelName::new("large").expect("the name should be valid");
    Arc::new(
        Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0))
            .expect("the block size should be valid"),
    )
}

/// Returns `blocks` block hashes. Chains with different numbers have no block in common.
pub(crate) fn chain(index: u64, blocks: u64) -> Vec<BlockHash> {
    (0..blocks)
        .map(|block| BlockHash(1_000 * (index + 1) + block))
        .collect()
}

/// Creates a node that has finished joining and knows no workers.
pub(crate) fn empty() -> Fixture {
    let config = NodeConfig {
        cluster: "sim".to_owned(),
        ..NodeConfig::new(GatewayName::new("gw-0").expect("the name should be valid"))
    };
    let node = Node::new(
        config,
        ReplicaId::new(START_MS, 1),
        7,
        MonoTime::default(),
        WallMs(START_MS),
    );
    let index = ReadIndex::new(node.replica_id());

    let mut fixture = Fixture {
        node,
        oracle: Oracle::default(),
        index,
        changes: Vec::new(),
        now_ms: 0,
    };
    fixture.input(Input::Elapsed);
    fixture
}

/// Creates a node with two workers. Worker 0 caches `chain(0, 6)` and `chain(1, 3)`.
pub(crate) fn with_coverage() -> Fixture {
    let mut fixture = empty();
    for index in 0..2 {
        fixture.probe(index, "boot", 64_000);
    }
    fixture.place(0, 0, 6);
    fixture.place(0, 1, 3);
    fixture
}

impl Fixture {
    /// Advances the clock by 10 ms, passes `input` to the node, and records the resulting ops and changes.
    pub(crate) fn input(&mut self, input: Input) {
        self.now_ms += 10;
        self.node.handle(
            MonoTime::from_ms(self.now_ms),
            WallMs(START_MS + self.now_ms),
            input,
        );

        self.oracle.record(&self.node);
        while let Some(output) = self.node.poll_output() {
            if let Output::Changed(change) = output {
                self.index.changed(change.clone());
                self.changes.push(change);
            }
        }
    }

    fn incarnation(&self, worker: &WorkerId) -> Incarnation {
        self.node
            .replica()
            .record(worker)
            .map_or_else(Incarnation::unknown, |record| record.incarnation.clone())
    }

    /// Reports a probe result for worker `index`: its boot ID and its cache capacity in tokens.
    pub(crate) fn probe(&mut self, index: usize, boot_id: &str, tokens: u64) {
        let worker = worker(index);
        let boot_id = BootId::new(boot_id).expect("the boot ID should be valid");
        let started_at = self.incarnation(&worker);
        self.input(Input::Local(Local::Probed {
            worker,
            started_at,
            boot_id,
            capacity_tokens: Some(tokens),
        }));
    }

    /// Tells the oracle and the node that worker `index` accepted `chain(chain_number, blocks)`.
    pub(crate) fn place(&mut self, index: usize, chain_number: u64, blocks: u64) {
        let worker = worker(index);
        let chain = chain(chain_number, blocks);
        let incarnation = self.incarnation(&worker);
        self.oracle.accept(&worker, &incarnation, &chain);

        let place = Local::Placement {
            worker,
            keyspace: keyspace(),
            incarnation,
            chain: chain.into(),
            prompt_blocks: 0,
        };
        self.input(Input::Local(place));
    }

    pub(crate) fn state(&self, name: &str) -> NodeState {
        NodeState::from_node(name.to_owned(), &self.node)
    }
}
