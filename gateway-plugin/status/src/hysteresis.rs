//! [`Hysteresis`]: a value that follows its input only if a change lasts. Incidents and verdicts use it.

/// A value with delayed changes. Times are those of a clock that never goes back.
#[derive(Debug, Default)]
pub(crate) struct Hysteresis<T> {
    pub(crate) value: T,
    /// Time of the last change of `value`.
    pub(crate) changed_ms: u64,
    /// Time since which the input has differed from `value`.
    differs_since_ms: Option<u64>,
}

impl<T: Copy + Eq> Hysteresis<T> {
    /// Records an input. It becomes the value if the inputs have differed from the value for `delay_ms`.
    pub(crate) fn update(&mut self, now_ms: u64, input: T, delay_ms: u64) {
        if input != self.value {
            if now_ms - *self.differs_since_ms.get_or_insert(now_ms) < delay_ms {
                return;
            }
            (self.value, self.changed_ms) = (input, now_ms);
        }
        self.differs_since_ms = None;
    }

    /// Returns whether the value equals the last input.
    pub(crate) const fn is_current(&self) -> bool {
        self.differs_since_ms.is_none()
    }
}
