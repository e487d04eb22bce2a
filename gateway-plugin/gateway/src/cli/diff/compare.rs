//! Compares two gateways, using two consecutive readings of each one's state.
//!
//! Every gateway writes its updates (*ops*) to a numbered log, and applies all logs to its replica. A reading lists the
//! progress in each log, and a digest for each *part* of the replica. A part is either a worker's metadata or a
//! *holder*, which tracks the prompt blocks in one worker cache. A replica is *clean* unless it is joining or being
//! repaired.
//!
//! Replicas only move forward, and clean replicas that applied the same ops are equal (invariant I1). Suppose that by
//! the second reading, each gateway has applied every op that the other had at the first. Any part that did not change
//! between the readings must then be equal on both gateways. If it differs, an update was lost.

use std::collections::BTreeSet;

use covey_mesh::inspection::Difference;
use covey_mesh::status::Phase;

use super::reading::{PartId, StateDump};
use super::report::{DiffReport, GatewayRow, LogDiff, PartDiff};

/// Finds and classifies the differences between two gateways. `before` and `after` each hold one reading per gateway.
pub(super) fn compare(before: &[StateDump; 2], after: &[StateDump; 2]) -> DiffReport {
    let [one, other] = after;
    let logs: Vec<LogDiff> = missing_ops(&before[0], other)
        .chain(missing_ops(&before[1], one))
        .collect();
    let class = classify(before, after, &logs);

    let part_ids: BTreeSet<&PartId> = one.parts.keys().chain(other.parts.keys()).collect();
    let mut parts = Vec::new();
    let mut changing = 0;
    for id in part_ids {
        if one.digest(id) == other.digest(id) {
            continue;
        }

        // A part that changed between the readings may differ because of newer ops, so it does not prove a loss.
        let is_unchanged = before
            .iter()
            .zip(after)
            .all(|(before, after)| before.digest(id) == after.digest(id));
        if class == Difference::Lost && !is_unchanged {
            changing += 1;
        } else {
            parts.push(part_diff(id, after, class));
        }
    }

    // List the most serious differences first, and the largest first within each class.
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

/// Returns the explanation for any parts that differ. A lost update is assumed only if both replicas were clean
/// throughout and neither is missing ops.
fn classify(before: &[StateDump; 2], after: &[StateDump; 2], logs: &[LogDiff]) -> Difference {
    let stayed_in_sync = before
        .iter()
        .chain(after)
        .all(|reading| reading.first.phase == Phase::Clean && reading.last.phase == Phase::Clean);
    if !stayed_in_sync {
        return Difference::Dirty;
    }

    let least_serious = logs.iter().map(|log| log.class).min();
    least_serious.unwrap_or(Difference::Lost)
}

/// Returns the logs in which `behind` has not caught up with `ahead`, an earlier reading of the other gateway.
fn missing_ops(ahead: &StateDump, behind: &StateDump) -> impl Iterator<Item = LogDiff> {
    ahead.last.logs.iter().filter_map(|ahead_log| {
        let behind_log = behind
            .first
            .logs
            .iter()
            .find(|log| log.replica_id == ahead_log.replica_id);
        let applied = behind_log.map_or(0, |log| log.seq);
        let missing = ahead_log.seq.saturating_sub(applied);
        if missing == 0 {
            return None;
        }

        // Held ops have arrived but cannot be applied yet, for example because they are ahead of the local clock.
        let arrived = behind_log.map_or(0, |log| log.held);
        let class = if arrived >= missing {
            Difference::Held
        } else {
            Difference::Lag
        };

        let writer_name = ahead_log.name.clone().or_else(|| behind_log?.name.clone());
        Some(LogDiff {
            behind: behind.last.name.clone(),
            writer: writer_name.unwrap_or_else(|| ahead_log.replica_id.to_string()),
            missing,
            arrived,
            since_ms: behind_log.and_then(|log| log.gap_ms),
            class,
        })
    })
}

/// Describes a part that differs between the gateways. `class` is the overall explanation from [`classify`].
fn part_diff(id: &PartId, after: &[StateDump; 2], class: Difference) -> PartDiff {
    let parts = after.each_ref().map(|reading| reading.parts.get(id));

    // The watermark is a holder's eviction threshold. If it differs while ops are missing, one gateway has evicted
    // blocks (a capacity cut) and the other has yet to follow.
    let watermarks = parts.map(|part| part.and_then(|part| part.watermark));
    let is_missing_ops = matches!(class, Difference::Lag | Difference::Held);
    let is_eviction_pending = is_missing_ops && watermarks[0] != watermarks[1];

    let worker = match id.rank {
        0 => id.worker.clone(),
        data_parallel_rank => format!("{}#{data_parallel_rank}", id.worker),
    };
    PartDiff {
        worker,
        model: parts.iter().flatten().find_map(|part| part.model.clone()),
        blocks: parts.map(|part| part.map_or(0, |part| part.blocks)),
        class: if is_eviction_pending {
            Difference::Cut
        } else {
            class
        },
    }
}

/// Totals a gateway's applied ops, non-empty holders and blocks.
fn gateway_row(reading: &StateDump) -> GatewayRow {
    let applied_ops = reading.last.logs.iter().map(|log| log.seq);
    let holders = reading.parts.values().filter(|part| part.blocks > 0);

    GatewayRow {
        admin: reading.admin.clone(),
        name: reading.last.name.clone(),
        replica_id: reading.last.replica_id,
        phase: reading.last.phase,
        ops: applied_ops.fold(0, u64::saturating_add),
        holders: holders.clone().count(),
        blocks: holders.map(|part| part.blocks).fold(0, u64::saturating_add),
    }
}
