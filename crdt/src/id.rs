//! Identifiers of gateways, replica IDs, models, workers and incarnations.
//!
//! Every text has at most [`NAME_BYTES_MAX`] printable bytes, so logs and metrics can contain it unchanged. Each op
//! copies and compares several names, so short ones are stored inline.

use std::borrow::Borrow;
use std::fmt;
use std::hash::{Hash, Hasher};

use smol_str::SmolStr;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::limits::NAME_BYTES_MAX;

/// Reason why a text is not a valid name. Fault: the source of the text, to which the caller reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The text is empty.
    #[error("a name must not be empty")]
    Empty,
    /// The text has more than [`NAME_BYTES_MAX`] bytes.
    #[error("a name has at most {NAME_BYTES_MAX} bytes, this one has {bytes}")]
    TooLong {
        /// Number of bytes.
        bytes: usize,
    },
    /// The text has a control character or white space.
    #[error("a name has no white space or control characters, found one at byte {at}")]
    Unprintable {
        /// Byte offset of the character.
        at: usize,
    },
}

fn checked(text: SmolStr) -> Result<SmolStr, NameError> {
    check(&text).map(|()| text)
}

/// Returns whether a text is a valid name.
#[must_use]
pub fn is_name(text: &str) -> bool {
    check(text).is_ok()
}

fn check(text: &str) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty);
    }
    if text.len() > NAME_BYTES_MAX {
        return Err(NameError::TooLong { bytes: text.len() });
    }
    // Each received op has three names. Nearly all are ASCII, which needs no decoding.
    if text
        .bytes()
        .fold(true, |all, byte| all & byte.is_ascii_graphic())
    {
        return Ok(());
    }
    if let Some((at, _)) = text
        .char_indices()
        .find(|(_, c)| c.is_control() || c.is_whitespace())
    {
        return Err(NameError::Unprintable { at });
    }
    Ok(())
}

macro_rules! name {
    ($(#[$doc:meta])* $type:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $type(SmolStr);

        impl $type {
            /// Creates a name.
            ///
            /// # Errors
            /// [`NameError`] if the text is empty, too long or unprintable.
            pub fn new(text: &str) -> Result<Self, NameError> {
                checked(text.into()).map(Self)
            }

            /// Returns the text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl Borrow<str> for $type {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

name! {
    /// Configured name of a gateway. It remains the same after a restart, unlike a [`ReplicaId`].
    GatewayName
}
name! {
    /// Name of a model.
    ModelName
}

impl ModelName {
    pub(crate) fn decoded(text: SmolStr) -> Result<Self, NameError> {
        checked(text).map(Self)
    }
}

/// One start of one gateway: 48 bits of its start time in milliseconds, then 80 random bits (P14). Ids are ordered by
/// start time.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(pub u128);

impl ReplicaId {
    /// Creates the id of a replica ID that started at `started_ms`, with the lower 80 bits of `random`. A time beyond
    /// 48 bits is replaced by the largest one.
    #[must_use]
    pub const fn new(started_ms: u64, random: u128) -> Self {
        let ms = if started_ms > STARTED_MS_MAX {
            STARTED_MS_MAX
        } else {
            started_ms
        };
        Self((ms as u128) << RANDOM_BITS | random & ((1 << RANDOM_BITS) - 1))
    }

    /// Returns the start time in milliseconds since the Unix epoch.
    #[must_use]
    pub const fn started_ms(self) -> u64 {
        (self.0 >> RANDOM_BITS) as u64
    }
}

const RANDOM_BITS: u32 = 80;
const STARTED_MS_MAX: u64 = (1 << 48) - 1;

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The first digits are the start time, which is similar for all replica IDs of a test.
        write!(f, "{:08x}", self.0 as u32)
    }
}

/// One inference engine rank with a KV cache: its given id (or canonical URL) and data-parallel rank.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkerId {
    name: SmolStr,
    rank: u16,
    /// Hash of name and rank. Each op looks its worker up in several tables.
    hashed: u64,
}

impl Hash for WorkerId {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hashed);
    }
}

impl WorkerId {
    fn of(name: SmolStr, rank: u16) -> Self {
        Self {
            hashed: xxh3_64_with_seed(name.as_bytes(), rank.into()),
            name,
            rank,
        }
    }

    /// Returns a hash of the id that is equal on all gateways.
    pub(crate) const fn hashed(&self) -> u64 {
        self.hashed
    }

