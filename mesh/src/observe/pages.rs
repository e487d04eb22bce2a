//! Builds the pages of a replica dump. Each page takes a bounded amount of work, and leaves the node unchanged.
//!
//! A *state page* lists workers with their *holders*, each of which summarizes the prompts placed on the worker in one
//! keyspace. A *stored page* lists the blocks in a worker's *feed*, the state derived from its KV events.

use std::collections::BTreeSet;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_crdt::replica::{HolderView, StoredPart};
use covey_crdt::stored::FeedState;
use covey_crdt::timestamp::Watermark;
use covey_crdt::worker::WorkerRecord;

use crate::observe::components::Components;
use crate::reports::inspection::{
    FeedRow, Hex64, Hex128, HolderRow, IncarnationRow, LogRow, PAGE_HOLDERS, PAGE_STORED,
    PAGE_WORKERS, Page, PageHeader, Query, SetRow, StatePage, StoredCursor, StoredPage,
    TimestampRow, WatermarkRow, WorkerRow,
};
use crate::time::millis;

/// Returns the page that `query` asks for.
pub(crate) fn page(node: &Components<'_>, query: &Query) -> Page {
    match query {
        Query::State { after } => Page::State(state_page(node, after.as_ref())),
        Query::Stored { worker, after } => Page::Stored(stored_page(node, worker, *after)),
    }
}

/// Captures the node's identity and replication progress, which every page includes.
fn page_header(node: &Components<'_>) -> PageHeader {
    PageHeader {
        name: node.config.name.to_string(),
        replica_id: Hex128(node.ctx.replica_id.0),
        phase: node.repair.phase(),
        digest: Hex128(node.logs.replica.digest().0),
        wall_ms: node.ctx.wall.0,
        logs: log_rows(node),
    }
}

/// Returns the replica's progress through each known gateway's op log, sorted by replica ID.
fn log_rows(node: &Components<'_>) -> Vec<LogRow> {
    // The directory adds the gateways from which no op has been applied yet.
    let in_vector = node.logs.vector.replica_ids().map(|(writer, _)| writer);
    let in_directory = node.observer.directory.replica_ids();
    let writers: BTreeSet<_> = in_vector.chain(in_directory).collect();

    writers
        .into_iter()
        .map(|writer| log_row(node, writer))
        .collect()
}

/// Returns the replica's progress through the log of `writer`, with the gateway's name if it is known.
fn log_row(node: &Components<'_>, writer: ReplicaId) -> LogRow {
    let gateway = node.observer.directory.find(writer);
    let name = if writer == node.ctx.replica_id {
        Some(&node.config.name)
    } else {
        gateway.map(|(name, _)| name)
    };

    LogRow {
        replica_id: Hex128(writer.0),
        name: name.map(ToString::to_string),
        left: gateway.is_some_and(|(_, entry)| entry.has_left),
        seq: node.logs.vector.seq(writer),
        held: node.logs.gateways.held_ops_in(&writer),
        gap_ms: node
            .logs
            .gateways
            .behind_for(node.ctx.now, &writer)
            .map(millis),
    }
}

/// Returns the workers that follow `after`, until the page reaches its limit on workers or holders.
fn state_page(node: &Components<'_>, after: Option<&WorkerId>) -> StatePage {
    let mut page = StatePage {
        at: page_header(node),
        workers: Vec::new(),
        has_more: false,
    };

    let mut holder_count = 0;
    for (worker, record, holders) in node.logs.replica.workers_after(after) {
        if page.workers.len() >= PAGE_WORKERS || holder_count >= PAGE_HOLDERS {
            page.has_more = true;
            break;
        }

        holder_count += holders.len();
        page.workers.push(worker_row(worker, record, &holders));
    }
    page
}

/// Returns up to [`PAGE_STORED`] blocks from a worker's feed, starting after the cursor `after`. The page is empty if
/// the worker has no feed.
fn stored_page(
    node: &Components<'_>,
    worker: &WorkerId,
    after: Option<StoredCursor>,
) -> StoredPage {
    let replica = &node.logs.replica;
    let mut page = StoredPage {
        at: page_header(node),
        feed: None,
        sets: Vec::new(),
        next: None,
    };
    let Some(feed) = replica.feed(worker) else {
        return page;
    };

    let after = after.map(|cursor| (cursor.id.0, BlockHash(cursor.block.0)));
    let sets = replica.stored_parts(worker, feed, after, PAGE_STORED);

    // A full page may be followed by more blocks, so return a cursor that points at its last one.
    let block_count: usize = sets.iter().map(|set| set.blocks.len()).sum();
    if block_count >= PAGE_STORED {
        page.next = sets.iter().rev().find_map(last_block_cursor);
    }

    page.feed = Some(feed_row(feed));
    page.sets = sets.into_iter().map(set_row).collect();
    page
}

fn last_block_cursor(set: &StoredPart<'_>) -> Option<StoredCursor> {
    let last_block = set.blocks.last()?;
    Some(StoredCursor {
        id: Hex64(set.id),
        block: Hex64(last_block.0),
    })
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

/// Converts a worker's record and holders to their serializable form.
fn worker_row(id: &WorkerId, record: &WorkerRecord, holders: &[HolderView<'_>]) -> WorkerRow {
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
        holders: holders.iter().map(holder_row).collect(),
    }
}

fn incarnation_row(incarnation: &Incarnation) -> IncarnationRow {
    IncarnationRow {
        counter: incarnation.counter,
        boot_id: incarnation.boot_id.as_str().to_owned(),
    }
}

fn holder_row(holder: &HolderView<'_>) -> HolderRow {
    HolderRow {
        id: Hex64(holder.id),
        model: holder.keyspace.model.to_string(),
        block_units: holder.keyspace.block_units,
        lane: holder.lane.0,
        digest: Hex128(holder.placed.digest().0),
        blocks: u64::from(holder.placed.blocks()),
        watermark: watermark_row(holder.placed.watermark()),
    }
}

/// Converts a holder's watermark, or returns `None` if it was never raised.
fn watermark_row(watermark: Watermark) -> Option<WatermarkRow> {
    (watermark > Watermark::LOWEST).then(|| WatermarkRow {
        timestamp: watermark.timestamp.into(),
        depth: watermark.depth,
    })
}
