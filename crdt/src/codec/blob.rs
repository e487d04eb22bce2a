//! Repair messages as blobs: tables of texts and replica IDs, followed by rows that refer to them.
//!
//! A table has at most 65,536 entries. Senders bound their messages far below that.

use std::collections::BTreeMap;

use smol_str::SmolStr;

use super::bytes::{ByteReader, ByteWriter, Decoded};
use super::names::{ReadNames, WriteNames};
use crate::id::ReplicaId;

/// Texts in one blob: far above the number of names in a message, and few enough to bound the memory for empty texts.
const TEXTS_MAX: usize = 8_192;

/// A table under construction.
#[derive(Default)]
struct Entries<T> {
    numbers: BTreeMap<T, u16>,
    encoded: ByteWriter,
}

impl<T: Ord> Entries<T> {
    /// Returns the number of an entry. A new entry is appended by `write`.
    fn number(&mut self, entry: T, write: impl FnOnce(&mut ByteWriter)) -> u16 {
        let next =
            u16::try_from(self.numbers.len()).expect("messages have far fewer than 65,536 names");
        *self.numbers.entry(entry).or_insert_with(|| {
            write(&mut self.encoded);
            next
        })
    }

    fn append_to(&self, blob: &mut ByteWriter) {
        blob.count(self.numbers.len());
        blob.bytes.extend_from_slice(&self.encoded.bytes);
    }
}

/// A blob under construction.
#[derive(Default)]
pub(super) struct BlobWriter {
    pub(super) rows: ByteWriter,
    texts: Entries<SmolStr>,
    replica_ids: Entries<ReplicaId>,
}

impl BlobWriter {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self {
            rows: ByteWriter::with_capacity(bytes),
            ..Self::default()
        }
    }

    /// Returns the tables, followed by the rows.
    pub(super) fn finish(&self) -> Vec<u8> {
        let mut blob = ByteWriter::default();
        self.texts.append_to(&mut blob);
        self.replica_ids.append_to(&mut blob);
        blob.bytes.extend_from_slice(&self.rows.bytes);
        blob.bytes
    }
}

impl WriteNames for BlobWriter {
    fn rows(&mut self) -> &mut ByteWriter {
        &mut self.rows
    }

    fn text(&mut self, text: &str) {
        self.rows
            .u16(self.texts.number(text.into(), |table| table.text(text)));
    }

    fn replica_id(&mut self, replica_id: ReplicaId) {
        self.rows.u16(
            self.replica_ids
                .number(replica_id, |table| table.replica_id(replica_id)),
        );
    }
}

/// A blob after its tables were read. `rows` reads the rest.
pub(super) struct BlobReader<'a> {
    pub(super) rows: ByteReader<'a>,
    texts: Vec<SmolStr>,
    replica_ids: Vec<ReplicaId>,
}

impl<'a> BlobReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Decoded<Self> {
        let mut rows = ByteReader::new(bytes);
        let (at, texts) = (rows.error(), rows.count(2)?);
        if texts > TEXTS_MAX {
            return Err(at);
        }
        let texts = (0..texts).map(|_| rows.text()).collect::<Decoded<_>>()?;
        let replica_ids = (0..rows.count(16)?)
            .map(|_| rows.replica_id())
            .collect::<Decoded<_>>()?;
        Ok(Self {
            rows,
            texts,
            replica_ids,
        })
    }
}

impl<'a> ReadNames<'a> for BlobReader<'a> {
    fn rows(&mut self) -> &mut ByteReader<'a> {
        &mut self.rows
    }

    fn text(&mut self) -> Decoded<SmolStr> {
        let at = self.rows.error();
        self.texts
            .get(usize::from(self.rows.u16()?))
            .cloned()
            .ok_or(at)
    }

    fn replica_id(&mut self) -> Decoded<ReplicaId> {
        let at = self.rows.error();
        self.replica_ids
            .get(usize::from(self.rows.u16()?))
            .copied()
            .ok_or(at)
    }
}
