//! [`Registers`]: named values of soft state, such as the head of a queue. The mesh does not interpret them.
//!
//! A register has one writer, and counts only while that gateway is live. Changed registers travel in the frames of
//! the load, so a reader sees both change together. They are not part of the replica: a new link starts with all of
//! them, so they need no repair. An empty value stands for a register that does not exist.
//!
//! Upholds I9: their number and size are bounded for each gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_bytes::ByteBuf;
use smol_str::SmolStr;

use crate::input::Register;
use crate::limits::{REGISTER_BYTES_MAX, REGISTER_ROW_BYTES, REGISTERS_BYTES_MAX, REGISTERS_MAX};
use crate::wire::RegisterRow;

/// The registers of one gateway.
#[derive(Clone, Debug, Default)]
pub(crate) struct Registers {
    /// Each value with the version of its last change.
    values: BTreeMap<SmolStr, (u64, Arc<[u8]>)>,
    /// The names by these versions, and the versions of the empty values.
    names: BTreeMap<u64, SmolStr>,
    empty: BTreeSet<u64>,
    bytes: usize,
    version: u64,
}

impl Registers {
    /// Replaces a value, unless that exceeds a bound. Returns whether it has changed.
    pub(crate) fn set(&mut self, Register { name, value }: Register) -> bool {
        let known = self.values.get(&name).map(|(_, value)| &**value);
        if known.unwrap_or_default() == &*value || name.len() + value.len() > REGISTER_BYTES_MAX {
            return false;
        }
        let freed = known.map_or(0, |old| name.len() + old.len());
        if self.bytes - freed + name.len() + value.len() > REGISTERS_BYTES_MAX {
            return false;
        }
        if known.is_none() && self.values.len() >= REGISTERS_MAX {
            // Empty values are kept as long as possible, because a blocked peer has yet to receive them.
            let Some(oldest) = self.empty.first() else {
                return false;
            };
            self.remove(&self.names[oldest].clone());
        }
        self.remove(&name);
        self.version += 1;
        self.bytes += name.len() + value.len();
        self.empty.extend(value.is_empty().then_some(self.version));
        self.names.insert(self.version, name.clone());
        self.values.insert(name, (self.version, value));
        true
    }

    /// Does the same for the registers of a peer, whose removals need not be passed on.
    pub(crate) fn receive(&mut self, register: Register) -> bool {
        if register.value.is_empty() {
            self.remove(&register.name)
        } else {
            self.set(register)
        }
    }

    fn remove(&mut self, name: &str) -> bool {
        let Some((version, value)) = self.values.remove(name) else {
            return false;
        };
        self.names.remove(&version);
        self.empty.remove(&version);
        self.bytes -= name.len() + value.len();
        true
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
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for (version, name) in self.names.range(since + 1..) {
            let (_, value) = &self.values[name];
            bytes += name.len() + value.len() + REGISTER_ROW_BYTES;
            if bytes > REGISTER_BYTES_MAX + REGISTER_ROW_BYTES {
                return (rows, version - 1);
            }
            rows.push(RegisterRow {
                name: name.clone(),
                value: ByteBuf::from(value.to_vec()),
            });
        }
        (rows, self.version)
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
        let fifth = &[1; REGISTER_BYTES_MAX / 5];
        assert!((0..5).all(|nth| registers.set(register(nth, fifth))));
        let (first, version) = registers.rows_since(0);
        let (second, version) = registers.rows_since(version);
        assert_eq!((first.len(), second.len()), (4, 1));
        assert!(!registers.set(register(0, fifth)) && registers.set(register(1, b"")));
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
        let large = (1..).take_while(|nth| registers.set(register(*nth, &[0; 10_000])));
        assert!(large.count() <= REGISTERS_BYTES_MAX / 10_000);
    }
}
