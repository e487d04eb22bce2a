//! [`Hashes`]: a copy-on-write list of block hashes, which the replica shares with the router's read index.
//!
//! The hashes are stored in immutable, reference-counted pages. Extending or truncating the list copies at most one
//! page, and shares the others with the previous version. All full pages have the same size, so the allocator can reuse
//! their memory without fragmentation.

use std::ops::{Index, Range};
use std::sync::Arc;

use zerocopy::IntoBytes;

use crate::hash::BlockHash;

/// The number of hashes in a full page. Together with the two `Arc` reference counts, they take exactly 2 KiB.
const PAGE_LEN: usize = 254;

type Page = Arc<[BlockHash]>;

/// A list of block hashes that is cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hashes {
    /// All pages except the last one. Each of them is full.
    full_pages: Option<Arc<[Page]>>,
    last_page: Option<Page>,
}

impl Hashes {
    #[inline]
    fn full_pages(&self) -> &[Page] {
        self.full_pages.as_deref().unwrap_or_default()
    }

    #[inline]
    fn last_page(&self) -> &[BlockHash] {
        self.last_page.as_deref().unwrap_or_default()
    }

    #[inline]
    fn page(&self, index: usize) -> &[BlockHash] {
        self.full_pages()
            .get(index)
            .map_or(self.last_page(), |page| page)
    }

    /// Returns the number of hashes.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.full_pages().len() * PAGE_LEN + self.last_page().len()
    }

    /// Returns whether there are no hashes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the hashes in a range, one slice for each page.
    pub fn slices(&self, range: Range<usize>) -> impl Iterator<Item = &[BlockHash]> {
        let mut position = range.start;
        std::iter::from_fn(move || {
            let offset = position % PAGE_LEN;
            let count = (range.end - position).min(PAGE_LEN - offset);
            if count == 0 {
                return None;
            }

            let page = self.page(position / PAGE_LEN);
            position += count;
            Some(&page[offset..][..count])
        })
    }

    /// Like [`Self::slices`], but starts with the last slice, and also yields the index of each slice's first hash.
    pub(crate) fn slices_backwards(
        &self,
        range: Range<usize>,
    ) -> impl Iterator<Item = (usize, &[BlockHash])> {
        let mut end = range.end;
        std::iter::from_fn(move || {
            if end <= range.start {
                return None;
            }

            let last = end - 1;
            let page_start = last - last % PAGE_LEN;
            let first = range.start.max(page_start);
            end = first;
            Some((
                first,
                &self.page(last / PAGE_LEN)[first % PAGE_LEN..=last % PAGE_LEN],
            ))
        })
    }

    /// Returns the length of the common prefix of `self[from..]` and `other`.
    pub(super) fn common_prefix_len(&self, from: usize, other: &[BlockHash]) -> usize {
        let mut matched = 0;
        for ours in self.slices(from..self.len().min(from + other.len())) {
            let theirs = &other[matched..][..ours.len()];

            // Most pages match entirely. Comparing them as bytes uses the CPU's widest vector instructions.
            if ours.as_bytes() != theirs.as_bytes() {
                let pairs = ours.iter().zip(theirs);
                return matched + pairs.take_while(|(left, right)| left == right).count();
            }
            matched += ours.len();
        }
        matched
    }

    /// Appends `hashes`, filling up the last page before adding new pages.
    pub fn extend(&mut self, hashes: &[BlockHash]) {
        let spare = PAGE_LEN - self.last_page().len();
        let (head, overflow) = hashes.split_at(hashes.len().min(spare));
        let extended_page = concat_page(self.last_page(), head);

        let mut new_pages = overflow.chunks(PAGE_LEN).map(Page::from);
        let Some(new_last) = new_pages.next_back() else {
            self.last_page = Some(extended_page);
            return;
        };

        let old_pages = self.full_pages().iter().cloned();
        self.full_pages = Some(old_pages.chain([extended_page]).chain(new_pages).collect());
        self.last_page = Some(new_last);
    }

    /// Keeps only the first `len` hashes. `len` must be at least 1.
    pub(super) fn truncate(&mut self, len: usize) {
        debug_assert!((1..=self.len()).contains(&len));

        let full_count = (len - 1) / PAGE_LEN;
        let last_len = len - full_count * PAGE_LEN;
        self.last_page = Some(Page::from(&self.page(full_count)[..last_len]));
        if full_count < self.full_pages().len() {
            self.full_pages = (full_count > 0).then(|| Arc::from(&self.full_pages()[..full_count]));
        }
    }
}

impl Index<usize> for Hashes {
    type Output = BlockHash;

    #[inline]
    fn index(&self, index: usize) -> &BlockHash {
        &self.page(index / PAGE_LEN)[index % PAGE_LEN]
    }
}

/// Concatenates two slices into a new page. Copying them into a zeroed page takes one allocation, and is faster than
/// collecting chained iterators.
fn concat_page(first: &[BlockHash], second: &[BlockHash]) -> Page {
    if first.is_empty() {
        return second.into();
    }
    let mut page: Page = std::iter::repeat_n(BlockHash(0), first.len() + second.len()).collect();
    let (head, tail) = Arc::get_mut(&mut page)
        .expect("a newly allocated page should not be shared")
        .split_at_mut(first.len());
    head.copy_from_slice(first);
    tail.copy_from_slice(second);
    page
}
