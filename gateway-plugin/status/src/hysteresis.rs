//! [`Hysteresis`] debounces a value, which keeps incidents and verdicts from flapping.

/// A value that follows its input only once a change has persisted. All times must come from a monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Hysteresis<T> {
    pub(crate) value: T,
    /// When `value` last changed.
    pub(crate) changed_ms: u64,
    /// When the input started to differ from `value`.
    differs_since_ms: Option<u64>,
}

impl<T: Copy + Eq> Hysteresis<T> {
    /// Records an input, and adopts it if all inputs for the last `delay_ms` have differed from the value.
    pub(crate) fn update(&mut self, now_ms: u64, input: T, delay_ms: u64) {
        if input != self.value {
            let differs_since_ms = *self.differs_since_ms.get_or_insert(now_ms);
            if now_ms - differs_since_ms < delay_ms {
                return;
            }
            self.value = input;
            self.changed_ms = now_ms;
        }
        self.differs_since_ms = None;
    }

    /// Returns whether the value equals the latest input.
    pub(crate) const fn is_current(&self) -> bool {
        self.differs_since_ms.is_none()
    }
}
