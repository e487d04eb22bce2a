//! [`Registers`]: named values of soft state, such as the head of a queue. The mesh does not interpret them.
//!
//! A register has one writer, and counts only while that gateway is live. Changed registers travel in the frames of
//! the load, so a reader sees both change together. They are not part of the replica: a new link starts with all of
//! them, so they need no repair. An empty value stands for a register that does not exist.
//!
//! Upholds I9: their number and size are bounded for each gateway.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_bytes::ByteBuf;
use smol_str::SmolStr;

use crate::input::Register;
use crate::limits::{REGISTER_BYTES_MAX, REGISTERS_MAX, REGISTERS_PER_FRAME};
use crate::wire::RegisterRow;

/// The registers of one gateway.
#[derive(Clone, Debug, Default)]
pub(crate) struct Registers {
    /// Each value with the version of its last change.
    values: BTreeMap<SmolStr, (u64, Arc<[u8]>)>,
    version: u64,
}

impl Registers {
    /// Replaces a value, unless that exceeds a bound. Returns whether it has changed.
    pub(crate) fn set(&mut self, Register { name, value }: Register) -> bool {
        let known = self.values.get(&name).map(|(_, value)| &**value);
        if known.unwrap_or_default() == &*value || name.len() + value.len() > REGISTER_BYTES_MAX {
            return false;
        }
        if known.is_none() && self.values.len() >= REGISTERS_MAX && !self.remove_oldest_empty() {
            return false;
        }
        self.version += 1;
        self.values.insert(name, (self.version, value));
        true
    }

    /// Empty values are kept as long as possible, because a blocked peer has yet to receive them.
    fn remove_oldest_empty(&mut self) -> bool {
        let empty = self
            .values
            .iter()
            .filter(|(_, (_, value))| value.is_empty());
        let oldest = empty
            .min_by_key(|(_, (version, _))| *version)
            .map(|(name, _)| name.clone());
        oldest.is_some_and(|name| self.values.remove(&name).is_some())
    }

    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Returns the registers that exist.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Register> {
        let existing = self
            .values
            .iter()
            .filter(|(_, (_, value))| !value.is_empty());
        existing.map(|(name, (_, value))| Register {
            name: name.clone(),
            value: Arc::clone(value),
        })
    }

    /// Returns at most one frame of the changes after version `since`, and the version that they reach.
    pub(crate) fn rows_since(&self, since: u64) -> (Vec<RegisterRow>, u64) {
        let mut changed: Vec<_> = self
            .values
            .iter()
            .filter(|(_, (version, _))| *version > since)
            .collect();
        changed.sort_unstable_by_key(|(_, (version, _))| *version);
        changed.truncate(REGISTERS_PER_FRAME);
        let reached = changed
            .last()
            .map_or(self.version, |(_, (version, _))| *version);
        let rows = changed.into_iter().map(|(name, (_, value))| RegisterRow {
            name: name.clone(),
            value: ByteBuf::from(value.to_vec()),
        });
        (rows.collect(), reached)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn register(nth: usize, value: &[u8]) -> Register {
        Register {
            name: nth.to_string().into(),
            value: value.into(),
        }
    }

    #[test]
    fn only_changes_are_sent_and_a_removal_is_one() {
        let mut registers = Registers::default();
        assert!((0..=REGISTERS_PER_FRAME).all(|nth| registers.set(register(nth, b"a"))));
        let (first, version) = registers.rows_since(0);
        let (second, version) = registers.rows_since(version);
        assert_eq!((first.len(), second.len()), (REGISTERS_PER_FRAME, 1));
        assert!(!registers.set(register(0, b"a")) && registers.set(register(1, b"")));
        let (rows, _) = registers.rows_since(version);
        assert!(matches!(&rows[..], [row] if row.name == "1" && row.value.is_empty()));
    }

    #[test]
    fn number_and_size_are_bounded() {
        let mut registers = Registers::default();
        assert!(!registers.set(register(0, &[0; REGISTER_BYTES_MAX])));
        assert!((0..REGISTERS_MAX).all(|nth| registers.set(register(nth, b"a"))));
        assert!(!registers.set(register(REGISTERS_MAX, b"a")));
        assert!(registers.set(register(0, b"")) && registers.set(register(REGISTERS_MAX, b"a")));
    }
}
