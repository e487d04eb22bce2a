//! A literal reading of vLLM's lookup, block by block and in tokens. It shares no code with the index.

use std::collections::BTreeSet;

use covey_crdt::lane::LaneKind;

/// An attention group, with the ends of its blocks in tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Group {
    pub(super) kind: LaneKind,
    pub(super) block: u32,
    /// Window or chunk.
    pub(super) window: u32,
    pub(super) ends: BTreeSet<u32>,
}

fn alignment(groups: &[Group], unit: u32) -> u32 {
    let is_fine =
        |it: &Group| matches!(it.kind, LaneKind::Full | LaneKind::Recurrent) || it.block == unit;
    let has_large_state = groups
        .iter()
        .any(|it| it.kind == LaneKind::Recurrent && it.block > unit);
    if has_large_state && groups.iter().all(is_fine) {
        return unit;
    }
    let divides = |tokens: &u32| groups.iter().all(|it| tokens.is_multiple_of(it.block));
    (1..).find(divides).expect("a common multiple")
}

fn find(group: &Group, limit: u32, alignment: u32) -> u32 {
    let (block, has) = (group.block, |end: u32| group.ends.contains(&end));
    let extend = |from: u32| {
        from + (from..limit / block)
            .take_while(|nth| has((nth + 1) * block))
            .count() as u32
    };
    let aligned_ends = || (1..=limit / alignment).rev().map(|nth| nth * alignment);
    match group.kind {
        LaneKind::Full => {
            let whole = extend(0) * block;
            let is_partial = |end: &u32| {
                alignment < block && (whole + 1..whole + block).contains(end) && has(*end)
            };
            aligned_ends()
                .find(is_partial)
                .unwrap_or(whole - whole % alignment)
        }
        LaneKind::SlidingWindow => {
            let (need, mut run) = ((group.window - 1).div_ceil(block), 0);
            for nth in (0..limit / block).rev() {
                if !has((nth + 1) * block) {
                    run = 0;
                } else if run > 0 || ((nth + 1) * block).is_multiple_of(alignment) {
                    run += 1;
                    if run >= need {
                        return (nth + run) * block;
                    }
                }
            }
            run * block / alignment * alignment
        }
        LaneKind::ChunkedLocal => extend(limit / group.window * group.window / block) * block,
        LaneKind::Recurrent => aligned_ends().find(|end| has(*end)).unwrap_or(0),
        LaneKind::Unknown(_) => 0,
    }
}

/// Returns the hit in device memory.
pub(super) fn hit(groups: &[Group], unit: u32, prompt_tokens: u32) -> u32 {
    let mut specs: Vec<Group> = Vec::new();
    for group in groups {
        let is_equal = |it: &&mut Group| {
            (it.kind, it.block, it.window) == (group.kind, group.block, group.window)
        };
        match specs.iter_mut().find(is_equal) {
            Some(spec) => spec.ends.retain(|end| group.ends.contains(end)),
            None => specs.push(group.clone()),
        }
    }
    specs.sort_by_key(|spec| spec.kind != LaneKind::Full);
    let is_simple = specs.len() == 2 && specs[0].kind == LaneKind::Full;
    let (alignment, mut memo) = (alignment(groups, unit), vec![None; specs.len()]);
    let mut hit = prompt_tokens - 1;
    loop {
        let mut current = hit;
        for (spec, memo) in specs.iter().zip(&mut memo) {
            current = match *memo {
                Some(known) if spec.kind == LaneKind::Full => current.min(known),
                Some(_) | None => *memo.insert(find(spec, current, alignment)),
            };
        }
        if current >= hit || is_simple {
            return current;
        }
        hit = current;
    }
}

/// Returns the hit in a slower tier, after a hit of `from` tokens: the engine has all that it needs before that
/// position.
pub(super) fn continued(groups: &[Group], unit: u32, prompt_tokens: u32, from: u32) -> u32 {
    let with_hit = |group: &Group| {
        let step = if group.kind == LaneKind::Recurrent {
            unit
        } else {
            group.block
        };
        let before = (1..=from / step).map(|nth| nth * step);
        Group {
            ends: group.ends.iter().copied().chain(before).collect(),
            // `get_sliding_window_size_in_chunks` does not subtract the token that is computed next.
            window: group.window + u32::from(group.kind == LaneKind::SlidingWindow),
            ..group.clone()
        }
    };
    let groups: Vec<Group> = groups.iter().map(with_hit).collect();
    hit(&groups, unit, prompt_tokens).max(from)
}
