//! Traffic classes of frames.

/// Traffic class of a frame. The frames of one class and peer stay in order. Classes can overtake each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Class {
    /// New ops and load registers. Latency matters.
    Push,
    /// Vectors, pulls and their replies.
    Control,
    /// Repair sessions: bulk data with the lowest priority.
    Repair,
}

impl Class {
    /// All classes, in order of priority.
    pub const ALL: [Self; 3] = [Self::Push, Self::Control, Self::Repair];

    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        <Self as strum::VariantNames>::VARIANTS[self as usize]
    }
}
