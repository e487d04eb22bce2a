//! Traffic classes, which keep bulk transfers from delaying latency-sensitive frames.

/// A frame's traffic class.
///
/// Frames of the same class reach a peer in order. Frames of different classes can overtake each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Class {
    /// New ops and load updates, which are latency-sensitive.
    Push,
    /// Version vectors, summaries and requests. They are small, and double as heartbeats.
    Control,
    /// Bulk data: pulled ops, repair sessions and state transfers. Has the lowest priority.
    Repair,
}

impl Class {
    /// All classes.
    pub const ALL: [Self; 3] = [Self::Push, Self::Control, Self::Repair];

    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        <Self as strum::VariantNames>::VARIANTS[self as usize]
    }
}
