//! Compares two real nodes in virtual time.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::timestamp::WallMs;
use covey_mesh::input::{Input, Link, Local, MonoTime};
use covey_mesh::inspection::{Difference, Page, Query, StatePage};
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;
use covey_mesh::status::Phase;

use super::*;

const EPOCH_MS: u64 = 1_764_000_000_000;

struct Two {
    nodes: [Node; 2],
    snapshots: VecDeque<(usize, Bytes)>,
    now_ms: u64,
    is_eviction_pending: bool,
}

fn worker() -> WorkerId {
    WorkerId::new("w", 0).expect("a name")
}

fn config(name: &str) -> NodeConfig {
    NodeConfig {
        cluster: "test".to_owned(),
        expect_peers: true,
        ..NodeConfig::new(GatewayName::new(name).expect("a name"))
    }
}

impl Two {
    /// Returns two connected, clean nodes with a worker.
    fn new() -> Self {
        let node = |nth: u128, name| {
            Node::new(
                config(name),
                ReplicaId(nth),
                7,
                MonoTime::default(),
                WallMs(EPOCH_MS),
            )
        };
        let nodes = [node(1, "one"), node(2, "other")];
        let mut two = Self {
            nodes,
            snapshots: VecDeque::new(),
            now_ms: 0,
            is_eviction_pending: false,
        };
        two.reconnect();
        two.run(3_000);
        assert!(two.nodes.iter().all(|node| node.phase() == Phase::Clean));
        two.probe(0, "boot");
        two.run(100);
        two
    }

    /// Replaces the link after snapshots were lost.
    fn reconnect(&mut self) {
        self.snapshots.clear();
        for link in [Link::Down, Link::Up] {
            self.is_eviction_pending = false;
            self.feed(0, Input::Link(link(ReplicaId(2))));
            self.feed(1, Input::Link(link(ReplicaId(1))));
        }
    }

    fn feed(&mut self, nth: usize, input: Input) {
        self.nodes[nth].handle(
            MonoTime::from_ms(self.now_ms),
            WallMs(EPOCH_MS + self.now_ms),
            input,
        );
        while let Some(output) = self.nodes[nth].poll_output() {
            if let Output::Send { bytes, .. } = output
                && !self.is_eviction_pending
            {
                self.snapshots.push_back((1 - nth, bytes));
            }
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now_ms += 1;
            for (to, bytes) in std::mem::take(&mut self.snapshots) {
                self.feed(
                    to,
                    Input::Received {
                        from: ReplicaId(2 - to as u128),
                        bytes,
                    },
                );
            }
            self.feed(0, Input::Elapsed);
            self.feed(1, Input::Elapsed);
        }
    }

    fn incarnation(&self, nth: usize) -> Incarnation {
        let record = self.nodes[nth].replica().record(&worker());
        record.map_or_else(Incarnation::unknown, |record| record.incarnation.clone())
    }

    fn probe(&mut self, nth: usize, boot_id: &str) {
        let boot_id = BootId::new(boot_id).expect("a boot ID");
        let started_at = self.incarnation(nth);
        let probed = Local::Probed {
            worker: worker(),
            started_at,
            boot_id,
            capacity_tokens: Some(1_000_000),
        };
        self.feed(nth, Input::Local(probed));
    }

    /// Places a new chain on the first node.
    fn place(&mut self, model: &str, chain: u64, blocks: u64) {
        let model = ModelName::new(model).expect("a name");
        let keyspace =
            Arc::new(Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0)).expect("a block size"));
        let chain = (0..blocks)
            .map(|i| BlockHash(chain * 1_000_000 + i))
            .collect();
        let incarnation = self.incarnation(0);
        self.feed(
            0,
            Input::Local(Local::Placement {
                worker: worker(),
                keyspace,
                incarnation,
                chain,
                prompt_blocks: 0,
            }),
        );
    }

    fn reading(&self, nth: usize) -> StateDump {
        let Page::State(page) = self.nodes[nth].inspect(&Query::State { after: None }) else {
            panic!("a state")
        };
        let json = serde_json::to_string(&page).expect("plain data serializes");
        let page: StatePage = serde_json::from_str(&json).expect("the same page");
        assert!(!page.has_more, "one page is sufficient");
        StateDump::new(["a:1", "b:2"][nth], page)
    }

    fn readings(&self) -> [StateDump; 2] {
        [self.reading(0), self.reading(1)]
    }

    /// Reads both nodes twice and compares them. `change` alters the second readings.
    fn diff_with(&mut self, settle_ms: u64, change: impl Fn(&mut [StateDump; 2])) -> DiffReport {
        let before = self.readings();
        self.run(settle_ms);
        let mut after = self.readings();
        change(&mut after);
        compare::compare(&before, &after)
    }

    fn diff(&mut self, settle_ms: u64) -> DiffReport {
        self.diff_with(settle_ms, |_| {})
    }
}

