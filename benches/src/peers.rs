//! The workload for counting the instructions of replicating *ops* (updates) between two gateways.
//!
//! Each gateway's *replica* holds its copy of the state. Two replicas are equal when their digests match.

use covey_crdt::change::Coverage;
use covey_crdt::id::ReplicaId;
use covey_mesh::input::{Input, Link, Member};

use crate::gateway::Gateway;
use crate::prompt::{Prompt, SHARED_BLOCKS};
use crate::workload::prompts;

/// Length of an agent conversation before the measured turn.
const HISTORY_BLOCKS: usize = 1_000;
const TURN_BLOCKS: usize = 44;
/// A prime stride that makes consecutive ops touch unrelated parts of the state.
const SCATTER_STRIDE: usize = 31;

/// Two connected gateways. All writes go to the source, and replicate to the follower.
pub(crate) struct GatewayPair {
    source: Gateway,
    follower: Gateway,
}

impl GatewayPair {
    /// Starts a follower, and runs both gateways until it has the source's state.
    fn join(mut source: Gateway) -> Self {
        let mut follower = Gateway::start("second", source.now_ms, true);
        connect(&mut source, follower.node.replica_id());
        connect(&mut follower, source.node.replica_id());

        let mut pair = Self { source, follower };
        pair.converge();
        pair
    }

    /// Exchanges frames in steps of one virtual millisecond until the replicas are equal.
    fn converge(&mut self) {
        while self.source.node.replica().digest() != self.follower.node.replica().digest() {
            self.source.wait(1);
            self.follower
                .wait(self.source.now_ms - self.follower.now_ms);

            for frame in std::mem::take(&mut self.source.sent) {
                self.follower.handle(frame);
            }
            for frame in self.follower.sent.drain(..) {
                self.source.handle(frame);
            }
        }
    }

    /// Creates a converged pair that knows one conversation per worker. Also returns each conversation's next prompt.
    pub(crate) fn with_conversations(workers: usize) -> (Self, Vec<Prompt>) {
        let mut pair = Self::join(Gateway::new(Coverage::Placed, workers));
        let next_prompts = prompts(3, workers, HISTORY_BLOCKS + TURN_BLOCKS);

        for prefix_blocks in [SHARED_BLOCKS, HISTORY_BLOCKS] {
            for (worker, prompt) in next_prompts.iter().enumerate() {
                pair.source.place(worker, &prompt.blocks[..prefix_blocks]);
                pair.converge();
            }
        }
        (pair, next_prompts)
    }

    /// Replicates each worker's next prompt as a separate op.
    pub(crate) fn replicate_turns(&mut self, prompts: &[Prompt]) {
        for index in 0..prompts.len() {
            let worker = index * SCATTER_STRIDE % prompts.len();
            self.source.place(worker, &prompts[worker].blocks);
            self.converge();
        }
    }
}

fn connect(gateway: &mut Gateway, peer: ReplicaId) {
    gateway.handle(Input::Link(Link::Up(peer)));
    gateway.handle(Input::Member(Member::Up(peer)));
}
