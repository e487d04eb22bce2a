//! Switches for mutation testing. A *mutant* is a deliberate protocol bug that the simulator must detect.
//!
//! Every call to [`is_active`], in this crate or another, marks one such bug. **When you read the code, take the call
//! as `false`.** It compiles to that without the `mutants` feature, which release builds of the gateway refuse.
//!
//! `make mutants` activates one mutant at a time, and expects a simulation to fail. This shows that the checks would
//! notice if the rule at that place were broken. `sim/src/search/mutant.rs` lists the mutants and what exposes each.

use std::cell::Cell;

/// Whether this build contains mutants.
pub const COMPILED_IN: bool = cfg!(feature = "mutants");

thread_local! {
    static ACTIVE: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Returns whether the mutant with this name is active in the current thread.
#[inline]
#[must_use]
pub fn is_active(name: &str) -> bool {
    COMPILED_IN && ACTIVE.get() == Some(name)
}

/// Runs `body` with a mutant active in the current thread, if mutants are [`COMPILED_IN`].
pub fn with<T>(name: &'static str, body: impl FnOnce() -> T) -> T {
    /// Restores the previous mutant, even after a panic.
    struct Restore(Option<&'static str>);

    impl Drop for Restore {
        fn drop(&mut self) {
            ACTIVE.set(self.0);
        }
    }

    let _restore = Restore(ACTIVE.replace(Some(name)));
    body()
}

#[cfg(all(test, feature = "mutants"))]
mod tests {
    use super::*;

    #[test]
    fn a_mutant_is_active_in_its_own_thread_and_gone_after_a_panic() {
        with("one", || {
            assert!(is_active("one") && !is_active("other"));
            std::thread::scope(|scope| scope.spawn(|| assert!(!is_active("one"))).join())
                .expect("the other thread has no mutant");
        });
        assert!(std::panic::catch_unwind(|| with("one", || panic!("an assertion"))).is_err());
        assert!(!is_active("one"));
    }
}