fn classes(report: &DiffReport) -> Vec<(Option<&str>, Difference)> {
    report
        .parts
        .iter()
        .map(|part| (part.model.as_deref(), part.class))
        .collect()
}

#[test]
fn ops_in_flight_are_no_difference() {
    let mut two = Two::new();
    let report = two.diff(100);
    assert!(report.is_equal() && report.is_final(), "{report:?}");
    two.place("m", 1, 40);
    let report = two.diff(100);
    assert!(
        report.is_equal() && report.text().ends_with("\nequal\n"),
        "{report:?}"
    );
    // The second readings show an op that has not arrived yet. The first ones do not have it.
    let before = two.readings();
    two.place("m", 2, 4);
    let report = compare::compare(&before, &two.readings());
    assert_eq!(
        (report.is_equal(), report.changing, report.is_final()),
        (true, 1, false),
        "{report:?}"
    );
}

#[test]
fn ops_that_do_not_arrive_are_lag_or_held() {
    let mut two = Two::new();
    two.is_eviction_pending = true;
    two.place("m", 1, 3_000);
    let report = two.diff(500);
    assert_eq!(
        (report.is_equal(), classes(&report)),
        (false, vec![(Some("m"), Difference::Lag)])
    );
    assert_eq!(report.parts[0].blocks, [3_000, 0]);
    let log = &report.logs[0];
    assert_eq!(
        (
            log.behind.as_str(),
            log.writer.as_str(),
            log.missing,
            log.since_ms
        ),
        ("other", "one", 1, None)
    );
    let text = report.text();
    for line in [
        "one at a:1: in sync",
        "lag   other is missing 1 ops from one",
        "lag   holder w m: 3000 and 0 blocks",
    ] {
        assert!(text.contains(line), "no {line:?} in {text}");
    }
    let held = two.diff_with(500, |after| {
        after[1].first.logs.iter_mut().for_each(|log| log.held = 1)
    });
    assert_eq!(
        (held.logs[0].class, held.parts[0].class),
        (Difference::Held, Difference::Held)
    );
}

#[test]
fn a_difference_after_the_same_ops_is_lost_unless_a_replica_is_dirty() {
    let mut two = Two::new();
    two.nodes[1].lose_placements();
    two.place("m", 1, 9);
    two.run(200);
    let mut lost = 0;
    for _ in 0..40 {
        two.run(83);
        let report = two.diff(500);
        // The node repairs the replica repeatedly, and is then dirty.
        assert!(
            matches!(report.parts[0].class, Difference::Lost | Difference::Dirty),
            "{report:?}"
        );
        assert_eq!(
            report.text().contains("LOST  holder w m: 9 and 0 blocks"),
            report.class() == Some(Difference::Lost)
        );
        lost += u32::from(report.class() == Some(Difference::Lost));
    }
    assert!(lost >= 25, "the replica is clean most of the time: {lost}");
}

#[test]
fn a_lost_update_is_found_while_other_holders_change() {
    let mut two = Two::new();
    two.nodes[1].lose_placements();
    two.place("m", 1, 9);
    let is_found = (2..42).any(|chain| {
        two.run(83);
        let before = two.readings();
        two.run(500);
        two.place("n", chain, 4);
        let report = compare::compare(&before, &two.readings());
        report.class() == Some(Difference::Lost) && report.changing == 1
    });
    assert!(is_found);
}

#[test]
fn a_watermark_that_only_one_gateway_has_is_a_cut() {
    let mut two = Two::new();
    two.place("m", 1, 9);
    two.run(100);
    two.is_eviction_pending = true;
    two.feed(0, Input::Local(Local::Reset { worker: worker() }));
    let report = two.diff(500);
    assert_eq!(
        (report.is_equal(), classes(&report)),
        (false, vec![(Some("m"), Difference::Cut)]),
        "{report:?}"
    );
}

#[test]
fn a_new_incarnation_that_has_not_arrived_is_lag() {
    let mut two = Two::new();
    two.place("m", 1, 9);
    two.run(100);
    two.is_eviction_pending = true;
    two.probe(0, "again");
    let report = two.diff(500);
    assert!(report.class().is_some_and(|it| it != Difference::Lost));
    assert!(
        classes(&report).contains(&(None, Difference::Lag)),
        "{report:?}"
    );
    assert!(report.text().contains("record of worker w\n"));
}
