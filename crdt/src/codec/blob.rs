//! Dictionary encoding for repair messages, which repeat the same strings and replica IDs many times.
//!
//! A *blob* consists of a string dictionary, a replica ID dictionary, and a body that refers to their entries by 16-bit
//! index. Senders keep their messages far below the resulting limit of 65,536 entries.

use std::collections::BTreeMap;

use smol_str::SmolStr;

use super::bytes::{ByteReader, ByteWriter, Decoded};
use super::names::{ReadNames, WriteNames};
use crate::id::ReplicaId;

/// The maximum number of strings in a blob. Real messages have far fewer. The limit bounds memory use, because an empty
/// string takes much more space in memory than on the wire.
const TEXTS_MAX: usize = 8_192;

/// The encoded size of an empty string, which is just its length prefix.
const TEXT_BYTES_MIN: usize = size_of::<u16>();

/// A dictionary under construction.
#[derive(Default)]
struct Dictionary<T> {
    indices: BTreeMap<T, u16>,
    encoded: ByteWriter,
}

impl<T: Ord> Dictionary<T> {
    /// Returns the index of `entry`. If the entry is new, calls `write` to append its encoding.
    fn intern(&mut self, entry: T, write: impl FnOnce(&mut ByteWriter)) -> u16 {
        let next_index =
            u16::try_from(self.indices.len()).expect("the name index should fit in a u16");
        *self.indices.entry(entry).or_insert_with(|| {
            write(&mut self.encoded);
            next_index
        })
    }

    fn append_to(&self, blob: &mut ByteWriter) {
        blob.count(self.indices.len());
        blob.bytes.extend_from_slice(&self.encoded.bytes);
    }
}

/// A blob under construction.
#[derive(Default)]
pub(super) struct BlobWriter {
    pub(super) body: ByteWriter,
    texts: Dictionary<SmolStr>,
    replica_ids: Dictionary<ReplicaId>,
}

impl BlobWriter {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self {
            body: ByteWriter::with_capacity(bytes),
            ..Self::default()
        }
    }

    /// Returns the encoded blob: both dictionaries, followed by the body.
    pub(super) fn finish(&self) -> Vec<u8> {
        let mut blob = ByteWriter::default();
        self.texts.append_to(&mut blob);
        self.replica_ids.append_to(&mut blob);
        blob.bytes.extend_from_slice(&self.body.bytes);
        blob.bytes
    }
}

impl WriteNames for BlobWriter {
    fn body(&mut self) -> &mut ByteWriter {
        &mut self.body
    }

    fn text(&mut self, text: &str) {
        let index = self.texts.intern(text.into(), |writer| writer.text(text));
        self.body.u16(index);
    }

    fn replica_id(&mut self, replica_id: ReplicaId) {
        let index = self
            .replica_ids
            .intern(replica_id, |writer| writer.replica_id(replica_id));
        self.body.u16(index);
    }
}

/// Reads a blob's body, and resolves its dictionary references.
pub(super) struct BlobReader<'a> {
    pub(super) body: ByteReader<'a>,
    texts: Vec<SmolStr>,
    replica_ids: Vec<ReplicaId>,
}

impl<'a> BlobReader<'a> {
    /// Reads both dictionaries, and returns a reader positioned at the start of the body.
    pub(super) fn new(bytes: &'a [u8]) -> Decoded<Self> {
        let mut reader = ByteReader::new(bytes);

        let too_many_texts = reader.error_here();
        let text_count = reader.count(TEXT_BYTES_MIN)?;
        if text_count > TEXTS_MAX {
            return Err(too_many_texts);
        }
        let texts = (0..text_count)
            .map(|_| reader.text())
            .collect::<Decoded<_>>()?;

        let replica_id_count = reader.count(size_of::<u128>())?;
        let replica_ids = (0..replica_id_count)
            .map(|_| reader.replica_id())
            .collect::<Decoded<_>>()?;

        Ok(Self {
            body: reader,
            texts,
            replica_ids,
        })
    }
}

impl<'a> ReadNames<'a> for BlobReader<'a> {
    fn body(&mut self) -> &mut ByteReader<'a> {
        &mut self.body
    }

    fn text(&mut self) -> Decoded<SmolStr> {
        let invalid_index = self.body.error_here();
        let index = usize::from(self.body.u16()?);
        self.texts.get(index).cloned().ok_or(invalid_index)
    }

    fn replica_id(&mut self) -> Decoded<ReplicaId> {
        let invalid_index = self.body.error_here();
        let index = usize::from(self.body.u16()?);
        self.replica_ids.get(index).copied().ok_or(invalid_index)
    }
}
