//! The query and response types for paginated dumps of a replica, used by the admin API and `covey diff`.
//!
//! Each page is a consistent snapshot, but the replica can change between pages. Every page therefore includes the
//! version vector, which tells the reader what ops it reflects. Pages are bounded in size (I9), and contain only names
//! and keyed hashes, never prompt text.
//!
//! *Placed coverage* is what gateways infer about a worker's cache from the requests that they route. *Stored coverage*
//! is what the engine reports in KV events. Both are recorded per *holder*, a combination of worker, keyspace and cache
//! lane.

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::timestamp::{Hlc, LruRank, Timestamp};
use serde::{Deserialize, Serialize};

use crate::phase::Phase;

/// Maximum number of workers per page.
pub const PAGE_WORKERS: usize = 256;
/// No more workers are added to a page once it has this many holders.
pub const PAGE_HOLDERS: usize = 1_024;
/// Maximum number of stored blocks per page. At 16 hex digits each, a full page is about 80 kB of JSON.
pub const PAGE_STORED: usize = 4_096;

/// Why two replicas differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Difference {
    /// One replica has not applied ops that the other has.
    Lag,
    /// One replica received the ops but cannot apply them yet: they follow a gap, lack chain content, or have future
    /// timestamps.
    Held,
    /// One replica is dirty or joining, so its vector does not describe its state.
    Dirty,
    /// One replica removed the coverage by raising its watermark.
    Cut,
    /// No explanation: both replicas are clean and have applied the same ops.
    Lost,
}

impl Difference {
    /// Returns the name used in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lag => "lag",
            Self::Held => "held",
            Self::Dirty => "dirty",
            Self::Cut => "cut",
            Self::Lost => "LOST",
        }
    }
}

/// Defines an integer newtype that is displayed and serialized as a fixed number of hex digits.
macro_rules! hex {
    ($(#[$doc:meta])* $name:ident($number:ty, $width:literal)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(pub $number);

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, concat!("{:0", $width, "x}"), self.0)
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }

        impl std::str::FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                let is_hex = text.len() == $width && text.bytes().all(|byte| byte.is_ascii_hexdigit());
                match <$number>::from_str_radix(text, 16) {
                    Ok(number) if is_hex => Ok(Self(number)),
                    _ => Err(format!(concat!("{:?} is not ", $width, " hex digits"), text)),
                }
            }
        }

        impl TryFrom<String> for $name {
            type Error = String;

            fn try_from(text: String) -> Result<Self, String> {
                text.parse()
            }
        }
    };
}

hex! {
    /// A replica ID, path or digest: 32 hex digits.
    Hex128(u128, 32)
}
hex! {
    /// A holder ID or block hash: 16 hex digits.
    Hex64(u64, 16)
}

/// A hybrid logical clock timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TimestampRow {
    /// Mesh time in milliseconds.
    pub ms: u64,
    /// Number of earlier timestamps in the same millisecond.
    pub counter: u16,
    /// Replica ID that issued the timestamp.
    pub replica_id: Hex128,
}

impl From<Timestamp> for TimestampRow {
    fn from(timestamp: Timestamp) -> Self {
        Self {
            ms: timestamp.hlc.ms(),
            counter: timestamp.hlc.counter(),
            replica_id: Hex128(timestamp.replica_id.0),
        }
    }
}

impl From<TimestampRow> for Timestamp {
    fn from(row: TimestampRow) -> Self {
        Self {
            hlc: Hlc::new(row.ms, row.counter),
            replica_id: ReplicaId(row.replica_id.0),
        }
    }
}

/// A watermark. Blocks at or below it are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatermarkRow {
    /// Timestamp of the watermark.
    pub timestamp: TimestampRow,
    /// Smallest removed depth among blocks with this timestamp.
    pub depth: u32,
}

impl From<WatermarkRow> for LruRank {
    fn from(row: WatermarkRow) -> Self {
        Self {
            timestamp: row.timestamp.into(),
            depth: row.depth,
        }
    }
}

/// A replica's progress through one gateway's op log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRow {
    /// The replica ID that writes the log.
    pub replica_id: Hex128,
    /// The gateway's name, if known.
    pub name: Option<String>,
    /// Whether the gateway shut down gracefully.
    pub left: bool,
    /// Ops applied.
    pub seq: u64,
    /// Ops received but not applied.
    pub held: u64,
    /// How long ops have been missing, in milliseconds, or `None` if none are.
    pub gap_ms: Option<u64>,
}

/// The state of a node at the moment when it created a page.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PageHeader {
    /// The gateway's name.
    pub name: String,
    /// The gateway's replica ID.
    pub replica_id: Hex128,
    /// The replica's phase.
    pub phase: Phase,
    /// The replica's digest, even if the replica is not clean.
    pub digest: Hex128,
    /// The gateway's wall clock, as Unix time in milliseconds.
    pub wall_ms: u64,
    /// All gateway logs.
    pub logs: Vec<LogRow>,
}

