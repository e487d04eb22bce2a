//! Creating pages of a replica for queries, with bounded work per page.
//!
//! Nothing here changes the node.

use std::collections::BTreeMap;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_crdt::replica::{HolderView, StoredPart};
use covey_crdt::stored::FeedState;
use covey_crdt::timestamp::Watermark;
use covey_crdt::worker::WorkerRecord;

use crate::observe::inspection::{
    AfterStored, FeedRow, Hex64, Hex128, HolderRow, IncarnationRow, LogRow, Moment, PAGE_HOLDERS,
    PAGE_STORED, PAGE_WORKERS, Page, Query, SetRow, StatePage, StoredPage, TimestampRow,
    WatermarkRow, WorkerRow,
};
use crate::observe::report::Components;

pub(crate) fn page(node: &Components<'_>, query: &Query) -> Page {
    match query {
        Query::State { after } => Page::State(state_page(node, after.as_ref())),
        Query::Stored { worker, after } => Page::Stored(stored_page(node, worker, *after)),
    }
}

fn moment(node: &Components<'_>) -> Moment {
    Moment {
        name: node.config.name.to_string(),
        replica_id: Hex128(node.ctx.replica_id.0),
        phase: node.repair.phase(),
        digest: Hex128(node.logs.replica.digest().0),
        wall_ms: node.ctx.wall.0,
        logs: log_rows(node),
    }
}

fn log_rows(node: &Components<'_>) -> Vec<LogRow> {
    let mut rows: BTreeMap<ReplicaId, LogRow> = BTreeMap::new();
    let replica_ids = node.logs.vector.replica_ids().chain(
        node.observer
            .directory
            .iter()
            .filter_map(|(_, entry)| Some((entry.replica_id?, 0))),
    );
    for (replica_id, seq) in replica_ids {
        let known = node.observer.directory.of_replica_id(replica_id);
        let own = (replica_id == node.ctx.replica_id).then(|| node.config.name.to_string());
        let (held, gap_ms) = node.logs.gateways.gap(node.ctx.now, &replica_id);
        let row = LogRow {
            replica_id: Hex128(replica_id.0),
            name: own.or_else(|| known.map(|(name, _)| name.to_string())),
            left: known.is_some_and(|(_, entry)| entry.left),
            seq,
            held,
            gap_ms,
        };
        rows.entry(replica_id).or_insert(row);
    }
    rows.into_values().collect()
}

fn state_page(node: &Components<'_>, after: Option<&WorkerId>) -> StatePage {
    let mut page = StatePage {
        at: moment(node),
        workers: Vec::new(),
        more: false,
    };
    let mut holders = 0;
    for (id, record, views) in node.logs.replica.workers_after(after) {
        if page.workers.len() >= PAGE_WORKERS || holders >= PAGE_HOLDERS {
            page.more = true;
            break;
        }
        holders += views.len();
        page.workers.push(worker_row(id, record, &views));
    }
    page
}

fn stored_page(node: &Components<'_>, worker: &WorkerId, after: Option<AfterStored>) -> StoredPage {
    let mut page = StoredPage {
        at: moment(node),
        feed: None,
        sets: Vec::new(),
        next: None,
    };
    let Some(feed) = node.logs.replica.feed(worker) else {
        return page;
    };
    page.feed = Some(feed_row(feed));
    let after = after.map(|last| (last.id.0, BlockHash(last.block.0)));
    let sets = node
        .logs
        .replica
        .stored_parts(worker, feed, after, PAGE_STORED);
    let count: usize = sets.iter().map(|set| set.blocks.len()).sum();
    let last = sets
        .iter()
        .rev()
        .find_map(|set| set.blocks.last().map(|block| (set.id, *block)));
    let next = last.filter(|_| count >= PAGE_STORED);
    page.next = next.map(|(id, block)| AfterStored {
        id: Hex64(id),
        block: Hex64(block.0),
    });
    page.sets = sets.into_iter().map(set_row).collect();
    page
}

fn feed_row(feed: &FeedState) -> FeedRow {
    FeedRow {
        incarnation: incarnation_row(&feed.key.incarnation),
        generation: feed.key.generation.counter,
        generation_replica_id: Hex128(feed.key.generation.replica_id),
        position: feed.key.position,
        is_last: feed.is_last,
        is_complete: feed.is_complete,
        blocks: feed.blocks() as u64,
        contents: Hex128(feed.contents().0),
    }
}

fn set_row(set: StoredPart<'_>) -> SetRow {
    let (keyspace, lane) = set.holder;
    SetRow {
        id: Hex64(set.id),
        model: keyspace.model.to_string(),
        block_units: keyspace.block_units,
        lane: lane.0,
        digest: Hex128(set.digest.0),
        blocks: set.count as u64,
        hashes: set.blocks.into_iter().map(|block| Hex64(block.0)).collect(),
    }
}

fn worker_row(id: &WorkerId, record: &WorkerRecord, views: &[HolderView<'_>]) -> WorkerRow {
    WorkerRow {
        name: id.name().to_owned(),
        rank: id.rank(),
        incarnation: incarnation_row(&record.incarnation),
        capacity_tokens: record.capacity_tokens,
        meta: record
            .meta
            .as_ref()
            .map(|meta| TimestampRow::from(meta.timestamp)),
        record: Hex128(record.digest(id).0),
        holders: views.iter().map(holder_row).collect(),
    }
}

fn incarnation_row(incarnation: &Incarnation) -> IncarnationRow {
    IncarnationRow {
        counter: incarnation.counter,
        boot_id: incarnation.boot_id.as_str().to_owned(),
    }
}

fn holder_row(view: &HolderView<'_>) -> HolderRow {
    HolderRow {
        id: Hex64(view.id),
        model: view.keyspace.model.to_string(),
        block_units: view.keyspace.block_units,
        lane: view.lane.0,
        digest: Hex128(view.placed.digest().0),
        blocks: u64::from(view.placed.blocks()),
        watermark: watermark_row(view.placed.watermark()),
    }
}

fn watermark_row(watermark: Watermark) -> Option<WatermarkRow> {
    (watermark > Watermark::LOWEST).then(|| WatermarkRow {
        timestamp: watermark.timestamp.into(),
        depth: watermark.depth,
    })
}
