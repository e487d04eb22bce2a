//! Property tests for the CRDT's laws, run on generated histories of ops.
//!
//! The tests compare the replica with a reference model (`reference`), which keeps all ops and recomputes the state.

/// Like `proptest!`, but for expensive properties. Each property gets a fast test that runs a tenth of the cases, and a
/// slow test that runs all of them.
macro_rules! sweep {
    (cases = $cases:expr; $($(#[$doc:meta])* fn $name:ident $inputs:tt $body:block)*) => {$(
        $(#[$doc])*
        mod $name {
            use super::*;

            proptest! {
                #![proptest_config(ProptestConfig::with_cases($cases / 10))]
                #[test]
                fn some_cases $inputs $body
            }

            mod slow {
                use super::*;

                proptest! {
                    #![proptest_config(ProptestConfig::with_cases($cases))]
                    #[test]
                    fn all_cases $inputs $body
                }
            }
        }
    )*};
}

mod changes;
mod codec;
mod feeds;
mod generate;
mod hazards;
mod laws;
mod reference;
mod repair;
mod run;
mod tombstones;
mod traffic;
