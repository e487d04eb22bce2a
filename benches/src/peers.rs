//! Benchmarks replication between two gateways: the initial state transfer to a new gateway, and applying *ops*
//! (replicated updates) afterwards.
//!
//! Each gateway's *replica* holds its copy of the state. Two replicas are equal when their digests match.

use covey_crdt::change::Coverage;
use covey_crdt::id::ReplicaId;
use covey_mesh::input::{Input, Link, Member};
use covey_mesh::limits::LOG_AGE_MAX;
use covey_mesh::time::millis;

use crate::gateway::Gateway;
use crate::prompt::{Prompt, SHARED_BLOCKS};
use crate::report::Report;
use crate::timing::{compare, compare_many, median};
use crate::workload::{EVENT_BLOCKS, Workload, prompts};

/// Length of an agent conversation before the measured turn.
const HISTORY_BLOCKS: usize = 1_000;
const TURN_BLOCKS: usize = 44;
/// A prime stride that makes consecutive ops touch unrelated parts of the state.
const SCATTER_STRIDE: usize = 31;

/// Two connected gateways. All writes go to the source, and replicate to the follower.
pub(crate) struct GatewayPair {
    source: Gateway,
    follower: Gateway,
    /// Bytes sent from the source to the follower.
    sent_bytes: usize,
    /// Time that both gateways spent on replication.
    total_ns: f64,
}

impl GatewayPair {
    /// Starts a follower, and runs both gateways until it has the source's state.
    fn join(mut source: Gateway) -> Self {
        let mut follower = Gateway::start("second", source.now_ms, true);
        connect(&mut source, follower.node.replica_id());
        connect(&mut follower, source.node.replica_id());

        let mut pair = Self {
            source,
            follower,
            sent_bytes: 0,
            total_ns: 0.0,
        };
        pair.converge();
        pair
    }

    /// Exchanges frames in steps of one virtual millisecond until the replicas are equal. Returns how many nanoseconds
    /// the follower spent on the last frame that changed its replica.
    fn converge(&mut self) -> f64 {
        let mut last_change_ns = 0.0;

        while self.source.node.replica().digest() != self.follower.node.replica().digest() {
            self.total_ns += self.source.wait(1);
            self.total_ns += self
                .follower
                .wait(self.source.now_ms - self.follower.now_ms);

            for frame in std::mem::take(&mut self.source.sent) {
                if let Input::Received { bytes, .. } = &frame {
                    self.sent_bytes += bytes.len();
                }

                let digest_before = self.follower.node.replica().digest();
                let frame_ns = self.follower.handle(frame);
                if self.follower.node.replica().digest() != digest_before {
                    last_change_ns = frame_ns;
                }
                self.total_ns += frame_ns;
            }

            for frame in self.follower.sent.drain(..) {
                self.total_ns += self.source.handle(frame);
            }
        }
        last_change_ns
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

    /// Replicates each worker's next prompt as a separate op. Returns the follower's median time per op in nanoseconds.
    pub(crate) fn replicate_turns(&mut self, prompts: &[Prompt]) -> f64 {
        median((0..prompts.len()).map(|index| {
            let worker = index * SCATTER_STRIDE % prompts.len();
            self.source.place(worker, &prompts[worker].blocks);
            self.converge()
        }))
    }
}

fn connect(gateway: &mut Gateway, peer: ReplicaId) {
    gateway.handle(Input::Link(Link::Up(peer)));
    gateway.handle(Input::Member(Member::Up(peer)));
}

/// Reports the cost of a state transfer, and the time to apply an op in fleets of 200 and 2,000 workers.
pub(crate) fn measure(report: &mut Report) {
    let workload = Workload::new();
    // The state comes either from routed prompts (`Placed`) or from KV events (`Stored`).
    let results = compare_many(&mut [Coverage::Placed, Coverage::Stored], |coverage| {
        state_transfer_cost(&workload, *coverage)
    });
    for ([bytes, cpu_ms], suffix) in results.into_iter().zip(["", "_events"]) {
        report.add(
            &format!("snapshot_bytes_per_block{suffix}"),
            "bytes",
            bytes,
            None,
        );
        report.add(&format!("bootstrap_cpu_ms{suffix}"), "ms", cpu_ms, None);
    }

    let times = compare(&mut [200, 2_000], |workers| {
        let (mut pair, next_prompts) = GatewayPair::with_conversations(*workers);
        pair.replicate_turns(&next_prompts)
    });
    report.add("apply_op_200_workers", "ns", times[0], None);
    report.add("apply_op", "ns", times[1], None);
}

/// Transfers the workload to a new gateway. Returns the bytes per distinct block, and the total time in milliseconds.
fn state_transfer_cost(workload: &Workload, coverage: Coverage) -> [f64; 2] {
    let mut source = Gateway::with_workload(workload, coverage, EVENT_BLOCKS);
    // Let the op log expire. Otherwise the follower would replay the ops instead of fetching the state.
    source.wait(millis(LOG_AGE_MAX));

    let pair = GatewayPair::join(source);
    let blocks = pair.follower.node.replica().chains().blocks();
    [pair.sent_bytes as f64 / blocks as f64, pair.total_ns / 1e6]
}
