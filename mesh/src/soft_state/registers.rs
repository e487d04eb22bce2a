//! [`Registers`]: named soft state, such as the head of a gateway's request queue. The mesh treats the values as opaque
//! bytes.
//!
//! A register has a single writer, and only counts while that gateway is live. Changes travel in the same frames as
//! load updates, so readers see both change together. Registers are not part of the replica and need no repair, because
//! every new link starts by sending all of them. The writer removes a register by setting an empty value, which acts as
//! a tombstone.
//!
//! The number and total size of each gateway's registers are bounded (I9).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_bytes::ByteBuf;
use smol_str::SmolStr;

use crate::input::Register;
use crate::limits::{REGISTER_BYTES_MAX, REGISTER_ROW_BYTES, REGISTERS_BYTES_MAX, REGISTERS_MAX};
use crate::wire::RegisterRow;

/// A register's value, with the version at which it last changed.
#[derive(Clone, Debug)]
struct Entry {
    version: u64,
    value: Arc<[u8]>,
}

/// One gateway's named registers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Registers {
    entries: BTreeMap<SmolStr, Entry>,
    /// An index of `entries` by version, for finding the changes that a peer has not received.
    by_version: BTreeMap<u64, SmolStr>,
    /// The versions of the entries with empty values.
    tombstones: BTreeSet<u64>,
    /// Total size of all names and values.
    bytes: usize,
    /// Incremented whenever a register is set.
    version: u64,
}

impl Registers {
    /// Sets a register. Returns `false` if the value is unchanged or would exceed a limit.
    pub(crate) fn set(&mut self, Register { name, value }: Register) -> bool {
        let old_value = self.entries.get(&name).map(|entry| &*entry.value);
        if old_value.unwrap_or_default() == &*value {
            return false;
        }

        let old_bytes = old_value.map_or(0, |old_value| name.len() + old_value.len());
        let new_bytes = name.len() + value.len();
        if new_bytes > REGISTER_BYTES_MAX
            || self.bytes - old_bytes + new_bytes > REGISTERS_BYTES_MAX
        {
            return false;
        }

        // Evict a tombstone only when the table is full, because a blocked peer may not have received it yet.
        if old_value.is_none() && self.entries.len() >= REGISTERS_MAX {
            let Some(oldest) = self.tombstones.first() else {
                return false;
            };
            self.remove(&self.by_version[oldest].clone());
        }

        self.remove(&name);
        self.bytes += new_bytes;
        self.version += 1;
        let version = self.version;
        if value.is_empty() {
            self.tombstones.insert(version);
        }
        self.by_version.insert(version, name.clone());
        self.entries.insert(name, Entry { version, value });

        debug_assert_eq!(self.entries.len(), self.by_version.len());
        true
    }

    /// Like [`Self::set`], but an empty value leaves no tombstone. Used for copies that are not sent on to peers.
    pub(crate) fn set_or_remove(&mut self, register: Register) -> bool {
        if register.value.is_empty() {
            self.remove(&register.name)
        } else {
            self.set(register)
        }
    }

    /// Removes an entry, and returns whether it existed.
    fn remove(&mut self, name: &str) -> bool {
        let Some(entry) = self.entries.remove(name) else {
            return false;
        };

        self.by_version.remove(&entry.version);
        self.tombstones.remove(&entry.version);
        self.bytes -= name.len() + entry.value.len();
        true
    }

    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Returns all registers, skipping tombstones.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Register> {
        self.entries
            .iter()
            .filter(|(_, entry)| !entry.value.is_empty())
            .map(|(name, entry)| Register {
                name: name.clone(),
                value: Arc::clone(&entry.value),
            })
    }

    /// Returns up to one frame's worth of the registers that changed after version `since`, and the version to resume
    /// from.
    pub(crate) fn rows_since(&self, since: u64) -> (Vec<RegisterRow>, u64) {
        // The largest register just fits, so every frame makes progress.
        const BYTES_PER_FRAME: usize = REGISTER_BYTES_MAX + REGISTER_ROW_BYTES;

        let mut rows = Vec::new();
        let mut bytes = 0;
        for (version, name) in self.by_version.range(since + 1..) {
            let value = &self.entries[name].value;
            bytes += name.len() + value.len() + REGISTER_ROW_BYTES;
            if bytes > BYTES_PER_FRAME {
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
