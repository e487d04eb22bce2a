//! [`LinkFailure`]: the reasons by which failed connections are counted, logged and retried.

/// Why a connection attempt failed or a link closed.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    strum::VariantNames,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum LinkFailure {
    /// The name does not resolve.
    Resolve,
    /// The listening socket cannot send to the address.
    Unreachable,
    /// The peer did not reply in time.
    TimedOut,
    /// The peer has a different mesh secret.
    Secret,
    /// The peer has a different hash key or an incompatible wire version.
    Mismatch,
    /// The address is this gateway's own.
    OwnAddress,
    /// Another connection with the same peer was kept.
    Duplicate,
    /// The peer closed the connection because it is shutting down, is restarting, gave up or refused this gateway.
    Closed,
    /// The peer violated the protocol.
    Protocol,
    /// A send queue was full.
    Overloaded,
    /// Another running process uses the same replica ID, so one of them must take a new ID (P12).
    ReplicaIdTaken,
    /// The address of a former peer now belongs to another gateway, possibly of another mesh.
    AddressReused,
}

impl LinkFailure {
    /// All reasons.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        <Self as strum::VariantNames>::VARIANTS[self as usize]
    }
}
