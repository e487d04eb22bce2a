//! Switches for mutants: deliberate bugs in the protocol, which the simulator lists and must find.
//!
//! Only a build with the feature `mutants` can activate one. In other builds, each switch is the constant `false`.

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

/// Runs `then` with a mutant active in the current thread.
#[cfg(feature = "mutants")]
pub fn with<T>(name: &'static str, then: impl FnOnce() -> T) -> T {
    /// Restores the previous mutant, also after a panic.
    struct Restore(Option<&'static str>);

    impl Drop for Restore {
        fn drop(&mut self) {
            ACTIVE.set(self.0);
        }
    }

    let _restore = Restore(ACTIVE.replace(Some(name)));
    then()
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
