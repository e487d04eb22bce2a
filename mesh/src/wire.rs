//! Frames between gateways: a version, then a small typed rmp-serde envelope with packed columns in `bin`.
//!
//! Golden bytes fix the layout of each version. A version can only append fields: CONTRIBUTING.md has the rules.

mod extensible;

use bytes::Bytes;
use covey_crdt::id::{BootId, Incarnation, ReplicaId, WorkerId};
use covey_crdt::stored::{Generation, StoredKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use smol_str::SmolStr;

use self::extensible::Extensible;
use crate::limits::{FRAME_BYTES_MAX, WIRE_VERSION, WIRE_VERSION_MIN};
use crate::observe::summary::Summary;

/// Reason for rejecting a frame. Replicated state is unchanged in every case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefuseFrame {
    /// The frame has a version above [`WIRE_VERSION`]. Fault: the peer, which must send the version of the link. Keep
    /// the link and count the frame.
    NewerVersion {
        /// The frame's version.
        got: u16,
    },
    /// The bytes do not parse. Fault: the peer. Close the link.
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
    Trimmed(Trimmed),
    ContentRequest(ContentRequest),
    Content(Content),
    RepairRequest(RepairRequest),
    RepairReply(Box<RepairReply>),
    RepairDeferred(RepairDeferred),
    RepairEnd(RepairEnd),
    TransferRequest(TransferRequest),
    TransferChunk(TransferChunk),
    Summary(Box<Summary>),
    MeshFull(MeshFull),
}

/// Identity, clock, phase and vector of the sender. The vector contains only entries that changed since the last
/// exchange on this link.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Exchange {
    pub name: String,
    pub cluster: String,
    pub block_bytes: u32,
    pub wall_ms: u64,
    /// Monotonic clock of the sender, returned by the receiver.
    pub mono_us: u64,
    /// Monotonic clock that the receiver sent last (0: none), and the time since then.
    pub echo_us: u64,
    pub held_us: u64,
    /// 0 joining, 1 clean, 2 dirty.
    pub phase: u8,
    /// Digest of a clean replica: 16 bytes, big-endian. Empty otherwise.
    pub digest: ByteBuf,
    /// Hash of the whole vector.
    pub vector: u64,
    /// Watermark of the vector (P14).
    pub watermark: Id,
    /// Changed entries of gateway replica IDs: 24-byte rows.
    pub replica_ids: ByteBuf,
    /// Changed entries of feeds.
    pub feeds: Vec<FeedRow>,
    /// Serial numbers of the last chain content received from the receiver, per traffic class.
    pub content: [u64; 3],
    /// Whether the sender can read engine events. Only such gateways own feeds.
    pub reads_events: bool,
    /// Whether the sender shuts down gracefully.
    pub leaves: bool,
    /// The field that the test build of the next wire version adds.
    #[cfg(feature = "next-wire")]
    #[serde(default)]
    pub added: Vec<(String, u64)>,
}

/// Refusal of a peer that belongs to another cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OtherCluster {
    /// Cluster name of the sender.
    pub cluster: String,
}

/// Refusal of a peer for which the mesh has no room.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MeshFull {
    /// Number of gateways that the sender allows.
    pub gateways_max: u64,
}

/// Position of a feed (R2), with the low 64 bits of the state's digest. An empty boot ID stands for "no state".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FeedRow {
    pub worker: SmolStr,
    pub rank: u16,
    pub counter: u64,
    pub boot_id: SmolStr,
    pub generation: u32,
    pub replica_id: Id,
    pub position: u64,
    pub part: u32,
    pub digest: u64,
}

impl FeedRow {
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

    /// Returns worker and position; `None` if a name is invalid.
    pub(crate) fn read(&self) -> Option<(WorkerId, Option<StoredKey>)> {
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
        Some((
            worker,
            Some(StoredKey {
                incarnation,
                generation,
                position: self.position,
                part: self.part,
            }),
        ))
    }
}

