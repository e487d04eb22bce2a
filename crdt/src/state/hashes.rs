//! [`Hashes`]: the block hashes of a run, shared by the replica and both copies of the read index.
//!
//! The hashes are stored in immutable pages. A longer or shorter version shares all pages but the last one, so a change
//! copies at most one page. Pages have one size, so their memory is reused exactly.

use std::ops::{Index, Range};
use std::sync::Arc;

use zerocopy::IntoBytes;

use crate::hash::BlockHash;

/// Hashes in a page. With its two reference counts, a page has 2 KiB.
const PAGE: usize = 254;

type Page = Arc<[BlockHash]>;

/// A list of block hashes. A clone shares them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hashes {
    /// The pages before the last one. All are full.
    full: Option<Arc<[Page]>>,
    last: Option<Page>,
}

impl Hashes {
    #[inline]
    fn full(&self) -> &[Page] {
        self.full.as_deref().unwrap_or_default()
    }

    #[inline]
    fn last(&self) -> &[BlockHash] {
        self.last.as_deref().unwrap_or_default()
    }

    #[inline]
    fn page(&self, nth: usize) -> &[BlockHash] {
        self.full().get(nth).map_or(self.last(), |page| page)
    }

    /// Returns the number of hashes.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.full().len() * PAGE + self.last().len()
    }

    /// Returns whether there are no hashes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the hashes in a range, one slice for each page.
    pub fn slices(&self, range: Range<usize>) -> impl Iterator<Item = &[BlockHash]> {
        let mut from = range.start;
        std::iter::from_fn(move || {
            let count = (range.end - from).min(PAGE - from % PAGE);
            let slice = (count > 0).then(|| &self.page(from / PAGE)[from % PAGE..][..count]);
            from += count;
            slice
        })
    }

    /// Returns the same slices from the last to the first, each with the position of its first hash.
    pub(crate) fn slices_backwards(
        &self,
        range: Range<usize>,
    ) -> impl Iterator<Item = (usize, &[BlockHash])> {
        let mut end = range.end;
        std::iter::from_fn(move || {
            let last = end.checked_sub(1).filter(|last| *last >= range.start)?;
            end = range.start.max(last - last % PAGE);
            Some((end, &self.page(last / PAGE)[end % PAGE..=last % PAGE]))
        })
    }

    /// Returns the number of hashes from position `from` on that equal the start of `other`.
    pub(super) fn common(&self, from: usize, other: &[BlockHash]) -> usize {
        let mut same = 0;
        for slice in self.slices(from..self.len().min(from + other.len())) {
            let other = &other[same..][..slice.len()];
            // Most pages are equal. Bytes are compared with the widest instructions of the processor.
            if slice.as_bytes() != other.as_bytes() {
                return same
                    + slice
                        .iter()
                        .zip(other)
                        .take_while(|(one, other)| one == other)
                        .count();
            }
            same += slice.len();
        }
        same
    }

    /// Appends hashes.
    pub fn extend(&mut self, hashes: &[BlockHash]) {
        let (head, rest) = hashes.split_at(hashes.len().min(PAGE - self.last().len()));
        let filled = joined(self.last(), head);
        let mut pages = rest.chunks(PAGE).map(Page::from);
        let Some(last) = pages.next_back() else {
            self.last = Some(filled);
            return;
        };
        self.full = Some(
            self.full()
                .iter()
                .cloned()
                .chain([filled])
                .chain(pages)
                .collect(),
        );
        self.last = Some(last);
    }

    /// Keeps the first `len` hashes, at least one.
    pub(super) fn truncate(&mut self, len: usize) {
        let full = (len - 1) / PAGE;
        self.last = Some(Page::from(&self.page(full)[..len - full * PAGE]));
        if full < self.full().len() {
            self.full = (full > 0).then(|| Arc::from(&self.full()[..full]));
        }
    }
}

impl Index<usize> for Hashes {
    type Output = BlockHash;

    #[inline]
    fn index(&self, nth: usize) -> &BlockHash {
        &self.page(nth / PAGE)[nth % PAGE]
    }
}

/// Returns a page with both lists. Copying them into a page of zeros needs one allocation, and is faster than chaining
/// them.
fn joined(first: &[BlockHash], second: &[BlockHash]) -> Page {
    if first.is_empty() {
        return second.into();
    }
    let mut page: Page = std::iter::repeat_n(BlockHash(0), first.len() + second.len()).collect();
    let (head, tail) = Arc::get_mut(&mut page)
        .expect("the page is new")
        .split_at_mut(first.len());
    head.copy_from_slice(first);
    tail.copy_from_slice(second);
    page
}
