//! Queries for the state of a replica and their replies, in pages, as plain data for the admin port and `covey diff`.
//!
//! A page shows one moment. Each page carries the vector of that moment, so that a reader of several pages can
//! determine which ops they contain. Pages contain names and keyed hashes only; prompts cannot be derived from them.
//!
//! Upholds I9 (pages are bounded).

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::timestamp::{Hlc, Rank, Timestamp};
use serde::{Deserialize, Serialize};

use crate::phase::Phase;

/// Workers in one page.
pub const PAGE_WORKERS: usize = 256;
/// Holders in one page, not counting the last worker's.
pub const PAGE_HOLDERS: usize = 1_024;
/// Blocks of stored coverage in one page: 16 hex digits each, about 80 kB of JSON.
pub const PAGE_STORED: usize = 4_096;

/// Explanation of a difference between two replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Difference {
    /// One replica has not applied ops that the other has.
    Lag,
    /// As `Lag`, and the ops have arrived: they follow a gap, miss chain content, or are ahead of the clock.
    Held,
    /// One replica is dirty or joining, so its vector does not describe its state.
    Dirty,
    /// One replica has cut the coverage. Its watermark explains the difference.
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
            fn from(of: $name) -> Self {
                of.to_string()
            }
        }

        impl std::str::FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                let is_hex = text.len() == $width && text.bytes().all(|byte| byte.is_ascii_hexdigit());
                let number = <$number>::from_str_radix(text, 16).ok().filter(|_| is_hex);
                number.map(Self).ok_or_else(|| format!(concat!("{:?} is not ", $width, " hex digits"), text))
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
    /// A holder id or block hash: 16 hex digits.
    Hex64(u64, 16)
}

/// A timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TimestampRow {
    /// Milliseconds since 1970.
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

impl From<WatermarkRow> for Rank {
    fn from(row: WatermarkRow) -> Self {
        Self {
            timestamp: row.timestamp.into(),
            depth: row.depth,
        }
    }
}

/// State of one gateway replica ID's log in a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRow {
    /// The replica ID.
    pub replica_id: Hex128,
    /// Name of the gateway; `None` if unknown.
    pub name: Option<String>,
    /// Whether the gateway shut down gracefully.
    pub left: bool,
    /// Ops applied.
    pub seq: u64,
    /// Ops received but not applied.
    pub held: u64,
    /// Milliseconds for which ops have been missing; `None` if none are.
    pub gap_ms: Option<u64>,
}

/// The node that created a page, at that moment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Moment {
    /// Name of the gateway.
    pub name: String,
    /// Replica ID of the gateway.
    pub replica_id: Hex128,
    /// Phase of the replica.
    pub phase: Phase,
    /// Digest of the replica, also if it is not clean.
    pub digest: Hex128,
    /// Wall clock, milliseconds since 1970.
    pub wall_ms: u64,
    /// All gateway logs.
    pub logs: Vec<LogRow>,
}

/// An incarnation of a worker's cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IncarnationRow {
    /// Its counter.
    pub counter: u64,
    /// The engine's boot ID.
    pub boot_id: String,
}

/// Record and holders of a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerRow {
    /// Id or canonical URL.
    pub name: String,
    /// Data-parallel rank.
    pub rank: u16,
    /// Incarnation of its cache.
    pub incarnation: IncarnationRow,
    /// Capacity in tokens; `None` if unknown.
    pub capacity_tokens: Option<u64>,
    /// Timestamp of rules, lanes and labels, if they were set.
    pub meta: Option<TimestampRow>,
    /// Digest of the record.
    pub record: Hex128,
    /// Holders with placed coverage or a watermark.
    pub holders: Vec<HolderRow>,
}

/// Size and digest of a holder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderRow {
    /// Id of the holder within the worker.
    pub id: Hex64,
    /// Model of the keyspace.
    pub model: String,
    /// Units per block of the keyspace.
    pub block_units: u32,
    /// Lane; 0 is the plain lane.
    pub lane: u8,
    /// Digest of watermark and blocks.
    pub digest: Hex128,
    /// Number of blocks.
    pub blocks: u64,
    /// Watermark; `None` before the first cut.
    pub watermark: Option<WatermarkRow>,
}

/// A page of the workers of a replica.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatePage {
    /// The node at that moment.
    #[serde(flatten)]
    pub at: Moment,
    /// Workers in canonical order.
    pub workers: Vec<WorkerRow>,
    /// Whether more workers follow.
    pub more: bool,
}

/// State of a worker's feed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRow {
    /// Incarnation of the worker's cache.
    pub incarnation: IncarnationRow,
    /// Counter of the generation.
    pub generation: u32,
    /// Replica ID that started the generation; zero for the first.
    pub generation_replica_id: Hex128,
    /// The engine's number of the next batch.
    pub position: u64,
    /// Whether the state is one that the engine's cache was in. It is not while ops of a batch are missing.
    pub is_last: bool,
    /// Whether the state contains the whole cache.
    pub is_complete: bool,
    /// Number of blocks.
    pub blocks: u64,
    /// Digest of the block sets, independent of the position.
    pub contents: Hex128,
}

/// A set of stored coverage, or a part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetRow {
    /// Id of the set within the worker.
    pub id: Hex64,
    /// Model of the keyspace.
    pub model: String,
    /// Units per block of the keyspace.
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

/// The last block of a page of stored coverage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AfterStored {
    /// Id of its set.
    pub id: Hex64,
    /// Block hash.
    pub block: Hex64,
}

/// A page of the stored coverage of a worker. Two pages show the same state if their `feed` values are equal.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoredPage {
    /// The node at that moment.
    #[serde(flatten)]
    pub at: Moment,
    /// State of the feed; `None` without engine events in this incarnation.
    pub feed: Option<FeedRow>,
    /// Sets in canonical order.
    pub sets: Vec<SetRow>,
    /// Position of the next page; `None` at the end.
    pub next: Option<AfterStored>,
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
        after: Option<AfterStored>,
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