/// Consecutive ops of one gateway's log, ops of feeds, changed load registers and pending prompts, with the chain
/// content that the ops need. One frame carries everything that changed within a push delay.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ops {
    pub replica_id: Id,
    /// Number of the first op.
    pub first: u64,
    pub ops: Vec<ByteBuf>,
    /// Ops of feeds. Each contains its position.
    pub feeds: Vec<ByteBuf>,
    /// Load registers of the sender.
    pub loads: Vec<LoadRow>,
    /// Changes of the sender's pending prompts. They are applied in order.
    pub pending: Vec<PendingRow>,
    pub content: Content,
    /// Named registers of the sender that have changed.
    #[serde(default)]
    pub registers: Vec<RegisterRow>,
}

/// Chain content. Its serial number is returned in exchanges, so that the sender can see which content has arrived.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Content {
    /// Traffic class of the frame, as index into [`Class::ALL`](crate::class::Class::ALL).
    pub class: u8,
    /// Grows with every frame of the sender that contains chain content; 0 if there is none.
    pub serial: u64,
    pub chunks: ByteBuf,
    /// In a reply to a request: the requested chains, as 20-byte rows.
    pub requested: ByteBuf,
    /// Those of them that the sender does not have.
    pub unknown: ByteBuf,
}

/// A load register of the sender.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LoadRow {
    pub worker: SmolStr,
    pub rank: u16,
    pub requests: u32,
    pub queued_tokens: u64,
    /// Whether the sender lists the worker.
    pub is_listed: bool,
    /// Whether the sender has the event endpoint of the worker.
    pub can_read_events: bool,
    #[serde(default)]
    pub context_tokens: u64,
    #[serde(default)]
    pub pinned_tokens: u64,
    #[serde(default)]
    pub non_streaming_tokens: u64,
    /// The field that the test build of the next wire version adds.
    #[cfg(feature = "next-wire")]
    #[serde(default)]
    pub added: Vec<(String, u64)>,
}

/// A named register of the sender.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RegisterRow {
    pub name: SmolStr,
    pub value: ByteBuf,
}

/// A change of the sender's pending prompts at a worker. Each hash has 8 bytes, little-endian.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PendingRow {
    pub worker: String,
    pub rank: u16,
    /// Hashes that leave the set; `None`: all.
    pub removed: Option<ByteBuf>,
    pub added: ByteBuf,
}

/// Request for the ops that follow these positions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Pull {
    /// 24-byte rows: replica ID, last op applied.
    pub replica_ids: ByteBuf,
    pub feeds: Vec<FeedRow>,
}

/// The sender no longer retains the requested ops.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Trimmed {
    /// 24-byte rows: replica ID, last op applied by the sender.
    pub replica_ids: ByteBuf,
    pub feeds: Vec<FeedRow>,
}

/// Request for chain content: 20-byte rows of path id and depth.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ContentRequest {
    pub tips: ByteBuf,
    /// Whether the recipient must send these chains from their start, because it sent parts that continue missing
    /// content.
    pub resend: bool,
}

/// Request of a repair session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RepairRequest {
    pub session: u64,
    pub request: ByteBuf,
    /// Whether the donor must send all chain content again, because some that it sent is missing.
    pub resend_content: bool,
}

/// Reply of a repair session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RepairReply {
    pub session: u64,
    pub reply: ByteBuf,
    /// The donor's vector with the first reply, then its changes: 24-byte rows.
    pub vector: ByteBuf,
    /// Positions that the donor itself has not reached yet (P5): 24-byte rows.
    pub targets: ByteBuf,
    /// Whether another reply follows without a request.
    pub more: bool,
}

/// The donor does not reply now.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RepairDeferred {
    pub session: u64,
    /// Milliseconds after which the receiver can repeat the request; 0: never.
    pub retry_after_ms: u64,
    /// Whether the session has a permit and continues with this donor.
    pub has_permit: bool,
}

/// The receiver has ended its session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RepairEnd {
    pub session: u64,
}

