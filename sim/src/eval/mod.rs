//! Comparison of routing methods in virtual time.
//!
//! The workers are simple, so that results can be compared with published ones: a prefix cache, and a FIFO queue in front of a constant
//! prefill rate. Decoding takes no time, and responses are not cached. Covey's arms consist of the real core, index and policy.
//!
//! Not here: processes (`demo`), network faults (`world`). Upholds: equal settings give equal results.

mod args;
mod arms;
mod fleet;
mod generate;
mod lru;
mod play;
mod report;
mod results;
mod run;
mod scenario;
mod suite;
mod trace;

pub use args::EvalArgs;
pub use arms::{Arm, Fault, FaultKind, MeshResults, Setting};
pub use fleet::FleetConfig;
pub use generate::{Shape, sessions};
pub use lru::{Lru, Touched};
pub use play::play;
pub use results::{DuringFault, Results};
pub use run::run;
pub use trace::Request;
