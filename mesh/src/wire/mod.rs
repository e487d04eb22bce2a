//! The wire format of the frames that gateways send each other.
//!
//! A frame is a two-byte version number followed by a MessagePack-encoded [`Message`], the *envelope*. Bulk data is
//! packed into fixed-size rows inside binary fields. A *position row* is 24 bytes long, and holds a replica ID and a
//! sequence number in that replica's op log. A *feed* is the op log derived from a worker's KV events.
//!
//! Golden files pin the layout of each version. New versions may only append fields; see CONTRIBUTING.md.

mod extensible;

use bytes::Bytes;
use covey_crdt::id::{BootId, Incarnation, ReplicaId, WorkerId};
use covey_crdt::stored::{Generation, StoredKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use smol_str::SmolStr;

use self::extensible::Extensible;
use crate::clock::ClockReport;
use crate::limits::{FRAME_BYTES_MAX, WIRE_VERSION, WIRE_VERSION_MIN};
use crate::reports::summary::Summary;

/// The deepest nesting allowed in an envelope, which bounds the decoder's recursion.
const NESTING_DEPTH_MAX: usize = 16;

/// Why a frame was rejected. Replicated state is unchanged in every case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameRejection {
    /// The frame's version is above [`WIRE_VERSION`]. The peer is at fault, because it must use the version negotiated
    /// for the link. Count the frame and keep the link open.
    NewerVersion {
        /// The frame's version.
        peer_version: u16,
    },
    /// The frame does not parse. The peer is at fault. Close the link.
    Malformed {
        /// Offset of the first invalid byte, or 0 if unknown.
        offset: usize,
    },
}

/// A message between two gateways.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Message {
    Exchange(Box<Exchange>),
    OtherCluster(OtherCluster),
    Ops(Box<Ops>),
    Pull(Pull),
    PulledOps(Box<Ops>),
    PullEnd(PullEnd),
    ContentRequest(ContentRequest),
    ContentReply(ContentReply),
    RepairRequest(RepairRequest),
    RepairContent(RepairContent),
    RepairReply(Box<RepairReply>),
    RepairDeferred(RepairDeferred),
    RepairEnd(RepairEnd),
    TransferRequest(TransferRequest),
    TransferChunk(TransferChunk),
    Summary(Box<Summary>),
    MeshFull(MeshFull),
}

/// The periodic message in which a gateway announces its identity, clock, phase and version vector.
///
/// Only the version vector entries that changed since the previous exchange on this link are included.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Exchange {
    pub name: String,
    pub cluster: String,
    pub block_bytes: u32,
    pub clock: ClockReport,
    /// The sender's monotonic clock. The receiver echoes it so that the sender can measure the round trip.
    pub mono_us: u64,
    /// The last `mono_us` that the sender got from the receiver, or 0 if there was none.
    pub echo_us: u64,
    /// How long ago the sender received `echo_us`.
    pub held_us: u64,
    /// The sender's phase: 0 for joining, 1 for clean, 2 for dirty.
    pub phase: u8,
    /// The replica's digest as 16 big-endian bytes. Empty unless the replica is clean.
    pub digest: ByteBuf,
    /// A hash of the entire version vector.
    pub vector: u64,
    /// The sender no longer tracks replica IDs at or below this one (P10).
    pub watermark: Id,
    /// The gateway log positions that changed, as position rows.
    pub replica_ids: ByteBuf,
    /// The feed positions that changed.
    pub feeds: Vec<FeedRow>,
    /// How many frames of bulk data the sender has queued on this link.
    pub bulk_sent: u64,
    /// How many frames of bulk data the sender has received on this link.
    pub bulk_received: u64,
    /// Whether the sender can subscribe to KV events, which it must in order to own feeds.
    pub reads_events: bool,
    /// Whether the sender is shutting down gracefully.
    #[serde(rename = "leaves")]
    pub is_leaving: bool,
    /// The sender's zone. Fields are identified by position, so only the last one can be left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// Refuses a peer because it belongs to a different cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OtherCluster {
    /// The sender's cluster name.
    pub cluster: String,
}

/// Refuses a peer because the mesh is at its maximum size.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MeshFull {
    /// Number of gateways that the sender allows.
    pub gateways_max: u64,
}

