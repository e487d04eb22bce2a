//! [`SaltSupport`] says what an engine does with the `cache_salt` field of a request.
//!
//! A *cache salt* is mixed into the engine's block hashes, so that only requests with the same salt share cached
//! prefixes. Tenant isolation depends on it. An engine kind lists the paths on which it supports a salt, and all other
//! paths are [`SaltSupport::Absent`].

/// How well an engine supports a cache salt on one path. The variants are ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SaltSupport {
    /// The engine ignores the field or rejects it, so the field must not be added.
    Absent,
    /// Support depends on a version or model that the engine does not reveal. A salt may help, but guarantees nothing.
    Uncertain,
    /// The salt partitions the engine's prefix cache.
    Honored,
}
