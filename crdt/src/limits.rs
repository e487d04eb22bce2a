//! Size limits for the replicated state, which keep its memory bounded (I9). The relations between the limits are
//! checked at compile time.

/// The maximum length of a worker ID, gateway name, model name or boot ID.
pub const NAME_BYTES_MAX: usize = 256;
/// The maximum chain length. For scale, half of all agentic requests exceed 5,000 blocks.
pub const CHAIN_BLOCKS_MAX: u32 = 131_072;
/// The maximum length of a run in the chain store. A longer chain spans several runs.
pub const RUN_BLOCKS_MAX: u32 = 4_096;
/// The distance between anchors, which are the blocks that the chain store indexes by hash.
pub const ANCHOR_BLOCKS: u32 = 16;
/// The capacity assumed for a cache of unknown size. Known capacities are also capped at this value.
pub(crate) const CAPACITY_BLOCKS_UNKNOWN: u32 = 1 << 24;
/// How many stored response IDs are tracked per worker. The newest are kept, and they do not expire.
pub(crate) const STORED_RESPONSES_MAX: u32 = 16_384;
/// The fixed ratio for converting a capacity in tokens to bytes of text (R12).
pub const BYTES_PER_TOKEN: u64 = 4;
/// The maximum number of lanes per worker.
pub const LANES_MAX: usize = 64;
/// The maximum number of workers in a replica, excluding tombstones. Ops for additional workers are rejected and
/// counted.
pub const WORKERS_MAX: usize = 8_192;
/// The maximum number of tombstones for removed workers. A replica keeps the newest ones (R5).
pub const TOMBSTONES_MAX: usize = 4_096;
/// The maximum number of keyspaces in which one worker can have coverage.
pub const KEYSPACES_PER_WORKER_MAX: usize = 64;
/// The maximum number of blocks in one engine's cache, across all lanes. In the middle of a batch of KV events, a feed
/// may hold twice as many.
pub const STORED_BLOCKS_MAX: usize = 1 << 20;
/// The maximum size of a feed op, measured in block hashes. A larger batch of KV events is split into several ops.
pub const HASHES_PER_OP_MAX: usize = 4_096;
/// The maximum block size, in tokens or bytes.
pub const BLOCK_UNITS_MAX: u32 = 65_536;
/// The maximum size of an encoded op, chosen so that any op fits in one frame.
pub const OP_BYTES_MAX: usize = 64 * 1024;

const _: () = assert!(RUN_BLOCKS_MAX.is_multiple_of(ANCHOR_BLOCKS));
const _: () = assert!(CHAIN_BLOCKS_MAX.is_multiple_of(RUN_BLOCKS_MAX));
const _: () = assert!(CAPACITY_BLOCKS_UNKNOWN > CHAIN_BLOCKS_MAX);
