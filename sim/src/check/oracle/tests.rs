//! The fast computation from the history against one that keeps every op and recomputes the state, and the effect of
//! copied processes.

use std::sync::Arc;

use covey_crdt::chain::Tip;
use covey_crdt::id::{BootId, ModelName};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::lane::LaneId;
use covey_crdt::op::{Placement, WatermarkRaise, WorkerUpdate};
use covey_crdt::timestamp::{Hlc, LruRank};

use super::*;
use crate::kernel::Random;

fn worker() -> WorkerId {
    WorkerId::new("w", 0).expect("a valid name")
}

fn incarnation(counter: u64) -> Incarnation {
    Incarnation {
        counter,
        boot_id: BootId::new("t").expect("a valid boot ID"),
    }
}

fn keyspace() -> Arc<Keyspace> {
    let model = ModelName::new("m").expect("a valid name");
    Arc::new(Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0)).expect("a valid block size"))
}

struct Generated {
    oracle: Oracle,
    ops: Vec<(ReplicaId, u64, Op)>,
    chains: BTreeMap<PathId, Vec<PathId>>,
}

fn chain(random: &mut Random) -> Vec<BlockHash> {
    let (branch, depth) = (random.below(4), random.between(1, 12));
    (0..depth)
        .map(|at| BlockHash(if at < branch { at } else { 100 * branch + at }))
        .collect()
}

fn generate(seed: u64) -> Generated {
    let mut random = Random::new(seed, "history");
    let mut made = Generated {
        oracle: Oracle::default(),
        ops: Vec::new(),
        chains: BTreeMap::new(),
    };
    let mut seqs = BTreeMap::<ReplicaId, u64>::new();
    for at in 1..60 {
        let replica_id = ReplicaId(u128::from(random.between(1, 3)));
        let timestamp = Timestamp {
            hlc: Hlc::new(random.between(at, at + 5), at as u16),
            replica_id,
        };
        let incarnation = incarnation(1 + random.below(20) / 19);
        let op = match random.below(12) {
            0 => {
                let watermark = LruRank {
                    timestamp: Timestamp {
                        hlc: Hlc::new(at / 2, 0),
                        replica_id,
                    },
                    depth: random.below(3) as u32,
                };
                Op::Watermark(WatermarkRaise {
                    worker: worker(),
                    keyspace: keyspace(),
                    incarnation,
                    watermark,
                    timestamp,
                })
            }
            1 => {
                let capacity_tokens = Some(random.between(64, 1_500));
                Op::Worker(WorkerUpdate {
                    worker: worker(),
                    incarnation,
                    capacity_tokens,
                    meta: None,
                    timestamp,
                })
            }
            _ => {
                let chain = chain(&mut random);
                made.oracle.accept(&worker(), &incarnation, &chain);
                let mut ids = Vec::new();
                let path = chain.iter().fold(PathId::ROOT, |path, block| {
                    ids.push(path.child(*block));
                    path.child(*block)
                });
                let tip = Tip {
                    path,
                    ..Tip::from_chain(&chain)
                };
                made.chains.insert(path, ids);
                Op::Placement(Placement {
                    worker: worker(),
                    keyspace: keyspace(),
                    incarnation,
                    tip,
                    prompt_blocks: 0,
                    timestamp,
                })
            }
        };
        let seq = seqs.entry(replica_id).or_default();
        *seq += 1;
        made.oracle.history.entry(worker()).or_default().add(
            &made.oracle.paths,
            (replica_id, *seq),
            &op,
        );
        made.ops.push((replica_id, *seq, op));
    }
    made
}

/// Computes the newest timestamp of each counted block, then the watermark, then the blocks that fit.
fn recompute(
    made: &Generated,
    vector: &BTreeMap<ReplicaId, u64>,
) -> (Option<Incarnation>, Coverage) {
    let counted = made
        .ops
        .iter()
        .filter(|(replica_id, seq, _)| vector.get(replica_id).is_some_and(|most| most >= seq));
    let ops: Vec<&Op> = counted.map(|(_, _, op)| op).collect();
    let of = |op: &Op| match op {
        Op::Placement(placement) => placement.incarnation.clone(),
        Op::Watermark(raise) => raise.incarnation.clone(),
        Op::Worker(update) => update.incarnation.clone(),
    };
    let newest = ops.iter().map(|op| of(op)).max();
    let (mut blocks, mut watermark, mut capacity) = (Coverage::new(), LruRank::LOWEST, None::<u64>);
    for op in ops.into_iter().filter(|op| Some(of(op)) == newest) {
        match op {
            Op::Placement(placement) => {
                for (depth, path) in (1..).zip(&made.chains[&placement.tip.path]) {
                    let known = blocks.entry(*path).or_insert((placement.timestamp, depth));
                    known.0 = known.0.max(placement.timestamp);
                }
            }
            Op::Watermark(raise) => watermark = watermark.max(raise.watermark),
            Op::Worker(update) => {
                capacity = capacity.into_iter().chain(update.capacity_tokens).min()
            }
        }
    }
    let mut ranks: Vec<LruRank> = blocks
        .values()
        .map(|(timestamp, depth)| LruRank {
            timestamp: *timestamp,
            depth: *depth,
        })
        .collect();
    ranks.retain(|rank| *rank > watermark);
    ranks.sort_unstable_by(|one, other| other.cmp(one));
    ranks.truncate(keyspace().capacity_blocks(capacity) as usize);
    blocks.retain(|_, (timestamp, depth)| {
        ranks.contains(&LruRank {
            timestamp: *timestamp,
            depth: *depth,
        })
    });
    (newest, blocks)
}