/// A feed's version vector entry (R2), flattened for the wire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FeedRow {
    pub worker: SmolStr,
    /// The worker's data-parallel rank.
    pub rank: u16,
    /// With `boot_id`, identifies the incarnation: one lifetime of the worker's cache.
    pub counter: u64,
    /// Empty if the sender has no state for the feed.
    pub boot_id: SmolStr,
    /// With `replica_id`, identifies the generation: one gapless run of positions.
    pub generation: u32,
    pub replica_id: Id,
    /// The sequence number of the engine's next event batch.
    pub position: u64,
    /// The index of the last applied op within its batch.
    pub part: u32,
    /// The low 64 bits of the feed's digest.
    pub digest: u64,
}

impl FeedRow {
    /// Creates a row for a worker's feed. `key` is the feed's position, or `None` if there is no state.
    pub(crate) fn new(worker: &WorkerId, key: Option<&StoredKey>, digest: u64) -> Self {
        Self {
            worker: worker.name().into(),
            rank: worker.rank(),
            counter: key.map_or(0, |key| key.incarnation.counter),
            boot_id: key
                .map_or("", |key| key.incarnation.boot_id.as_str())
                .into(),
            generation: key.map_or(0, |key| key.generation.counter),
            replica_id: ReplicaId(key.map_or(0, |key| key.generation.replica_id)).into(),
            position: key.map_or(0, |key| key.position),
            part: key.map_or(0, |key| key.part),
            digest,
        }
    }

    /// Returns the worker and its feed position, if it has one. Returns `None` if the worker name or boot ID is
    /// invalid.
    pub(crate) fn parse(&self) -> Option<(WorkerId, Option<StoredKey>)> {
        let worker = WorkerId::new(&self.worker, self.rank).ok()?;
        if self.boot_id.is_empty() {
            return Some((worker, None));
        }

        let incarnation = Incarnation {
            counter: self.counter,
            boot_id: BootId::new(&self.boot_id).ok()?,
        };
        let generation = Generation {
            counter: self.generation,
            replica_id: ReplicaId::from(self.replica_id).0,
        };
        let key = StoredKey {
            incarnation,
            generation,
            position: self.position,
            part: self.part,
        };
        Some((worker, Some(key)))
    }
}

/// A push, or part of the reply to a pull. A push batches everything that changed during the push delay.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ops {
    /// The gateway that wrote `ops`.
    pub replica_id: Id,
    /// The sequence number of the first op in `ops`.
    pub first: u64,
    /// Consecutive ops from the writer's log.
    pub ops: Vec<OpRow>,
    /// Encoded feed ops, each of which includes its position.
    pub feeds: Vec<ByteBuf>,
    /// The sender's load registers that changed.
    pub loads: Vec<LoadRow>,
    /// Changes to the sender's pending prompts, to be applied in order.
    pub pending: Vec<PendingRow>,
    /// The sender's named registers that changed.
    #[serde(default)]
    pub registers: Vec<RegisterRow>,
}

impl Ops {
    /// Returns whether the frame carries neither ops nor soft state.
    pub(crate) const fn is_empty(&self) -> bool {
        self.ops.is_empty()
            && self.feeds.is_empty()
            && self.loads.is_empty()
            && self.pending.is_empty()
            && self.registers.is_empty()
    }

    /// Appends a row that belongs to the op with sequence number `seq`.
    pub(crate) fn add_row(&mut self, seq: u64, row: OpRow) {
        if self.ops.is_empty() {
            self.first = seq;
        }
        self.ops.push(row);
    }
}

/// An op from a gateway's log, with the block hashes that it adds to the replica.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct OpRow {
    /// The encoded op. Empty in the rows that precede an op whose new hashes take several chunks.
    pub op: ByteBuf,
    /// How many blocks at the end of the op's chain were new to its writer.
    pub new_blocks: u32,
    /// One encoded chunk of those blocks' hashes. Empty if there are none, or if the sender no longer stores them.
    pub chunk: ByteBuf,
}

impl OpRow {
    /// Returns the row's approximate size in a frame.
    pub(crate) fn bytes(&self) -> usize {
        self.op.len() + self.chunk.len()
    }
}

/// The sender's load on a worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LoadRow {
    pub worker: SmolStr,
    pub rank: u16,
    pub requests: u32,
    pub queued_tokens: u64,
    /// Whether the sender lists the worker.
    pub is_listed: bool,
    /// Whether the sender knows the worker's KV event endpoint.
    pub can_read_events: bool,
    #[serde(default)]
    pub pinned_tokens: u64,
    #[serde(default)]
    pub non_streaming_tokens: u64,
    /// Whether the worker is in another zone than the sender.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_remote: bool,
}

