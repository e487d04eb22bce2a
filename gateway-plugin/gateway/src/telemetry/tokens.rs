//! [`Tokens`] of one request, and their sums.

/// The tokens of one request. Unknown numbers are `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tokens {
    pub(crate) prompt: Option<u64>,
    /// The part of the prompt that was cached. It is never an estimate.
    pub(crate) cached: Option<u64>,
    pub(crate) output: Option<u64>,
    /// Whether the worker has not reported all numbers, as in a stream without usage.
    pub(crate) is_estimated: bool,
}

/// Labels of the two sums in [`TokenCounts`].
pub(crate) const SOURCES: [&str; 2] = ["reported", "estimated"];

/// Sums of tokens. The arrays are in the order of [`SOURCES`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TokenCounts {
    pub(crate) prompt: [u64; 2],
    pub(crate) cached: u64,
    pub(crate) output: [u64; 2],
}

impl TokenCounts {
    pub(crate) fn add(&mut self, tokens: Tokens) {
        // Workers can report any number.
        let add = |sum: &mut u64, n: Option<u64>| *sum = sum.saturating_add(n.unwrap_or(0));
        let source = usize::from(tokens.is_estimated);
        add(&mut self.prompt[source], tokens.prompt);
        add(&mut self.cached, tokens.cached);
        add(&mut self.output[source], tokens.output);
    }
}
