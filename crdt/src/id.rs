//! Identifiers for gateways, zones, replicas, models, workers and worker incarnations.
//!
//! Every name is printable and at most [`NAME_BYTES_MAX`] bytes long, so it can appear unescaped in logs and metrics.
//! Short names are stored inline, because applying an op copies and compares several of them.

use std::borrow::Borrow;
use std::fmt;
use std::hash::{Hash, Hasher};

use smol_str::SmolStr;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::limits::NAME_BYTES_MAX;

/// The reason why a string is not a valid name. The caller should report it to whoever supplied the string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The string is empty.
    #[error("a name must not be empty")]
    Empty,
    /// The string is longer than [`NAME_BYTES_MAX`] bytes.
    #[error("a name must be at most {NAME_BYTES_MAX} bytes long, but this one has {bytes} bytes")]
    TooLong {
        /// The string's length.
        bytes: usize,
    },
    /// The string contains a control character or whitespace.
    #[error("a name must not contain whitespace or control characters (found one at byte {at})")]
    Unprintable {
        /// Byte offset of the character.
        at: usize,
    },
}

fn validated(text: SmolStr) -> Result<SmolStr, NameError> {
    validate(&text).map(|()| text)
}

/// Returns whether `text` is a valid name.
#[must_use]
pub fn is_name(text: &str) -> bool {
    validate(text).is_ok()
}

/// Checks that `text` is neither empty nor too long, and contains no whitespace or control characters.
fn validate(text: &str) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty);
    }
    if text.len() > NAME_BYTES_MAX {
        return Err(NameError::TooLong { bytes: text.len() });
    }

    // Fast path: a received op carries up to three names, and nearly all are ASCII, which needs no UTF-8 decoding.
    let is_printable_ascii = text
        .bytes()
        .fold(true, |all, byte| all & byte.is_ascii_graphic());
    if is_printable_ascii {
        return Ok(());
    }

    for (at, character) in text.char_indices() {
        if character.is_control() || character.is_whitespace() {
            return Err(NameError::Unprintable { at });
        }
    }
    Ok(())
}

/// Defines a newtype for a validated name.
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
                validated(text.into()).map(Self)
            }

            /// Returns the name as a string.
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
    /// A gateway's configured name. Unlike a [`ReplicaId`], it stays the same across restarts.
    GatewayName
}
name! {
    /// Name of a zone: a set of gateways and workers that are close to each other, such as a cluster or a region.
    ZoneName
}
name! {
    /// Name of a model.
    ModelName
}

impl ModelName {
    pub(crate) fn decoded(text: SmolStr) -> Result<Self, NameError> {
        validated(text).map(Self)
    }
}

/// The identity under which a gateway writes. The gateway takes a new ID at every start.
///
/// An ID consists of a 48-bit start time in milliseconds, followed by 80 random bits. IDs therefore sort by start time,
/// which lets version vectors keep only the newest ones (P10).
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(pub u128);

impl ReplicaId {
    /// Creates an ID from a start time in Unix milliseconds and the low 80 bits of `random`. The time saturates at 48
    /// bits.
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
        // Show the random low bits. The high bits hold the start time, which is similar for all replicas in a test.
        write!(f, "{:08x}", self.0 as u32)
    }
}

/// Identifies a worker: one data-parallel rank of an inference engine, which has its own KV cache. The name is the
/// engine's configured ID or its canonical URL.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkerId {
    name: SmolStr,
    rank: u16,
    /// A precomputed hash of the name and rank, because each op looks up its worker in several tables.
    hashed: u64,
}

impl Hash for WorkerId {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hashed);
    }
}

impl WorkerId {
    fn new_unchecked(name: SmolStr, rank: u16) -> Self {
        Self {
            hashed: xxh3_64_with_seed(name.as_bytes(), rank.into()),
            name,
            rank,
        }
    }

    /// Returns a hash of the ID that is the same on all gateways.
    pub(crate) const fn hashed(&self) -> u64 {
        self.hashed
    }

    /// Creates the ID for one data-parallel rank of an engine. Use rank 0 for an engine without data parallelism.
    ///
    /// # Errors
    /// [`NameError`] if the name is empty, too long or unprintable.
    pub fn new(name: &str, rank: u16) -> Result<Self, NameError> {
        Self::decoded(name.into(), rank)
    }

    pub(crate) fn decoded(name: SmolStr, rank: u16) -> Result<Self, NameError> {
        Ok(Self::new_unchecked(validated(name)?, rank))
    }

    /// Returns the ID for another data-parallel rank of the same engine.
    #[must_use]
    pub fn with_rank(&self, rank: u16) -> Self {
        Self::new_unchecked(self.name.clone(), rank)
    }

    /// Returns the engine's configured ID or canonical URL, without the rank.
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

/// A value that changes whenever an engine restarts, such as its process start time.
///
/// A larger boot ID does not imply a later start: the ordering only breaks ties between incarnations with equal
/// counters. The empty boot ID marks a removed worker (R5).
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
        validated(text.into()).map(Self)
    }

    /// Like [`Self::new`], but also accepts the empty boot ID of a removed worker.
    pub(crate) fn decoded(text: SmolStr) -> Result<Self, NameError> {
        if text.is_empty() {
            Ok(Self::removed())
        } else {
            validated(text).map(Self)
        }
    }

    /// Returns the boot ID as a string, which is empty for a removed worker.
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

/// One lifetime of a worker's cache. When replicas merge, the higher counter wins, and the boot ID breaks ties.
///
/// A gateway raises the incarnation when a fresh probe of the worker finds a different boot ID (P8).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation {
    /// Number of observed boot ID changes.
    pub counter: u64,
    /// Boot ID of the engine.
    pub boot_id: BootId,
}

impl Incarnation {
    /// Returns the lowest incarnation, which a worker has until it is probed.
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

    /// Returns whether this incarnation marks the worker as removed: it has an empty boot ID, and is not
    /// [`Self::unknown`].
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
    fn p10_replica_ids_are_ordered_by_their_start_time() {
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