/// An incarnation: one lifetime of a worker's cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IncarnationRow {
    /// Increases with each new incarnation.
    pub counter: u64,
    /// The engine's boot ID.
    pub boot_id: String,
}

/// A worker's record and holders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerRow {
    /// The worker's ID or canonical URL.
    pub name: String,
    /// Data-parallel rank.
    pub rank: u16,
    /// The worker's current incarnation.
    pub incarnation: IncarnationRow,
    /// Capacity in tokens; `None` if unknown.
    pub capacity_tokens: Option<u64>,
    /// When the worker's labels were last set, if ever.
    pub meta: Option<TimestampRow>,
    /// Digest of the record.
    pub record: Hex128,
    /// Holders with placed coverage or a watermark.
    pub holders: Vec<HolderRow>,
}

/// A holder's size and digest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderRow {
    /// The holder's ID, unique within the worker.
    pub id: Hex64,
    /// The keyspace's model.
    pub model: String,
    /// The keyspace's block size, in tokens or bytes.
    pub block_units: u32,
    /// Lane; 0 is the plain lane.
    pub lane: u8,
    /// A digest of the watermark and the blocks.
    pub digest: Hex128,
    /// Number of blocks.
    pub blocks: u64,
    /// The holder's watermark, or `None` if it was never raised.
    pub watermark: Option<WatermarkRow>,
}

/// One page of a replica's workers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatePage {
    /// The node's state when the page was created.
    #[serde(flatten)]
    pub at: PageHeader,
    /// Workers in canonical order.
    pub workers: Vec<WorkerRow>,
    /// Whether more workers follow.
    #[serde(rename = "more")]
    pub has_more: bool,
}

/// State of a worker's feed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRow {
    /// Incarnation of the worker's cache.
    pub incarnation: IncarnationRow,
    /// The generation counter.
    pub generation: u32,
    /// Replica ID that started the generation, or a hash of the engine's first batch in generation 0.
    pub generation_replica_id: Hex128,
    /// The sequence number of the engine's next event batch.
    pub position: u64,
    /// Whether the latest event batch is fully applied. Only then does the state match one that the engine's cache was
    /// actually in.
    pub is_last: bool,
    /// Whether the state contains the whole cache.
    pub is_complete: bool,
    /// Number of blocks.
    pub blocks: u64,
    /// Digest of the block sets, independent of the position.
    pub contents: Hex128,
}

/// A holder's set of stored blocks, or the part of it that falls in this page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetRow {
    /// The set's ID, unique within the worker.
    pub id: Hex64,
    /// The keyspace's model.
    pub model: String,
    /// The keyspace's block size, in tokens or bytes.
    pub block_units: u32,
    /// Lane, including the memory tier.
    pub lane: u8,
    /// Digest of the whole set.
    pub digest: Hex128,
    /// Number of blocks in the whole set.
    pub blocks: u64,
    /// Block hashes in this page, ascending.
    pub hashes: Vec<Hex64>,
}

/// A pagination cursor for stored coverage, which points at the last block of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCursor {
    /// The ID of the set that contains the block.
    pub id: Hex64,
    /// Block hash.
    pub block: Hex64,
}

/// One page of a worker's stored coverage. Two pages show the same state if their `feed` values are equal.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoredPage {
    /// The node's state when the page was created.
    #[serde(flatten)]
    pub at: PageHeader,
    /// The feed's state, or `None` if this incarnation has produced no KV events.
    pub feed: Option<FeedRow>,
    /// Sets in canonical order.
    pub sets: Vec<SetRow>,
    /// The cursor for the next page, or `None` on the last page.
    pub next: Option<StoredCursor>,
}

/// A query for one page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Workers after `after`.
    State {
        /// The last worker of the previous page.
        after: Option<WorkerId>,
    },
    /// Stored coverage of a worker.
    Stored {
        /// The worker.
        worker: WorkerId,
        /// The last block of the previous page.
        after: Option<StoredCursor>,
    },
}

/// Reply to a [`Query`].
#[derive(Clone, Debug, PartialEq)]
pub enum Page {
    /// Reply to [`Query::State`].
    State(StatePage),
    /// Reply to [`Query::Stored`].
    Stored(StoredPage),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_ids_parse_only_with_their_exact_width() {
        let id = Hex128(0xab);
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(Hex64(7).to_string(), "0000000000000007");
        for bad in [
            "",
            "7",
            "000000000000000g",
            "+000000000000007",
            "00000000000000007",
        ] {
            assert!(bad.parse::<Hex64>().is_err(), "{bad}");
        }
    }
}
