//! The laws of the replicated state, as properties over generated histories.
//!
//! The replica is compared with a reference that keeps all ops and recomputes the state (`reference`).

/// Like `proptest!`, for expensive properties. Each gets a test with a tenth of the cases, and a slow one with all.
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