/// One of the sender's named registers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RegisterRow {
    pub name: SmolStr,
    pub value: ByteBuf,
}

/// A change to the sender's pending prompts on a worker. Hashes are packed as 8 little-endian bytes each.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PendingRow {
    pub worker: String,
    pub rank: u16,
    /// The hashes to remove, or `None` to clear the set first.
    pub removed: Option<ByteBuf>,
    pub added: ByteBuf,
}

/// Requests the ops that follow the given positions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Pull {
    /// Position rows with the last op that the sender has from each log.
    pub replica_ids: ByteBuf,
    pub feeds: Vec<FeedRow>,
    /// The size at which the reply ends. Its last op may exceed this limit.
    pub bytes_max: u64,
}

/// Ends the reply to a [`Pull`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PullEnd {
    /// Whether some of the requested ops did not fit in the reply.
    pub has_more: bool,
    /// Position rows with the sender's head in each log whose requested ops it no longer retains.
    pub trimmed_logs: ByteBuf,
    /// The sender's head in each feed whose requested ops it no longer retains.
    pub trimmed_feeds: Vec<FeedRow>,
}

/// Requests the next chunk of a chain's block hashes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ContentRequest {
    /// The chain's last block, as a 28-byte row of path ID, depth and tags.
    pub tip: ByteBuf,
    /// How many leading blocks of the chain the sender has.
    pub after: u32,
}

/// The reply to a [`ContentRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ContentReply {
    pub request: ContentRequest,
    /// The encoded chunk. Empty if the sender does not have the chain.
    pub chunk: ByteBuf,
}

/// Block hashes that the next [`RepairReply`] refers to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RepairContent {
    pub chunks: ByteBuf,
}

/// A request from the receiver of a repair session to its donor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RepairRequest {
    pub session: u64,
    pub request: ByteBuf,
    /// Whether the replies must come with the block hashes that they refer to.
    pub wants_content: bool,
    /// Asks the donor to resend all chain content, because the receiver lacks some that was sent earlier.
    pub resend_content: bool,
}

/// A donor's reply to a [`RepairRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RepairReply {
    pub session: u64,
    pub reply: ByteBuf,
    /// The donor's version vector, as position rows. The first reply has all entries, and later replies only changes.
    pub vector: ByteBuf,
    /// Position rows for ops that the donor's state reflects but its version vector does not count yet (P5).
    pub targets: ByteBuf,
    /// The donor's digest as 16 big-endian bytes.
    #[serde(with = "serde_bytes")]
    pub digest: [u8; 16],
    /// Whether another reply follows without a request.
    #[serde(rename = "more")]
    pub has_more: bool,
}

/// Tells the receiver that the donor cannot serve its request right now.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RepairDeferred {
    pub session: u64,
    /// How long to wait before retrying, or 0 if the donor refuses the session.
    pub retry_after_ms: u64,
    /// Whether the donor has admitted the session, in which case the receiver should stay with this donor.
    pub has_permit: bool,
}

/// Tells the donor that the repair session is over.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RepairEnd {
    pub session: u64,
}

/// Requests one chunk of a state transfer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TransferRequest {
    /// 0 for a feed's state, 1 for a subscriber's state.
    pub kind: u8,
    pub worker: String,
    pub rank: u16,
    /// The transfer ID, chosen by the requester.
    pub id: u64,
    pub offset: u64,
}

/// The reply to a [`TransferRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TransferChunk {
    pub kind: u8,
    pub worker: String,
    pub rank: u16,
    pub id: u64,
    /// The size of the entire state in bytes, or 0 if the sender is busy or has nothing to transfer.
    pub total: u64,
    pub offset: u64,
    pub bytes: ByteBuf,
}

/// A replica ID as 16 big-endian bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Id(#[serde(with = "serde_bytes")] pub [u8; 16]);

impl From<ReplicaId> for Id {
    fn from(replica_id: ReplicaId) -> Self {
        Self(replica_id.0.to_be_bytes())
    }
}

impl From<Id> for ReplicaId {
    fn from(id: Id) -> Self {
        Self(u128::from_be_bytes(id.0))
    }
}

