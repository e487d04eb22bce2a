//! Lookups of placed coverage after random changes, compared with a search of all prefixes (I8).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use proptest::prelude::*;

use super::*;
use crate::bits::Bits;
use crate::workers::Worker;

/// A fleet in which the workers 2 to 5 have large numbers, so that they compete for the local IDs of the workers 0 and
/// 1.
static LARGE_FLEET: LazyLock<(Arc<Fleet>, Vec<Arc<Worker>>)> = LazyLock::new(|| {
    let fleet = Arc::new(Fleet::default());
    let others = 6..6 + u64::from(Bits::INLINE);
    let all = (0..2).chain(others).chain(2..6);
    let in_use = all.map(|no| fleet.intern(&worker(no))).collect();
    (fleet, in_use)
});

/// The state after all changes.
#[derive(Clone, Debug, Default)]
struct World {
    /// run -> its path from the root, and the position of its first block.
    runs: BTreeMap<u32, (Vec<u64>, usize)>,
    /// run -> its parent.
    parents: BTreeMap<u32, u32>,
    /// slot -> (worker, keyspace, lane).
    holders: BTreeMap<u32, (u64, u64, u8)>,
    /// (slot, run) -> blocks.
    reaches: BTreeMap<(u32, u32), u32>,
    /// worker -> whether its record is not a tombstone.
    records: BTreeMap<u64, bool>,
}

impl World {
    /// Returns the depth of each worker by comparing all prefixes of the query.
    fn brute_force(&self, keyspace: u64, query: &[u64]) -> BTreeMap<u64, u32> {
        let mut found = BTreeMap::new();
        for (slot, (worker, space, lane)) in &self.holders {
            if *space != keyspace || *lane != 0 {
                continue;
            }
            let covered: BTreeSet<&[u64]> = self
                .reaches
                .iter()
                .filter(|((holder, _), _)| holder == slot)
                .flat_map(|((_, run), blocks)| {
                    let (path, base) = &self.runs[run];
                    (1..=*blocks as usize).map(move |block| &path[..base + block])
                })
                .collect();
            let depth = (1..=query.len())
                .take_while(|depth| covered.contains(&query[..*depth]))
                .count();
            if depth > 0 {
                found.insert(*worker, depth as u32);
            }
        }
        found
    }

    fn assert_answers(&self, reading: &IndexSnapshot, keyspace_no: u64, query: &[u64]) {
        let overlap = reading.lookup(&keyspace(keyspace_no), &hashes(chained(query)));
        let all = self.brute_force(keyspace_no, query);
        let (visible, hidden): (BTreeMap<_, _>, BTreeMap<_, _>) = all
            .into_iter()
            .partition(|(worker, _)| self.records.get(worker) == Some(&true));
        let mut answered = BTreeMap::new();
        for (no, depth) in overlap
            .steps()
            .iter()
            .flat_map(|step| step.iter().map(|no| (no, step.depth)))
        {
            let name = reading
                .id(no)
                .expect("an answer names known workers")
                .name()[1..]
                .parse()
                .expect("a number");
            assert_eq!(
                answered.insert(name, depth),
                None,
                "a worker is in one step only"
            );
            assert_eq!(overlap.depth_of(no), depth);
        }
        let mut pairs = Vec::new();
        overlap.list(&mut pairs);
        assert!(
            pairs.len() == answered.len()
                && pairs
                    .iter()
                    .all(|(no, depth)| overlap.depth_of(*no) == *depth)
        );
        assert_eq!(answered, visible, "of {query:?} in {keyspace_no}");
        assert_eq!(overlap.is_partly_hidden(), !hidden.is_empty());
        assert!(
            overlap
                .steps()
                .windows(2)
                .all(|pair| pair[0].depth > pair[1].depth),
            "deepest first"
        );
    }
}

/// Random numbers of one test.
struct TestRng(std::vec::IntoIter<u64>);

impl TestRng {
    fn roll(&mut self, sides: u64) -> u64 {
        self.0.next().unwrap_or(0) % sides.max(1)
    }

    fn pick<T: Clone>(&mut self, from: impl Iterator<Item = T>) -> Option<T> {
        let all: Vec<T> = from.collect();
        let at = self.roll(all.len() as u64) as usize;
        all.get(at).cloned()
    }
}

/// Makes a random change and returns the changes of the replica.
fn step(world: &mut World, rng: &mut TestRng, bits: u32) -> Vec<Change> {
    match rng.roll(10) {
        0..=2 => grow(world, rng, bits),
        3 => free_run(world, rng),
        4 => {
            let slot = free_slot(world);
            let key = (rng.roll(6), rng.roll(2), u8::from(rng.roll(8) == 0));
            if world.holders.values().any(|other| *other == key) {
                return Vec::new();
            }
            world.holders.insert(slot, key);
            vec![holder(slot, key.0, key.1, key.2)]
        }
        5 => {
            let Some(slot) = rng.pick(world.holders.keys().copied()) else {
                return Vec::new();
            };
            let mut changes: Vec<_> = world
                .reaches
                .iter()
                .filter(|((s, _), _)| *s == slot)
                .map(|((s, r), blocks)| reach(*s, *r, *blocks, 0))
                .collect();
            world.reaches.retain(|(s, _), _| *s != slot);
            world.holders.remove(&slot);
            changes.push(Change::HolderFreed {
                slot: HolderSlot(slot),
            });
            changes
        }
        6 => {
            let no = rng.roll(6);
            match rng.roll(4) {
                0 => {
                    world.records.insert(no, false);
                    vec![record(no, 3, "")]
                }
                1 => {
                    world.records.remove(&no);
                    vec![Change::WorkerFreed { worker: worker(no) }]
                }
                _ => {
                    world.records.insert(no, true);
                    vec![record(no, 1, "boot")]
                }
            }
        }
        _ => {
            let slot = rng.pick(world.holders.keys().copied());
            let run = rng.pick(world.runs.keys().copied());
            let (Some(slot), Some(run)) = (slot, run) else {
                return Vec::new();
            };
            let (path, base) = &world.runs[&run];
            let len = (path.len() - base) as u64;
            let blocks = if rng.roll(2) == 0 {
                len
            } else {
                rng.roll(len + 1)
            } as u32;
            let before = world.reaches.remove(&(slot, run)).unwrap_or(0);
            if blocks > 0 {
                world.reaches.insert((slot, run), blocks);
            }
            vec![reach(slot, run, before, blocks)]
        }
    }
}

