//! Compares two gateways by two readings of each.
//!
//! Replicas only grow, and clean replicas with the same ops are equal (I1). Suppose that at the second reading, each
//! gateway has applied all ops that the other one had applied at the first reading. A part that did not change between
//! the readings must then be equal on both gateways. If it is not, an update was lost.

use std::collections::BTreeSet;

use covey_mesh::inspection::Difference;
use covey_mesh::status::Phase;

use super::reading::{PartName, Reading};
use super::report::{DiffReport, GatewayRow, LogDiff, PartDiff};

pub(super) fn compare(before: &[Reading; 2], after: &[Reading; 2]) -> DiffReport {
    let [one, other] = after;
    let logs: Vec<LogDiff> = missing_ops(&before[0], other)
        .chain(missing_ops(&before[1], one))
        .collect();
    let mut moments = before
        .iter()
        .chain(after)
        .flat_map(|reading| [&reading.first, &reading.last]);
    let class = if moments.any(|moment| moment.phase != Phase::Clean) {
        Difference::Dirty
    } else {
        logs.iter()
            .map(|log| log.class)
            .min()
            .unwrap_or(Difference::Lost)
    };
    let names: BTreeSet<&PartName> = one.parts.keys().chain(other.parts.keys()).collect();
    let (mut parts, mut changing) = (Vec::new(), 0);
    for name in names
        .into_iter()
        .filter(|name| one.digest(name) != other.digest(name))
    {
        let is_unchanged = before
            .iter()
            .zip(after)
            .all(|(before, after)| before.digest(name) == after.digest(name));
        if class == Difference::Lost && !is_unchanged {
            changing += 1;
        } else {
            parts.push(part_diff(name, after, class));
        }
    }
    parts.sort_by_key(|part| {
        std::cmp::Reverse((part.class, part.blocks[0].abs_diff(part.blocks[1])))
    });
    DiffReport {
        gateways: after.each_ref().map(gateway_row),
        logs,
        parts,
        changing,
    }
}

/// Returns the logs of which `behind` has applied fewer ops than `ahead` had before.
fn missing_ops(ahead: &Reading, behind: &Reading) -> impl Iterator<Item = LogDiff> {
    ahead.last.logs.iter().filter_map(|log| {
        let row = behind
            .first
            .logs
            .iter()
            .find(|row| row.replica_id == log.replica_id);
        let missing = log
            .seq
            .checked_sub(row.map_or(0, |row| row.seq))
            .filter(|missing| *missing > 0)?;
        let arrived = row.map_or(0, |row| row.held);
        Some(LogDiff {
            behind: behind.last.name.clone(),
            writer: log
                .name
                .clone()
                .or_else(|| row?.name.clone())
                .unwrap_or_else(|| log.replica_id.to_string()),
            missing,
            arrived,
            since_ms: row.and_then(|row| row.gap_ms),
            class: if arrived >= missing {
                Difference::Held
            } else {
                Difference::Lag
            },
        })
    })
}

fn part_diff(
    (worker, rank, holder): &PartName,
    after: &[Reading; 2],
    class: Difference,
) -> PartDiff {
    let parts = after
        .each_ref()
        .map(|reading| reading.parts.get(&(worker.clone(), *rank, *holder)));
    let watermarks = parts.map(|part| part.and_then(|part| part.watermark));
    let is_explained_by_ops = matches!(class, Difference::Lag | Difference::Held);
    PartDiff {
        worker: if *rank == 0 {
            worker.clone()
        } else {
            format!("{worker}#{rank}")
        },
        model: parts.iter().flatten().find_map(|part| part.model.clone()),
        blocks: parts.map(|part| part.map_or(0, |part| part.blocks)),
        class: if is_explained_by_ops && watermarks[0] != watermarks[1] {
            Difference::Cut
        } else {
            class
        },
    }
}

fn gateway_row(reading: &Reading) -> GatewayRow {
    let holders = || reading.parts.values().filter(|part| part.blocks > 0);
    GatewayRow {
        admin: reading.admin.clone(),
        name: reading.last.name.clone(),
        replica_id: reading.last.replica_id,
        phase: reading.last.phase,
        ops: reading
            .last
            .logs
            .iter()
            .fold(0, |sum, log| log.seq.saturating_add(sum)),
        holders: holders().count(),
        blocks: holders().fold(0, |sum, part| part.blocks.saturating_add(sum)),
    }
}
