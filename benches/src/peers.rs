//! Two gateways: a new one fetches the whole state, then applies the other's ops.

use covey_crdt::change::Coverage;
use covey_crdt::id::ReplicaId;
use covey_mesh::input::{Input, Link, Member};
use covey_mesh::limits::LOG_AGE_MS;

use crate::gateway::Gateway;
use crate::prompt::{Prompt, SHARED};
use crate::report::Report;
use crate::timing::{alternate, median};
use crate::workload::{EVENT, Workload, prompts};

/// Blocks of an agent's conversation, and of its next turn.
const BEFORE: usize = 1_000;
const TURN: usize = 44;

/// Two linked gateways, and what the link has cost.
pub(crate) struct Pair {
    first: Gateway,
    second: Gateway,
    bytes: usize,
    /// Time of both gateways in nanoseconds.
    ns: f64,
}

impl Pair {
    /// Starts a second gateway and runs until it has the state of the first.
    fn join(mut first: Gateway) -> Self {
        let mut second = Gateway::start("second", first.now_ms, true);
        link(&mut first, second.node.replica_id());
        link(&mut second, first.node.replica_id());
        let mut pair = Self {
            first,
            second,
            bytes: 0,
            ns: 0.0,
        };
        pair.converge();
        pair
    }

    /// Runs until the replicas are equal. Returns the time of the frame that made them equal.
    fn converge(&mut self) -> f64 {
        let mut last = 0.0;
        while self.first.node.replica().digest() != self.second.node.replica().digest() {
            self.ns +=
                self.first.wait(1) + self.second.wait(self.first.now_ms - self.second.now_ms);
            for frame in std::mem::take(&mut self.first.sent) {
                if let Input::Received { bytes, .. } = &frame {
                    self.bytes += bytes.len();
                }
                let before = self.second.node.replica().digest();
                let ns = self.second.handle(frame);
                last = if self.second.node.replica().digest() == before {
                    last
                } else {
                    ns
                };
                self.ns += ns;
            }
            self.ns += self
                .second
                .sent
                .drain(..)
                .map(|frame| self.first.handle(frame))
                .sum::<f64>();
        }
        last
    }

    /// Returns two gateways at which each worker has one conversation, and the conversations with their next turn.
    pub(crate) fn with_conversations(workers: usize) -> (Self, Vec<Prompt>) {
        let (mut pair, all) = (
            Self::join(Gateway::new(Coverage::Placed, workers)),
            prompts(3, workers, BEFORE + TURN),
        );
        for len in [SHARED, BEFORE] {
            for (worker, prompt) in all.iter().enumerate() {
                pair.first.place(worker, &prompt.blocks[..len]);
                pair.converge();
            }
        }
        (pair, all)
    }

    /// Places each conversation, in a scattered order. Returns the median time of the second gateway for a frame with
    /// one op.
    pub(crate) fn next_turns(&mut self, all: &[Prompt]) -> f64 {
        median(
            (0..all.len())
                .map(|nth| nth * 31 % all.len())
                .map(|worker| {
                    self.first.place(worker, &all[worker].blocks);
                    self.converge()
                }),
        )
    }
}

fn link(gateway: &mut Gateway, peer: ReplicaId) {
    gateway.handle(Input::Link(Link::Up(peer)));
    gateway.handle(Input::Member(Member::Up(peer)));
}

pub(crate) fn measure(report: &mut Report) {
    let workload = Workload::new();
    let results = alternate(&mut [Coverage::Placed, Coverage::Stored], |coverage| {
        let mut first = Gateway::with(&workload, *coverage, EVENT);
        // Otherwise the new gateway would pull the ops instead of the state.
        first.wait(LOG_AGE_MS);
        let pair = Pair::join(first);
        [
            pair.bytes as f64 / pair.second.node.replica().chains().blocks() as f64,
            pair.ns / 1e6,
        ]
    });
    for ([bytes, ms], suffix) in results.into_iter().zip(["", "_events"]) {
        report.add(
            &format!("snapshot_bytes_per_block{suffix}"),
            "bytes",
            bytes,
            None,
        );
        report.add(&format!("bootstrap_cpu_ms{suffix}"), "ms", ms, None);
    }
    let ns = alternate(&mut [200, 2_000], |workers| {
        let (mut pair, all) = Pair::with_conversations(*workers);
        [pair.next_turns(&all)]
    });
    report.add("apply_op_200_workers", "ns", ns[0][0], None);
    report.add("apply_op", "ns", ns[1][0], None);
}
