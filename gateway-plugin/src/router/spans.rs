//! Tracing spans of the parts of a decision. Without the feature `net`, they contain no code.
//!
//! Not here: the span of a request (`covey-gateway`).

/// Runs a lookup in its span.
pub(super) fn lookup<T>(what: impl FnOnce() -> T) -> T {
    #[cfg(feature = "net")]
    let _entered = tracing::debug_span!(target: "covey::decision", "lookup").entered();
    what()
}

/// Runs the policy in its span.
pub(super) fn policy<T>(what: impl FnOnce() -> T) -> T {
    #[cfg(feature = "net")]
    let _entered = tracing::debug_span!(target: "covey::decision", "policy").entered();
    what()
}