fn free_slot(world: &World) -> u32 {
    (0..)
        .find(|slot| !world.holders.contains_key(slot))
        .expect("slots are endless")
}

/// Returns the hashes of blocks with these contents.
fn chained(contents: &[u64]) -> impl Iterator<Item = u64> {
    contents.iter().scan(0, |hash, content| {
        *hash = covey_crdt::table::mix(*hash ^ content);
        Some(*hash)
    })
}

/// Adds a run. Contents have few bits, so that equal ones occur at several positions.
fn grow(world: &mut World, rng: &mut TestRng, bits: u32) -> Vec<Change> {
    let no = (1..)
        .find(|no| !world.runs.contains_key(no))
        .expect("numbers are endless");
    let parent = if rng.roll(4) == 0 {
        None
    } else {
        rng.pick(world.runs.keys().copied())
    };
    let mut path = match parent {
        None => Vec::new(),
        Some(run) => {
            let (path, base) = &world.runs[&run];
            let blocks = rng.roll((path.len() - base) as u64 + 1) as usize;
            path[..base + blocks].to_vec()
        }
    };
    let base = path.len();
    let own: Vec<u64> = (0..=rng.roll(20)).map(|_| rng.roll(1 << bits)).collect();
    path.extend(&own);
    // Two runs never continue a position with the same hash.
    if world
        .runs
        .values()
        .any(|(other, _)| other.starts_with(&path[..=base]))
    {
        return Vec::new();
    }
    world.parents.insert(no, parent.unwrap_or(0));
    let change = run(no, base as u32, chained(&path).skip(base));
    world.runs.insert(no, (path, base));
    vec![change]
}

fn free_run(world: &mut World, rng: &mut TestRng) -> Vec<Change> {
    let leaves = world
        .runs
        .keys()
        .copied()
        .filter(|run| !world.parents.values().any(|parent| parent == run));
    let Some(run) = rng.pick(leaves) else {
        return Vec::new();
    };
    let mut changes: Vec<_> = world
        .reaches
        .iter()
        .filter(|((_, r), _)| *r == run)
        .map(|((slot, r), blocks)| reach(*slot, *r, *blocks, 0))
        .collect();
    world.reaches.retain(|(_, r), _| *r != run);
    world.runs.remove(&run);
    world.parents.remove(&run);
    changes.push(Change::RunFreed { run: RunId(run) });
    changes
}

/// Returns a prompt of a path, of a part of it, or of new blocks.
fn query(world: &World, rng: &mut TestRng, bits: u32) -> Vec<u64> {
    let mut path = rng
        .pick(world.runs.values().map(|(path, _)| path.clone()))
        .unwrap_or_default();
    match rng.roll(4) {
        0 => path.truncate(rng.roll(path.len() as u64 + 1) as usize),
        1 => path.extend((0..rng.roll(9)).map(|_| rng.roll(1 << bits))),
        2 => path = (0..rng.roll(9)).map(|_| rng.roll(1 << bits)).collect(),
        _ => {}
    }
    path
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// I8: all results belong to the version of the reading.
    #[test]
    fn lookups_equal_a_full_search_of_the_same_version(
        rolls in prop::collection::vec(any::<u64>(), 200..1200),
        bits in prop::sample::select(vec![2u32, 4, 8, 16, 48]),
        is_large in any::<bool>(),
    ) {
        let mut rng = TestRng(rolls.into_iter());
        let fleet = if is_large { Arc::clone(&LARGE_FLEET.0) } else { Arc::default() };
        let index = Arc::new(Index::new(fleet));
        let mut writer = index.writer(REPLICA_ID);
        let (mut world, mut changes) = (World::default(), 0);
        let mut versions = BTreeMap::from([(0, World::default())]);
        let mut held = Vec::new();
        while rng.0.len() > 0 {
            for change in step(&mut world, &mut rng, bits) {
                changes += 1;
                writer.changed(change);
            }
            match rng.roll(4) {
                0 => {
                    versions.insert(changes, world.clone());
                    let retry = writer.publish();
                    prop_assert_eq!(retry.is_none(), index.load().version().changes == changes);
                }
                1 => held.push(index.load()),
                2 => drop(held.pop()),
                _ => {}
            }
            let reading = index.load();
            for reading in held.iter().chain([&reading]) {
                let of = &versions[&reading.version().changes];
                let keyspace_no = rng.roll(3);
                let query = query(of, &mut rng, bits);
                of.assert_answers(reading, keyspace_no, &query);
            }
        }
    }
}