/// Request for a chunk of a transfer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TransferRequest {
    /// 0: state of a feed, 1: state of a subscriber.
    pub kind: u8,
    pub worker: String,
    pub rank: u16,
    /// Number of the transfer, chosen by the receiver.
    pub id: u64,
    pub offset: u64,
}

/// A chunk of a transfer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TransferChunk {
    pub kind: u8,
    pub worker: String,
    pub rank: u16,
    pub id: u64,
    /// Bytes of the whole transfer; 0: the sender has nothing to transfer or is busy.
    pub total: u64,
    pub offset: u64,
    pub bytes: ByteBuf,
}

/// A 128-bit id as 16 big-endian bytes.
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
    /// Encodes the message as a frame: version (2 bytes, little-endian), then the envelope. A link with an older peer
    /// replaces the version with its own, so one encoding serves all peers.
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(192);
        bytes.extend_from_slice(&WIRE_VERSION.to_le_bytes());
        rmp_serde::encode::write(&mut bytes, self)
            .expect("an envelope of plain fields always encodes");
        assert!(
            bytes.len() <= FRAME_BYTES_MAX,
            "senders close their frames before the limit"
        );
        Bytes::from(bytes)
    }

    /// Decodes a frame.
    pub(crate) fn decode(frame: &[u8]) -> Result<Self, RefuseFrame> {
        if frame.len() > FRAME_BYTES_MAX {
            return Err(RefuseFrame::Malformed {
                offset: FRAME_BYTES_MAX,
            });
        }
        let (version, body) = frame
            .split_first_chunk::<2>()
            .ok_or(RefuseFrame::Malformed { offset: 0 })?;
        let version = u16::from_le_bytes(*version);
        if version > WIRE_VERSION {
            return Err(RefuseFrame::NewerVersion { got: version });
        }
        if version < WIRE_VERSION_MIN {
            return Err(RefuseFrame::Malformed { offset: 0 });
        }
        envelope(body)
    }
}

/// Returns a value of the added fields that differs from their default.
#[cfg(feature = "next-wire")]
pub(crate) fn added() -> Vec<(String, u64)> {
    vec![("added".to_owned(), u64::MAX)]
}

/// Returns the name of the message in a frame, for traces.
#[must_use]
pub fn frame_kind(frame: &[u8]) -> Option<&str> {
    // A version, a map with one entry, and its key as a short string.
    let (length, rest) = frame.get(2..)?.strip_prefix(&[0x81])?.split_first()?;
    let name = rest.get(..usize::from(length.checked_sub(0xa0)?))?;
    std::str::from_utf8(name).ok()
}

fn envelope<T: DeserializeOwned>(body: &[u8]) -> Result<T, RefuseFrame> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(body);
    reader.set_max_depth(16);
    let value = T::deserialize(Extensible(&mut reader))
        .map_err(|_| RefuseFrame::Malformed { offset: 2 })?;
    // This reader copies no bytes twice, but does not report its position. Only at the end of the body, it finds no
    // further marker.
    let is_at_end = matches!(
        <()>::deserialize(&mut reader),
        Err(rmp_serde::decode::Error::InvalidMarkerRead(_))
    );
    if is_at_end {
        Ok(value)
    } else {
        Err(RefuseFrame::Malformed { offset: 0 })
    }
}

/// Splits packed rows; `None` if the bytes are not whole rows or there are too many.
pub(crate) fn rows<const N: usize>(
    bytes: &[u8],
    rows_max: usize,
) -> Option<impl Iterator<Item = &[u8; N]>> {
    (bytes.len().is_multiple_of(N) && bytes.len() / N <= rows_max).then(|| {
        bytes
            .chunks_exact(N)
            .map(|row| row.try_into().expect("chunks have the row's length"))
    })
}

/// Reads little-endian integers from a row with a fixed layout.
pub(crate) struct Row<'a>(pub(crate) &'a [u8]);

impl Row<'_> {
    fn array<const N: usize>(&mut self) -> [u8; N] {
        let (head, rest) = self
            .0
            .split_first_chunk()
            .expect("rows have a fixed layout");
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
