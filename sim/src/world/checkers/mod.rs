//! Checkers watch a run, collect the ground truth, and apply the rules in [`crate::check::invariants`] to it.
//!
//! A checker can change only itself. It reads the run through shared references, usually a [`Scene`] or a [`RequestScene`],
//! and returns what it finds. [`MeshCheckers`] and [`RequestCheckers`] list the moments at which checkers are called.

mod audit;
mod deadline;
mod divergence;
mod history;
mod locality;
mod lookups;
mod mesh;
mod process;
mod quiet;
mod rejections;
mod removals;
mod replicas;
mod reports;
mod requests;
mod scene;
mod scheduling;
mod stability;

pub use deadline::CONVERGE_MS;
pub(crate) use locality::check_destination;
pub(crate) use mesh::{CHECK_US, FULL_CHECK_US, MeshCheckers};
pub(crate) use process::ProcessMemory;
pub(crate) use replicas::check_reset;
pub(crate) use requests::RequestCheckers;
pub(crate) use scene::{RequestScene, Scene};