    /// Creates the id of the data-parallel rank `rank` of an engine (0 if it has only one).
    ///
    /// # Errors
    /// [`NameError`] if the text is empty, too long or unprintable.
    pub fn new(name: &str, rank: u16) -> Result<Self, NameError> {
        Self::decoded(name.into(), rank)
    }

    pub(crate) fn decoded(name: SmolStr, rank: u16) -> Result<Self, NameError> {
        Ok(Self::of(checked(name)?, rank))
    }

    /// Returns the id of another data-parallel rank of the same engine.
    #[must_use]
    pub fn of_rank(&self, rank: u16) -> Self {
        Self::of(self.name.clone(), rank)
    }

    /// Returns the given id or canonical URL, without the rank.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the data-parallel rank.
    #[must_use]
    pub const fn rank(&self) -> u16 {
        self.rank
    }
}

impl fmt::Display for WorkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.rank == 0 {
            f.write_str(&self.name)
        } else {
            write!(f, "{}#{}", self.name, self.rank)
        }
    }
}

impl fmt::Debug for WorkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A value that changes when an engine restarts (boot id, process start time…). Boot IDs are compared for equality
/// only. Their order only selects one of two incarnations with equal counters. The empty boot ID marks a removed worker
/// (R5).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BootId(SmolStr);

impl BootId {
    /// Returns the boot ID of a removed worker.
    #[must_use]
    pub fn removed() -> Self {
        Self(SmolStr::default())
    }

    /// Creates the boot ID of a running engine.
    ///
    /// # Errors
    /// [`NameError`] if the text is empty, too long or unprintable.
    pub fn new(text: &str) -> Result<Self, NameError> {
        checked(text.into()).map(Self)
    }

    /// As [`Self::new`], but accepts the boot ID of a removed worker.
    pub(crate) fn decoded(text: SmolStr) -> Result<Self, NameError> {
        if text.is_empty() {
            Ok(Self::removed())
        } else {
            checked(text).map(Self)
        }
    }

    /// Returns the text; empty for a removed worker.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() {
            "removed"
        } else {
            &self.0
        })
    }
}

/// One lifetime of a worker's cache. The larger counter wins. At equal counters, the larger boot ID wins (P12).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation {
    /// Number of observed boot ID changes.
    pub counter: u64,
    /// Boot ID of the engine.
    pub boot_id: BootId,
}

impl Incarnation {
    /// Returns the incarnation of a worker that has not been probed: the lowest one.
    #[must_use]
    pub fn unknown() -> Self {
        Self {
            counter: 0,
            boot_id: BootId::removed(),
        }
    }

    /// Returns the next incarnation, after the boot ID changed to `boot_id`.
    #[must_use]
    pub fn next(&self, boot_id: BootId) -> Self {
        Self {
            counter: self.counter.saturating_add(1),
            boot_id,
        }
    }

    /// Returns whether the worker is removed: the counter was raised with the empty boot ID.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.counter > 0 && self.boot_id.as_str().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_bounded_and_printable() {
        assert_eq!(GatewayName::new(""), Err(NameError::Empty));
        assert_eq!(
            GatewayName::new("a b"),
            Err(NameError::Unprintable { at: 1 })
        );
        assert_eq!(
            GatewayName::new("a\n"),
            Err(NameError::Unprintable { at: 1 })
        );
        assert_eq!(
            WorkerId::new(&"x".repeat(257), 0),
            Err(NameError::TooLong { bytes: 257 })
        );
        assert!(WorkerId::new("http://10.0.0.7:8000", 3).is_ok());
    }

    #[test]
    fn two_observers_of_one_boot_id_create_the_same_incarnation() {
        let old = Incarnation::unknown();
        let boot_id = BootId::new("1764400000.5").expect("a valid boot ID");
        assert_eq!(old.next(boot_id.clone()), old.next(boot_id));
        assert!(old.next(BootId::removed()).is_removed());
        assert!(!old.is_removed());
    }

    #[test]
    fn p14_replica_ids_are_ordered_by_their_start_time() {
        let (old, new) = (
            ReplicaId::new(1_764_000_000_000, u128::MAX),
            ReplicaId::new(1_764_000_000_001, 0),
        );
        assert!(old < new);
        assert_eq!(
            (old.started_ms(), new.started_ms()),
            (1_764_000_000_000, 1_764_000_000_001)
        );
        assert_eq!(ReplicaId::new(u64::MAX, 0).started_ms(), STARTED_MS_MAX);
    }
}
