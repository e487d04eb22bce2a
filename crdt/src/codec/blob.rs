//! Repair messages as blobs: tables of texts and lives, followed by rows that refer to them.
//!
//! Not here: the rows. A table has at most 65,536 entries. Senders bound their messages far below that.

use std::collections::BTreeMap;

use smol_str::SmolStr;

use super::bytes::{Decoded, Reader, Writer};
use super::names::{ReadNames, WriteNames};
use crate::id::LifeId;

/// Texts in one blob: far above the number of names in a message, and few enough to bound the memory for empty texts.
const TEXTS_MAX: usize = 8_192;

/// A table under construction.
#[derive(Default)]
struct Entries<T> {
    numbers: BTreeMap<T, u16>,
    encoded: Writer,
}

impl<T: Ord> Entries<T> {
    /// Returns the number of an entry. A new entry is appended by `write`.
    fn number(&mut self, entry: T, write: impl FnOnce(&mut Writer)) -> u16 {
        let next = u16::try_from(self.numbers.len()).expect("messages have far fewer than 65,536 names");
        *self.numbers.entry(entry).or_insert_with(|| {
            write(&mut self.encoded);
            next
        })
    }

    fn append_to(&self, blob: &mut Writer) {
        blob.count(self.numbers.len());
        blob.bytes.extend_from_slice(&self.encoded.bytes);
    }
}

/// A blob under construction.
#[derive(Default)]
pub(super) struct BlobWriter {
    pub(super) rows: Writer,
    texts: Entries<SmolStr>,
    lives: Entries<LifeId>,
}

impl BlobWriter {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self { rows: Writer::with_capacity(bytes), ..Self::default() }
    }

    /// Returns the tables, followed by the rows.
    pub(super) fn finish(&self) -> Vec<u8> {
        let mut blob = Writer::default();
        self.texts.append_to(&mut blob);
        self.lives.append_to(&mut blob);
        blob.bytes.extend_from_slice(&self.rows.bytes);
        blob.bytes
    }
}

impl WriteNames for BlobWriter {
    fn rows(&mut self) -> &mut Writer {
        &mut self.rows
    }

    fn text(&mut self, text: &str) {
        self.rows.u16(self.texts.number(text.into(), |table| table.text(text)));
    }

    fn life(&mut self, life: LifeId) {
        self.rows.u16(self.lives.number(life, |table| table.life(life)));
    }
}

/// A blob after its tables were read. `rows` reads the rest.
pub(super) struct BlobReader<'a> {
    pub(super) rows: Reader<'a>,
    texts: Vec<SmolStr>,
    lives: Vec<LifeId>,
}

impl<'a> BlobReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Decoded<Self> {
        let mut rows = Reader::new(bytes);
        let (at, texts) = (rows.error(), rows.count(2)?);
        if texts > TEXTS_MAX {
            return Err(at);
        }
        let texts = (0..texts).map(|_| rows.text()).collect::<Decoded<_>>()?;
        let lives = (0..rows.count(16)?).map(|_| rows.life()).collect::<Decoded<_>>()?;
        Ok(Self { rows, texts, lives })
    }
}

impl<'a> ReadNames<'a> for BlobReader<'a> {
    fn rows(&mut self) -> &mut Reader<'a> {
        &mut self.rows
    }

    fn text(&mut self) -> Decoded<SmolStr> {
        let at = self.rows.error();
        self.texts.get(usize::from(self.rows.u16()?)).cloned().ok_or(at)
    }

    fn life(&mut self) -> Decoded<LifeId> {
        let at = self.rows.error();
        self.lives.get(usize::from(self.rows.u16()?)).copied().ok_or(at)
    }
}
