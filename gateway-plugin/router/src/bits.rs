//! [`Bits`]: a set of small numbers. Up to 256, it needs no allocation.

const FEW_WORDS: usize = 4;

#[derive(Clone, Debug)]
enum Words {
    Few([u64; FEW_WORDS]),
    Many(Vec<u64>),
}

/// A set of numbers. Its size depends on the largest one that it has contained.
#[derive(Clone, Debug)]
pub struct Bits(Words);

impl Default for Bits {
    fn default() -> Self {
        Self(Words::Few([0; FEW_WORDS]))
    }
}

impl Bits {
    /// A set of numbers below this one needs no allocation.
    pub(crate) const INLINE: u32 = FEW_WORDS as u32 * u64::BITS;

    /// Returns whether the set contains `bit`.
    #[must_use]
    pub fn contains(&self, bit: u32) -> bool {
        self.words()
            .get(bit as usize / 64)
            .is_some_and(|word| word >> (bit % 64) & 1 == 1)
    }

    /// Adds `bit`.
    pub fn insert(&mut self, bit: u32) {
        self.insert_word(bit as usize / 64, 1 << (bit % 64));
    }

    /// Adds the numbers that are `bits` of the word at position `at`.
    #[inline]
    pub(crate) fn insert_word(&mut self, at: usize, bits: u64) {
        if at >= self.words().len() {
            self.grow(at + 1);
        }
        self.words_mut()[at] |= bits;
    }

    #[cold]
    fn grow(&mut self, len: usize) {
        match &mut self.0 {
            Words::Few(few) => {
                self.0 = Words::Many(
                    few.iter()
                        .copied()
                        .chain(std::iter::repeat(0))
                        .take(len)
                        .collect(),
                )
            }
            Words::Many(many) => many.resize(len, 0),
        }
    }

    /// Returns an empty set with room for the same numbers.
    pub(crate) fn emptied(&self) -> Self {
        match &self.0 {
            Words::Few(_) => Self::default(),
            Words::Many(words) => Self(Words::Many(vec![0; words.len()])),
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
            // A comparison of a constant size has no loop.
            Words::Few(words) => *words == [0; FEW_WORDS],
            Words::Many(words) => words.iter().all(|word| *word == 0),
        }
    }

    /// Returns the number of elements.
    #[must_use]
    pub fn len(&self) -> u32 {
        self.used_words().map(|(_, word)| word.count_ones()).sum()
    }

    /// Returns the elements in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.words()
            .iter()
            .enumerate()
            .flat_map(|(at, word)| elements(at, *word))
    }

    /// Returns the element at a position of the ascending order.
    pub(crate) fn nth(&self, mut nth: u32) -> Option<u32> {
        for (at, word) in self.used_words() {
            match nth.checked_sub(word.count_ones()) {
                Some(rest) => nth = rest,
                None => return elements(at, word).nth(nth as usize),
            }
        }
        None
    }

    /// Removes and returns the element that `random` selects. All are equally likely.
    pub(crate) fn take_any(&mut self, random: u64) -> Option<u32> {
        let number = self.nth(random.checked_rem(self.len().into())? as u32)?;
        self.remove(number);
        Some(number)
    }

    /// Removes all elements that are not in `other`.
    pub fn keep(&mut self, other: &Self) {
        let other = other.words();
        for (at, word) in self.words_mut().iter_mut().enumerate() {
            *word &= other.get(at).copied().unwrap_or(0);
        }
    }

    /// Removes all elements of `other`.
    pub fn subtract(&mut self, other: &Self) {
        for (word, gone) in self.words_mut().iter_mut().zip(other.words()) {
            *word &= !gone;
        }
    }

    /// Returns whether `other` contains all elements.
    #[must_use]
    pub fn is_within(&self, other: &Self) -> bool {
        let other = other.words();
        self.words()
            .iter()
            .enumerate()
            .all(|(at, word)| word & !other.get(at).copied().unwrap_or(0) == 0)
    }

    /// Returns the words that are not 0, with their positions. Counting bits takes 20 instructions on the oldest
    /// x86-64.
    fn used_words(&self) -> impl Iterator<Item = (usize, u64)> + '_ {
        let words = self.words().iter().copied().enumerate();
        words.filter(|(_, word)| *word != 0)
    }

    pub(crate) fn words(&self) -> &[u64] {
        match &self.0 {
            Words::Few(words) => words,
            Words::Many(words) => words,
        }
    }

    pub(crate) fn words_mut(&mut self) -> &mut [u64] {
        match &mut self.0 {
            Words::Few(words) => words,
            Words::Many(words) => words,
        }
    }
}

/// Returns the numbers that are `bits` of the word at position `at`, in ascending order.
pub(crate) fn elements(at: usize, mut bits: u64) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let number = (bits != 0).then(|| at as u32 * 64 + bits.trailing_zeros())?;
        bits &= bits - 1;
        Some(number)
    })
}

impl PartialEq for Bits {
    fn eq(&self, other: &Self) -> bool {
        self.is_within(other) && other.is_within(self)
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
            gone in 0u32..700,
        ) {
            let (bits_a, bits_b): (Bits, Bits) = (a.iter().copied().collect(), b.iter().copied().collect());
            prop_assert_eq!(bits_a.iter().collect::<BTreeSet<_>>(), a.clone());
            prop_assert_eq!(bits_a.len() as usize, a.len());
            prop_assert_eq!(bits_a.is_within(&bits_b), a.is_subset(&b));
            prop_assert_eq!(bits_a == bits_b, a == b);
            let (mut both, mut rest, mut less) = (bits_a.clone(), bits_a.clone(), bits_a.clone());
            both.keep(&bits_b);
            rest.subtract(&bits_b);
            less.remove(gone);
            prop_assert_eq!(both.iter().collect::<BTreeSet<_>>(), a.intersection(&b).copied().collect());
            prop_assert_eq!(rest.iter().collect::<BTreeSet<_>>(), a.difference(&b).copied().collect());
            let mut left = bits_a.clone();
            let taken: Vec<_> = std::iter::from_fn(|| left.take_any(u64::from(gone) * 7_919)).collect();
            prop_assert_eq!((taken.len(), taken.into_iter().collect::<BTreeSet<_>>()), (a.len(), a.clone()));
            prop_assert!(!less.contains(gone) && rest.is_empty() == a.is_subset(&b));
        }
    }
}