#[test]
fn the_history_yields_the_same_state_as_all_counted_ops() {
    let (mut small, mut large) = (0, 0);
    for seed in 0..300 {
        let made = generate(seed);
        let mut random = Random::new(seed, "vectors");
        for _ in 0..8 {
            let vector: BTreeMap<ReplicaId, u64> = (1..=3)
                .map(|replica_id| (ReplicaId(replica_id), random.below(25)))
                .collect();
            let (newest, blocks) = recompute(&made, &vector);
            let (incarnations, coverage) = made.oracle.expected_state(&vector, &BTreeMap::new());
            assert_eq!(
                incarnations.get(&worker()),
                newest.as_ref(),
                "seed {seed} at {vector:?}"
            );
            let key = HolderKey {
                worker: worker(),
                keyspace: keyspace(),
                lane: LaneId::PLAIN,
            };
            assert_eq!(
                coverage.get(&key).cloned().unwrap_or_default(),
                blocks,
                "seed {seed} at {vector:?}"
            );
            if blocks.len() < 5 {
                small += 1
            } else {
                large += 1
            }
        }
    }
    assert!(
        small > 200 && large > 200,
        "small and large states were compared: {small}, {large}"
    );
}

#[test]
fn bounds_accept_uncounted_ops_and_find_missing_and_invented_blocks() {
    let made = generate(3);
    let history = &made.oracle.history[&worker()];
    let vector: BTreeMap<ReplicaId, u64> = (1..=3)
        .map(|replica_id| (ReplicaId(replica_id), 8))
        .collect();
    let more: BTreeMap<ReplicaId, u64> = (1..=3)
        .map(|replica_id| (ReplicaId(replica_id), 9))
        .collect();
    let incarnation = history.newest(&vector).expect("ops");
    assert_eq!(
        history.newest(&more).expect("ops"),
        incarnation,
        "the seed is chosen for this"
    );
    let holder = &history.incarnations[incarnation].holders[&keyspace()];
    let (_, mut coverage) = made.oracle.expected_state(&more, &BTreeMap::new());
    let blocks = coverage.pop_first().expect("a holder").1;
    let lowest = blocks
        .values()
        .map(|(timestamp, depth)| LruRank {
            timestamp: *timestamp,
            depth: *depth,
        })
        .min()
        .expect("blocks");
    assert_eq!(holder.find_phantom(&made.oracle.paths, &blocks), None);
    assert_eq!(
        holder.find_missing(&made.oracle.paths, &vector, lowest, &blocks),
        None
    );
    let newest = *blocks
        .iter()
        .max_by_key(|(_, (timestamp, _))| *timestamp)
        .expect("blocks")
        .0;
    let mut less = blocks.clone();
    less.remove(&newest);
    assert!(
        holder
            .find_missing(&made.oracle.paths, &more, lowest, &less)
            .is_some()
    );
    let mut restamped = blocks;
    restamped.get_mut(&newest).expect("covered").0.replica_id = ReplicaId(99);
    assert!(
        holder
            .find_phantom(&made.oracle.paths, &restamped)
            .is_some()
    );
}

#[test]
fn a_copied_process_makes_the_workers_of_later_ops_uncertain() {
    let mut oracle = Oracle::default();
    let (replica_id, other) = (ReplicaId(7), WorkerId::new("x", 0).expect("a valid name"));
    let timestamp = Timestamp {
        hlc: Hlc::new(1, 0),
        replica_id,
    };
    let update = |worker: WorkerId| {
        Op::Worker(WorkerUpdate {
            worker,
            incarnation: incarnation(1),
            capacity_tokens: None,
            meta: None,
            timestamp,
        })
    };
    oracle.logs.insert(
        (replica_id, 0),
        Log {
            shared: 0,
            ops: vec![update(other.clone()), update(worker())],
        },
    );
    assert!(oracle.is_exact());
    assert_eq!(oracle.copy_process(replica_id, 1), 1);
    assert!(
        oracle.is_copied(replica_id)
            && !oracle.is_exact()
            && !oracle.is_certain(&worker())
            && oracle.is_certain(&other)
    );
    assert_eq!(oracle.copy_process(replica_id, 0), 2);
    assert!(!oracle.is_certain(&other));
}
