//! [`Bits`] is a growable bitset. It stores values below 256 inline, without allocating.

const INLINE_WORDS: usize = 4;

#[derive(Clone, Debug)]
enum Words {
    Inline([u64; INLINE_WORDS]),
    Heap(Vec<u64>),
}

/// A set of small integers. Its memory use depends on the largest value that it ever contained.
#[derive(Clone, Debug)]
pub struct Bits(Words);

impl Default for Bits {
    fn default() -> Self {
        Self(Words::Inline([0; INLINE_WORDS]))
    }
}

impl Bits {
    /// Values below this bound are stored without allocating.
    pub(crate) const INLINE: u32 = INLINE_WORDS as u32 * u64::BITS;

    /// Returns whether the set contains `bit`.
    #[must_use]
    pub fn contains(&self, bit: u32) -> bool {
        self.words()
            .get(bit as usize / 64)
            .is_some_and(|word| word >> (bit % 64) & 1 == 1)
    }

    /// Adds `bit`.
    pub fn insert(&mut self, bit: u32) {
        let (index, mask) = word_and_bit(bit);
        self.insert_word(index, mask);
    }

    /// Sets `bits` in the 64-bit word at `index`.
    #[inline]
    pub(crate) fn insert_word(&mut self, index: usize, bits: u64) {
        if index >= self.words().len() {
            self.grow(index + 1);
        }
        self.words_mut()[index] |= bits;
    }

    /// Extends the storage to `len` words, moving it to the heap if necessary.
    #[cold]
    fn grow(&mut self, len: usize) {
        match &mut self.0 {
            Words::Inline(words) => {
                let padded = words.iter().copied().chain(std::iter::repeat(0));
                self.0 = Words::Heap(padded.take(len).collect());
            }
            Words::Heap(words) => words.resize(len, 0),
        }
    }

    /// Returns an empty set with the same capacity.
    pub(crate) fn empty_like(&self) -> Self {
        match &self.0 {
            Words::Inline(_) => Self::default(),
            Words::Heap(words) => Self(Words::Heap(vec![0; words.len()])),
        }
    }

    /// Removes `bit`.
    pub fn remove(&mut self, bit: u32) {
        if let Some(word) = self.words_mut().get_mut(bit as usize / 64) {
            *word &= !(1 << (bit % 64));
        }
    }

    /// Returns whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        match &self.0 {
            // A fixed-size comparison compiles without a loop.
            Words::Inline(words) => *words == [0; INLINE_WORDS],
            Words::Heap(words) => words.iter().all(|word| *word == 0),
        }
    }

    /// Returns the number of elements.
    #[must_use]
    pub fn len(&self) -> u32 {
        self.nonzero_words()
            .map(|(_, word)| word.count_ones())
            .sum()
    }

    /// Returns the elements in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.words()
            .iter()
            .enumerate()
            .flat_map(|(index, word)| elements(index, *word))
    }

    /// Returns the `n`th smallest element, counting from 0.
    pub(crate) fn nth(&self, mut n: u32) -> Option<u32> {
        for (index, word) in self.nonzero_words() {
            match n.checked_sub(word.count_ones()) {
                Some(rest) => n = rest,
                None => return elements(index, word).nth(n as usize),
            }
        }
        None
    }

    /// Removes and returns an element, chosen uniformly by `random`.
    pub(crate) fn take_random(&mut self, random: u64) -> Option<u32> {
        let index = random.checked_rem(self.len().into())?;
        let number = self.nth(index as u32)?;
        self.remove(number);
        Some(number)
    }

    /// Removes all elements that are not in `other`.
    pub fn intersect(&mut self, other: &Self) {
        let other = other.words();
        for (index, word) in self.words_mut().iter_mut().enumerate() {
            *word &= other.get(index).copied().unwrap_or(0);
        }
    }

    /// Removes all elements of `other`.
    pub fn subtract(&mut self, other: &Self) {
        for (word, removed) in self.words_mut().iter_mut().zip(other.words()) {
            *word &= !removed;
        }
    }

    /// Returns whether every element is also in `other`.
    #[must_use]
    pub fn is_subset(&self, other: &Self) -> bool {
        let other = other.words();
        self.words()
            .iter()
            .enumerate()
            .all(|(index, word)| word & !other.get(index).copied().unwrap_or(0) == 0)
    }

    /// Returns the non-zero words with their indices. Skipping zeros pays off because a population count takes 20
    /// instructions on baseline x86-64.
    fn nonzero_words(&self) -> impl Iterator<Item = (usize, u64)> + '_ {
        let words = self.words().iter().copied().enumerate();
        words.filter(|(_, word)| *word != 0)
    }

    pub(crate) fn words(&self) -> &[u64] {
        match &self.0 {
            Words::Inline(words) => words,
            Words::Heap(words) => words,
        }
    }

    pub(crate) fn words_mut(&mut self) -> &mut [u64] {
        match &mut self.0 {
            Words::Inline(words) => words,
            Words::Heap(words) => words,
        }
    }
}

/// Returns the values that `bits` represents as the word at `index`, in ascending order.
pub(crate) fn elements(index: usize, mut bits: u64) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        if bits == 0 {
            return None;
        }

        let number = index as u32 * 64 + bits.trailing_zeros();
        // Clear the lowest set bit.
        bits &= bits - 1;
        Some(number)
    })
}

/// Returns the index of the word that holds `value`, and the mask for `value` within that word.
#[inline]
pub(crate) const fn word_and_bit(value: u32) -> (usize, u64) {
    (value as usize / 64, 1 << (value % 64))
}

impl PartialEq for Bits {
    fn eq(&self, other: &Self) -> bool {
        self.is_subset(other) && other.is_subset(self)
    }
}

impl Eq for Bits {}

impl FromIterator<u32> for Bits {
    fn from_iter<I: IntoIterator<Item = u32>>(bits: I) -> Self {
        let mut set = Self::default();
        bits.into_iter().for_each(|bit| set.insert(bit));
        set
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn bits_equal_an_ordered_set(
            a in prop::collection::btree_set(0u32..700, 0..40),
            b in prop::collection::btree_set(0u32..300, 0..40),
            removed in 0u32..700,
        ) {
            let (bits_a, bits_b): (Bits, Bits) = (a.iter().copied().collect(), b.iter().copied().collect());
            prop_assert_eq!(bits_a.iter().collect::<BTreeSet<_>>(), a.clone());
            prop_assert_eq!(bits_a.len() as usize, a.len());
            prop_assert_eq!(bits_a.is_subset(&bits_b), a.is_subset(&b));
            prop_assert_eq!(bits_a == bits_b, a == b);
            let (mut both, mut rest, mut less) = (bits_a.clone(), bits_a.clone(), bits_a.clone());
            both.intersect(&bits_b);
            rest.subtract(&bits_b);
            less.remove(removed);
            prop_assert_eq!(both.iter().collect::<BTreeSet<_>>(), a.intersection(&b).copied().collect());
            prop_assert_eq!(rest.iter().collect::<BTreeSet<_>>(), a.difference(&b).copied().collect());
            let mut left = bits_a.clone();
            let taken: Vec<_> = std::iter::from_fn(|| left.take_random(u64::from(removed) * 7_919)).collect();
            prop_assert_eq!((taken.len(), taken.into_iter().collect::<BTreeSet<_>>()), (a.len(), a.clone()));
            prop_assert!(!less.contains(removed) && rest.is_empty() == a.is_subset(&b));
        }
    }
}