impl Message {
    /// Returns whether the message is bulk data, which travels in [`Class::Repair`](crate::class::Class::Repair).
    pub(crate) const fn is_bulk(&self) -> bool {
        matches!(
            self,
            Self::PulledOps(_)
                | Self::PullEnd(_)
                | Self::RepairContent(_)
                | Self::RepairReply(_)
                | Self::TransferChunk(_)
        )
    }

    /// Encodes the message as a frame: the little-endian wire version, then the envelope.
    ///
    /// One encoding serves all peers, because a link to an older peer only has to replace the version number.
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(192);
        bytes.extend_from_slice(&WIRE_VERSION.to_le_bytes());
        rmp_serde::encode::write(&mut bytes, self).expect("encoding an envelope should not fail");

        assert!(
            bytes.len() <= FRAME_BYTES_MAX,
            "senders must keep frames within the size limit"
        );
        Bytes::from(bytes)
    }

    /// Checks a frame's size and wire version, and decodes its message.
    pub(crate) fn decode(frame: &[u8]) -> Result<Self, FrameRejection> {
        if frame.len() > FRAME_BYTES_MAX {
            return Err(FrameRejection::Malformed {
                offset: FRAME_BYTES_MAX,
            });
        }

        let (version, body) = frame
            .split_first_chunk::<2>()
            .ok_or(FrameRejection::Malformed { offset: 0 })?;
        let version = u16::from_le_bytes(*version);
        if version > WIRE_VERSION {
            return Err(FrameRejection::NewerVersion {
                peer_version: version,
            });
        }
        if version < WIRE_VERSION_MIN {
            return Err(FrameRejection::Malformed { offset: 0 });
        }

        decode_envelope(body)
    }
}

/// Returns the name of a frame's message type without decoding the frame. Used in traces.
#[must_use]
pub fn frame_kind(frame: &[u8]) -> Option<&str> {
    // An enum is encoded as a single-entry MessagePack map whose key is the variant name.
    const SINGLE_ENTRY_MAP: u8 = 0x81;
    // The marker for a short string is this value plus the string's length.
    const SHORT_STRING: u8 = 0xa0;

    let envelope = frame.get(size_of_val(&WIRE_VERSION)..)?;
    let (marker, rest) = envelope.strip_prefix(&[SINGLE_ENTRY_MAP])?.split_first()?;
    let name_len = usize::from(marker.checked_sub(SHORT_STRING)?);
    std::str::from_utf8(rest.get(..name_len)?).ok()
}

/// Decodes the part of a frame that follows the version number. Trailing bytes are an error.
fn decode_envelope<T: DeserializeOwned>(body: &[u8]) -> Result<T, FrameRejection> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(body);
    reader.set_max_depth(NESTING_DEPTH_MAX);
    let value = T::deserialize(Extensible(&mut reader)).map_err(|_| FrameRejection::Malformed {
        offset: size_of_val(&WIRE_VERSION),
    })?;

    // The zero-copy reader does not expose its position. To detect trailing bytes, try to read another value: reading
    // its type marker fails only at the end of the input.
    let is_at_end = matches!(
        <()>::deserialize(&mut reader),
        Err(rmp_serde::decode::Error::InvalidMarkerRead(_))
    );
    if is_at_end {
        Ok(value)
    } else {
        Err(FrameRejection::Malformed { offset: 0 })
    }
}

/// Splits `bytes` into rows of `N` bytes. Returns `None` if there is a partial row or more than `rows_max` rows.
pub(crate) fn split_rows<const N: usize>(
    bytes: &[u8],
    rows_max: usize,
) -> Option<impl Iterator<Item = &[u8; N]>> {
    let (rows, remainder) = bytes.as_chunks::<N>();
    if !remainder.is_empty() || rows.len() > rows_max {
        return None;
    }
    Some(rows.iter())
}

/// Reads consecutive little-endian integers from a fixed-size row. Panics when reading past the end.
pub(crate) struct RowReader<'a>(pub(crate) &'a [u8]);

impl RowReader<'_> {
    fn array<const N: usize>(&mut self) -> [u8; N] {
        let (head, rest) = self
            .0
            .split_first_chunk()
            .expect("the row should be long enough for all its fields");
        self.0 = rest;
        *head
    }

    pub(crate) fn u32(&mut self) -> u32 {
        u32::from_le_bytes(self.array())
    }

    pub(crate) fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.array())
    }

    pub(crate) fn u128(&mut self) -> u128 {
        u128::from_le_bytes(self.array())
    }
}

#[cfg(test)]
mod tests;
