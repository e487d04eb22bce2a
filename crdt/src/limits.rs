//! All bounds of the replicated state. Their relations are checked at compile time.
//!
//! Upholds I9.

/// Bytes in the text of a worker id, gateway name, model or boot ID.
pub const NAME_BYTES_MAX: usize = 256;
/// Blocks in one chain. Half of agentic requests exceed 5,000 blocks.
pub const CHAIN_BLOCKS_MAX: u32 = 131_072;
/// Blocks in one run of the chain store. A longer chain consists of several runs.
pub const RUN_BLOCKS_MAX: u32 = 4_096;
/// Distance between anchors: the blocks of a chain that the chain store finds by their hashes.
pub const ANCHOR_BLOCKS: u32 = 16;
/// Capacity of a holder in blocks when the capacity of its engine is unknown. Labelled wherever it is used.
pub(crate) const CAPACITY_BLOCKS_UNKNOWN: u32 = 1 << 24;
/// Stored responses of one worker whose IDs are kept: the newest. They do not expire.
pub(crate) const STORED_RESPONSES_MAX: u32 = 16_384;
/// Bytes of text that count as one token when a capacity in tokens applies to a byte keyspace (R12).
pub const BYTES_PER_TOKEN: u64 = 4;
/// Lanes of one worker.
pub const LANES_MAX: usize = 64;
/// Present workers in one replica. Ops about further workers are refused and counted.
pub const WORKERS_MAX: usize = 8_192;
/// Tombstones of removed workers in one replica: the newest are kept (R5).
pub const TOMBSTONES_MAX: usize = 4_096;
/// Keyspaces in which one worker can have coverage.
pub const KEYSPACES_PER_WORKER_MAX: usize = 64;
/// Blocks in the cache of one engine, all lanes together. Between the ops of one batch, a feed can have twice as many.
pub const STORED_BLOCKS_MAX: usize = 1 << 20;
/// Size of one feed op, counted in block hashes. A larger engine batch is split into several ops.
pub const HASHES_PER_OP_MAX: usize = 4_096;
/// Units in one block.
pub const BLOCK_UNITS_MAX: u32 = 65_536;
/// Bytes of one encoded op, so that at least one op fits into a frame.
pub const OP_BYTES_MAX: usize = 64 * 1024;

const _: () = assert!(RUN_BLOCKS_MAX.is_multiple_of(ANCHOR_BLOCKS));
const _: () = assert!(CHAIN_BLOCKS_MAX.is_multiple_of(RUN_BLOCKS_MAX));
const _: () = assert!(CAPACITY_BLOCKS_UNKNOWN > CHAIN_BLOCKS_MAX);
