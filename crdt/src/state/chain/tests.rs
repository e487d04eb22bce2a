//! The chain store against plain lists of hashes.

use proptest::prelude::*;

use super::*;
use crate::replica::Replica;

fn hashes(values: impl IntoIterator<Item = u64>) -> Vec<BlockHash> {
    values.into_iter().map(BlockHash).collect()
}

fn learn(replica: &mut Replica, values: impl IntoIterator<Item = u64>) -> BlockRef {
    replica
        .insert_chain(&hashes(values))
        .expect("short enough")
        .0
}

/// Compacts the store. Returns its numbers of runs and blocks.
fn size(replica: &mut Replica) -> (usize, u64) {
    replica.take_changes();
    assert!(replica.is_consistent());
    (replica.chains().runs(), replica.chains().blocks())
}

#[test]
fn a_growing_chain_is_one_run_and_a_branch_another() {
    let mut replica = Replica::default();
    let long = (1..=20)
        .map(|turn| learn(&mut replica, 0..50 * turn))
        .max()
        .expect("20 turns");
    let branch = learn(&mut replica, (0..20).chain(2_000..2_005));
    assert_eq!(size(&mut replica), (2, 1_005));
    assert_eq!(
        replica.chains().parent(branch.run),
        BlockRef {
            run: long.run,
            depth: 20
        }
    );
}

#[test]
fn two_chains_that_share_a_64_bit_hash_stay_two_chains_p2() {
    let mut replica = Replica::default();
    let ends = [learn(&mut replica, [1, 7]), learn(&mut replica, [2, 7])];
    learn(&mut replica, [3]);
    let resolve = |first| {
        replica
            .chains()
            .resolve(Tip::from_chain(&hashes([first, 7])))
    };
    assert_eq!([1, 2, 3].map(resolve), [Some(ends[0]), Some(ends[1]), None]);
}

#[test]
fn a_chain_past_the_bound_is_refused_whole() {
    let (mut chains, mut changes) = (Chains::default(), Vec::new());
    let all = hashes(0..u64::from(CHAIN_BLOCKS_MAX));
    let end = chains
        .insert(BlockRef::ROOT, &all, &mut changes)
        .expect("exactly the bound");
    assert_eq!(chains.insert(end, &hashes([1]), &mut changes), Err(TooDeep));
    assert_eq!(chains.runs() as u32, CHAIN_BLOCKS_MAX / RUN_BLOCKS_MAX);
}

#[test]
fn the_last_reference_frees_the_whole_path() {
    let mut replica = Replica::default();
    let (trunk, leaf) = (
        learn(&mut replica, 0..30),
        learn(&mut replica, (0..10).chain(50..60)),
    );
    replica.release(trunk);
    assert_eq!(
        size(&mut replica),
        (2, 20),
        "the leaf keeps a part of its trunk"
    );
    replica.release(leaf);
    assert_eq!(size(&mut replica), (0, 0));
}

#[test]
fn the_most_recent_unused_blocks_stay_up_to_the_bound() {
    let mut replica = Replica::default();
    replica.set_unused_max(250);
    for first in (0..1_000).step_by(100) {
        let end = learn(&mut replica, first..first + 100);
        replica.release(end);
        assert!(size(&mut replica).1 <= 250);
    }
    let is_stored = |first| {
        replica
            .chains()
            .resolve(Tip::from_chain(&hashes(first..first + 100)))
            .is_some()
    };
    assert_eq!([700, 800, 900].map(is_stored), [false, true, true]);
}

proptest! {
    #[test]
    fn paged_hashes_equal_a_list(lengths in prop::collection::vec(prop_oneof![1..1_100usize, 253..256usize, 507..510usize], 1..12)) {
        let (mut paged, mut list, mut next) = (Hashes::default(), Vec::new(), 0..);
        for len in lengths {
            let more = hashes(next.by_ref().take(len.saturating_sub(list.len())));
            if more.is_empty() { paged.truncate(len) } else { paged.extend(&more) }
            list.truncate(len);
            list.extend(more);
            prop_assert_eq!(&(0..paged.len()).map(|nth| paged[nth]).collect::<Vec<_>>(), &list);
            prop_assert_eq!(paged.slices(len / 3..len).collect::<Vec<_>>().concat(), &list[len / 3..]);
            let other = [&list[len / 3..len / 2], &[BlockHash(u64::MAX)]].concat();
            prop_assert_eq!(paged.common_prefix_len(len / 3, &other), other.len() - 1);
        }
    }

    /// Chains of three different hashes share prefixes and hashes everywhere. The peer gets them in another order, so
    /// it has other runs.
    #[test]
    fn each_block_is_found_by_its_tip_here_and_at_a_peer(
        branches in prop::collection::vec((0..70usize, prop::collection::vec(0u64..3, 1..40)), 1..12),
    ) {
        let (mut replica, mut chain, mut all) = (Replica::default(), Vec::new(), Vec::new());
        for (shared, own) in branches {
            chain.truncate(shared);
            chain.extend(own);
            all.push((hashes(chain.clone()), learn(&mut replica, chain.clone())));
        }
        let (chains, mut peer, mut sent) = (replica.chains(), Replica::default(), BTreeMap::new());
        for (chain, end) in all.iter().rev() {
            for (last, chunk) in chains.missing(*end, &|run| sent.get(&run).copied().unwrap_or(0), usize::MAX).chunks {
                let before = peer.chains().blocks();
                prop_assert!(peer.insert_chunk(&chunk).expect("short enough").is_some());
                prop_assert_eq!(peer.chains().blocks() - before, chunk.hashes.len() as u64, "no hash is sent twice");
                sent.insert(last.run, last.depth);
            }
            for prefix in (0..=chain.len()).map(|depth| &chain[..depth]) {
                for store in [chains, peer.chains()] {
                    let at = store.resolve(Tip::from_chain(prefix)).expect("the prefix is stored");
                    prop_assert_eq!(store.hashes_after(0, at), prefix);
                    prop_assert_eq!((store.tip(at), store.address(at)), (Tip::from_chain(prefix), Address::ROOT.extend(prefix)));
                }
            }
        }
        all.iter().for_each(|(_, end)| replica.release(*end));
        prop_assert_eq!(size(&mut replica), (0, 0));
    }
}
